package file

import (
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/ordered"
	"github.com/cnikit/cnikit/overlay"
)

// An EntryError reports an invalid node of the file. The other nodes are used.
type EntryError struct {
	Index int    // of the entry, from 0
	Node  string // name of the node; empty if the name is invalid
	Used  bool   // the node is used: it only has an unknown key, or data that are not strings
	Err   error

	kept bool // the node keeps its last valid state
}

// Error names node, key, reason and consequence.
func (e *EntryError) Error() string {
	where := fmt.Sprintf("node %q (entry %d)", e.Node, e.Index+1)
	if e.Node == "" {
		where = fmt.Sprintf("entry %d", e.Index+1)
	}

	fate := "the node is ignored"
	switch {
	case e.Used:
		fate = "the other keys of the node are used"
	case e.kept:
		fate = "the node keeps its previous values"
	}
	return fmt.Sprintf("%s: %v; %s", where, e.Err, fate)
}

// Unwrap returns Err.
func (e *EntryError) Unwrap() error { return e.Err }

// maxReasons suffices for an entry with one repeated key and no valid value.
const maxReasons = 10

// parseEntry decodes one node, value by value, so that the error names each invalid one.
func parseEntry(raw json.RawMessage) (overlay.Node, *EntryError) {
	var n overlay.Node
	if kind := document.Kind(raw); kind != document.Object {
		return n, &EntryError{Err: fmt.Errorf("want an object, not %s", kind)}
	}
	fields, err := ordered.Parse(raw)
	if err != nil {
		return n, &EntryError{Err: err}
	}

	var wrong, unknown []string
	var badData error // the node's other values are still used
	if m, found := fields.Repeated(); found {
		wrong = append(wrong, givenTwice(m.Key))
	}
	for _, m := range fields {
		if m.Key == "data" {
			n.Data, badData = parseData(m.Value)
			continue
		}
		known, err := parseField(&n, m.Key, m.Value)
		switch {
		case !known:
			unknown = append(unknown, m.Key)
		case err != nil && len(wrong) < maxReasons:
			wrong = append(wrong, m.Key+err.Error())
		}
	}

	used := len(wrong) == 0
	if badData != nil {
		wrong = append(wrong, badData.Error())
	}
	if len(unknown) > 0 {
		wrong = append(wrong, unknownKeys(unknown))
	}

	if len(wrong) == 0 {
		return n, nil
	}
	return n, &EntryError{Node: n.Name, Used: used, Err: errors.New(strings.Join(wrong, "; "))}
}

// unknownKeys returns the message for an entry's unknown JSON keys. It modifies keys, which must not be empty.
func unknownKeys(keys []string) string {
	const maxListed = 5
	for i, key := range keys[:min(len(keys), maxListed)] {
		keys[i] = strconv.Quote(document.Short(key))
	}

	others := ""
	if len(keys) > 1 {
		others = ", nor " + strings.Join(keys[1:min(len(keys), maxListed)], ", ")
	}
	if len(keys) > maxListed {
		others += fmt.Sprintf(" and %d more", len(keys)-maxListed)
	}
	return "key " + keys[0] + " is not known" + others +
		"; use name, uid, created, podCIDRs, addresses, tunnel, data, private, site, mac"
}

// parseField sets one field of n. An error's text is meant to be appended to the key.
func parseField(n *overlay.Node, key string, raw json.RawMessage) (known bool, err error) {
	switch key {
	case "name":
		n.Name, err = parseText(raw)
	case "uid":
		n.UID, err = parseText(raw)
	case "podCIDRs":
		n.PodCIDRs, err = parseTexts(raw)
	case "addresses":
		n.Addresses, err = parseTexts(raw)
	case "private":
		n.Private, err = parseTexts(raw)
	case "site":
		n.Site, err = parseText(raw)
	case "mac":
		n.MAC, err = parseText(raw)
	case "tunnel":
		n.Tunnel, err = parseText(raw)
	case "created":
		if json.Unmarshal(raw, &n.Created) != nil {
			err = fmt.Errorf(": write RFC 3339, such as 2025-03-01T12:00:00Z, not %s", brief(raw))
		}
	default:
		return false, nil
	}
	return true, err
}

// maxText is the maximum length of a string, in bytes. It is limited because a node's problems quote its strings.
const maxText = 1024

// parseText decodes a string. Null is an empty string.
func parseText(raw json.RawMessage) (s string, err error) {
	if kind := document.Kind(raw); kind != "a string" && kind != "null" {
		return "", fmt.Errorf(": want a string, not %s", kind)
	}
	if len(raw) > maxText {
		return "", fmt.Errorf(": has %d bytes; use at most %d", len(raw), maxText)
	}
	s, _ = ordered.Unquote(raw)
	return s, nil
}

// parseTexts decodes a list of strings. Null is an empty list.
func parseTexts(raw json.RawMessage) ([]string, error) {
	if kind := document.Kind(raw); kind != document.List && kind != "null" {
		return nil, fmt.Errorf(": want a list of strings, not %s", kind)
	}

	var texts []string
	for i, item := range ordered.Items(raw) {
		if kind := document.Kind(item); kind != "a string" {
			return nil, fmt.Errorf("[%d]: want a string, not %s", i, kind)
		}
		s, err := parseText(item)
		if err != nil {
			return nil, fmt.Errorf("[%d]%w", i, err)
		}
		texts = append(texts, s)
	}
	return texts, nil
}

// parseData returns the strings of an object, and an error for the first other value. Null is an absent value.
// [overlay.Plan] checks the limits.
func parseData(raw json.RawMessage) (data map[string]string, first error) {
	switch kind := document.Kind(raw); kind {
	case "null":
		return nil, nil
	case document.Object:
	default:
		return nil, fmt.Errorf("data: want an object of strings, not %s", kind)
	}
	members, err := ordered.Parse(raw)
	if err != nil {
		return nil, fmt.Errorf("data: %w", err)
	}

	seen := map[string]bool{}
	for _, m := range members {
		switch kind := document.Kind(m.Value); {
		case seen[m.Key]:
			delete(data, m.Key) // either value may be the wrong one
			if first == nil {
				first = errors.New("data: " + givenTwice(m.Key))
			}
		case kind == "a string":
			if data == nil {
				data = map[string]string{}
			}
			data[m.Key], _ = ordered.Unquote(m.Value)
		case kind != "null" && first == nil:
			first = fmt.Errorf("data: key %q: want a string, not %s", document.Short(m.Key), kind)
		}
		seen[m.Key] = true
	}
	return data, first
}

// brief returns a short value itself, and only the kind of a long value.
func brief(raw []byte) string {
	if k := document.Kind(raw); k == document.Object || k == document.List || len(raw) > 60 {
		return k
	}
	return string(raw)
}
