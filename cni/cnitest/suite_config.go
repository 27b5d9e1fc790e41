package cnitest

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	files "github.com/cnikit/cnikit/internal/document"
	naming "github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/ordered"
)

// network has the plugin objects of a configuration; the plugin at index is tested.
type network struct {
	name, version string
	plugins       []document
	index         int
}

func (n *network) plugin() document { return n.plugins[n.index] }

// parseNetwork parses a conflist or a single plugin object. The plugin under test is the last one of type plugin, or
// the last of all if plugin is "". A single object is tested whatever its type.
func parseNetwork(config []byte, plugin string) (*network, error) {
	list, err := files.ParseConflist(config)
	if err != nil {
		return nil, err
	}

	n := &network{name: cmp.Or(list.Name, "cnitest"), version: list.CNIVersion, index: -1}
	for i, text := range list.Plugins {
		object, err := parseDocument(text)
		switch {
		case err != nil && list.Single:
			return nil, err
		case err != nil:
			return nil, fmt.Errorf("plugins[%d] is not an object", i)
		case list.Single && object.text("type") == "" && plugin != "":
			object["type"] = plugin
		}

		n.plugins = append(n.plugins, object)
		if plugin == "" || list.Single || object.text("type") == plugin {
			n.index = i
		}
	}

	if n.index < 0 {
		return nil, fmt.Errorf("plugins does not have an entry of type %q", plugin)
	}
	for i, p := range n.plugins {
		if t := p.text("type"); naming.Plugin(t) != "" {
			return nil, fmt.Errorf("plugin %d has type %q, want the file name of an executable", i, t)
		}
	}
	return n, nil
}

// document is a JSON object whose numbers keep their text.
type document map[string]any

// parseDocument parses exactly one JSON object. Numbers keep their text, so they survive encoding unchanged.
func parseDocument(data []byte) (document, error) {
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	var d document
	if err := decoder.Decode(&d); err != nil {
		return nil, err
	}
	if d == nil {
		return nil, errors.New("is null, want an object")
	}

	if _, err := decoder.Token(); !errors.Is(err, io.EOF) {
		return nil, errors.New("has data after the object")
	}
	return d, nil
}

// text returns the string at a path of keys, or "".
func (d document) text(path ...string) string {
	s, _ := d.at(path...).(string)
	return s
}

// at returns the value at a path of keys, or nil.
func (d document) at(path ...string) any {
	var v any = map[string]any(d)
	for _, key := range path {
		object, _ := v.(map[string]any)
		v = object[key]
	}
	return v
}

func (d document) object(path ...string) document {
	o, _ := d.at(path...).(map[string]any)
	return o
}

func (d document) list(path ...string) []any {
	l, _ := d.at(path...).([]any)
	return l
}

// clone returns a deep copy of the document. Values have the types that JSON decodes to.
func (d document) clone() document { return d.replaced("", "") }

// replaced returns a copy of the document with every occurrence of old replaced in its strings.
func (d document) replaced(old, with string) document {
	text := d.encode()
	if old != "" {
		quoted, _ := json.Marshal(with) // a string can always be encoded
		text = bytes.ReplaceAll(text, []byte(old), quoted[1:len(quoted)-1])
	}
	c, _ := parseDocument(text) // it was encoded here
	return c
}

// encode renders the document; keys are sorted.
func (d document) encode() []byte {
	text, _ := ordered.Marshal(d) // it was decoded from JSON, or consists of values that can be encoded
	return text
}

func (d document) keys() []string { return slices.Sorted(maps.Keys(d)) }
