package file

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/ordered"
	"github.com/cnikit/cnikit/overlay"
)

// Write replaces the file at path by a file with these nodes. Readers see the old or the new file, never a part,
// also after a power loss: Write creates a temporary file beside it, syncs it, renames it and syncs the directory,
// which must exist. All users can read the file. After an error the old file is still there.
func Write(path string, nodes []overlay.Node) error {
	data, err := encode(nodes)
	if err != nil {
		return fmt.Errorf("encode nodes: %w", err)
	}
	if err := replace(path, data); err != nil {
		return fmt.Errorf("write topology: %w", err)
	}
	return nil
}

func replace(path string, data []byte) error {
	return disk.Replace(path, "."+filepath.Base(path)+".tmp-*", data, 0o644)
}

// Version is the version of the format that this package reads and writes.
const Version = 1

// entry is a node in the file, as it is written.
type entry struct {
	Name      string    `json:"name"`
	UID       string    `json:"uid"`
	Created   time.Time `json:"created,omitzero"`
	PodCIDRs  []string  `json:"podCIDRs,omitempty"`
	Addresses []string  `json:"addresses,omitempty"`
	Tunnel    string    `json:"tunnel,omitempty"`

	Data map[string]string `json:"data,omitempty"`

	Private []string `json:"private,omitempty"`
	Site    string   `json:"site,omitempty"`
	MAC     string   `json:"mac,omitempty"`
}

// parse decodes a file. The error concerns the whole file; errors of single entries are returned separately,
// so that the other entries are used. last holds the nodes of the previous file.
func parse(data []byte, last ...overlay.Node) ([]overlay.Node, []*EntryError, error) {
	list, err := extractNodes(data)
	if err != nil {
		return nil, nil, err
	}
	nodes, bad := parseEntries(list, last)
	return nodes, bad, nil
}

const (
	// An entry of fewer bytes than this is a stub: it cannot have a name, a UID, a Pod CIDR and an address.
	shortestNode = 64
	// maxStubs limits the stubs that are delivered or reported one by one. Each takes more memory than a valid node.
	maxStubs = 10_000
)

// parseEntries decodes the list of nodes. Beyond maxStubs it only counts stubs, unless one names a node in last,
// which must keep its state.
func parseEntries(list json.RawMessage, last []overlay.Node) (nodes []overlay.Node, bad []*EntryError) {
	var known map[string]overlay.Node
	var stubs, skipped, firstSkipped int
	for i, raw := range ordered.Items(list) {
		if len(raw) < shortestNode {
			stubs++
		}
		if len(raw) < shortestNode && stubs > maxStubs {
			if known == nil {
				known = byName(last)
			}
			if !takeName(known, raw) {
				firstSkipped = cmp.Or(firstSkipped, i)
				skipped++
				continue
			}
		}

		n, err := parseEntry(raw)
		if err != nil {
			err.Index = i
			bad = append(bad, err)
		}
		if err == nil || err.Used {
			nodes = append(nodes, n)
		}
	}

	if skipped > 0 {
		err := fmt.Errorf("is too short to describe a node, as are %d earlier and %d later entries, "+
			"which are also ignored; give each node a name, uid, podCIDRs and addresses", maxStubs, skipped-1)
		bad = slices.Insert(bad, 0, &EntryError{Index: firstSkipped, Err: err}) // logs and status show only the first few
	}
	return nodes, bad
}

// takeName deletes the node that an entry names, and reports whether there was one.
func takeName(nodes map[string]overlay.Node, entry json.RawMessage) bool {
	if len(nodes) == 0 || len(entry) < len(`{"name":""}`) {
		return false
	}

	fields, _ := ordered.Parse(entry) // other values do not have a name
	name := fields.Text("name")
	_, known := nodes[name]
	delete(nodes, name)
	return known
}

// extractNodes checks a file's top-level keys and version, and returns its undecoded list of nodes.
func extractNodes(data []byte) (json.RawMessage, error) {
	text, err := document.Parse(data)
	if err != nil {
		return nil, fmt.Errorf("%w; %s", err, fixIncomplete)
	}
	if kind := document.Kind(text); kind != document.Object {
		return nil, fmt.Errorf(`want an object with "version" and "nodes", not %s`, kind)
	}

	o, err := ordered.Parse(text)
	if err != nil {
		return nil, err
	}
	if m, found := o.Repeated(); found {
		return nil, errors.New(givenTwice(m.Key))
	}
	for i, m := range o.Fold("version", "nodes") {
		if o[i].Key != m.Key {
			return nil, fmt.Errorf("key %q is not known; spell it %s", o[i].Key, m.Key)
		}
	}
	if err := checkVersion(o.Get("version")); err != nil {
		return nil, err
	}

	raw := o.Get("nodes")
	if raw == nil {
		return nil, errors.New(`"nodes" is missing; list the nodes`)
	}
	if document.Kind(raw) != document.List {
		return nil, fmt.Errorf("nodes: want a list of objects, not %s", document.Kind(raw))
	}
	return raw, nil
}

// fixIncomplete is the advice for an incomplete file.
const fixIncomplete = "replace the file atomically, by renaming a new file over it"

func checkVersion(raw json.RawMessage) error {
	var v int
	switch kind := document.Kind(raw); {
	case raw == nil:
		return fmt.Errorf(`"version" is missing; write %d`, Version)
	case kind != "a number":
		return fmt.Errorf("version: want a number, not %s", kind)
	case json.Unmarshal(raw, &v) != nil || v != Version:
		return fmt.Errorf("version: %s is not known; write %d, or use a release that reads it", brief(raw), Version)
	}
	return nil
}

// encode is the reverse of parse.
func encode(nodes []overlay.Node) ([]byte, error) {
	d := struct {
		Version int     `json:"version"`
		Nodes   []entry `json:"nodes"`
	}{Version, make([]entry, 0, len(nodes))}
	for _, n := range nodes {
		for key, value := range n.Data {
			if !utf8.ValidString(value) { // package json would write another value
				return nil, fmt.Errorf("node %q: data %q: its value is not UTF-8; encode it in base64", n.Name, key)
			}
		}
		d.Nodes = append(d.Nodes, entry(n))
	}

	data, err := json.MarshalIndent(d, "", "  ")
	return append(data, '\n'), err
}

func givenTwice(key string) string {
	return fmt.Sprintf("key %q is given twice; keep one of the two", document.Short(key))
}
