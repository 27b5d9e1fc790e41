package file

import (
	"bytes"
	"encoding/json"
	"slices"
	"sort"
	"unicode/utf8"

	"github.com/cnikit/cnikit/internal/ordered"
	"github.com/cnikit/cnikit/overlay"
)

// A layout records where each entry lies in a file that has no errors and no duplicate names. With it, only the changed
// entries of the next file need parsing, and comparing bytes is much faster than that.
type layout struct {
	spans []span
	names map[string]struct{}
}

// A span has the offsets of an entry.
type span struct{ start, end int }

// newLayout returns the layout of a valid file with these nodes, or nil if it cannot have one.
func newLayout(data []byte, nodes []overlay.Node) *layout {
	list, err := extractNodes(data)
	if err != nil || bytes.Count(data, list) != 1 {
		return nil
	}

	l := &layout{spans: locateEntries(data, bytes.Index(data, list), list), names: map[string]struct{}{}}
	if !l.replaceNames(nil, nodes) {
		return nil
	}
	return l
}

// locateEntries returns the spans of a list's entries, searching data from offset at.
func locateEntries(data []byte, at int, list json.RawMessage) (spans []span) {
	for _, e := range ordered.Items(list) {
		at += bytes.IndexByte(data[at:], '{')
		spans = append(spans, span{at, at + len(e)})
		at += len(e)
	}
	return spans
}

// replaceNames swaps the old nodes' names for the new ones, and reports whether all names are still unique.
func (l *layout) replaceNames(old, updated []overlay.Node) bool {
	for _, n := range old {
		delete(l.names, n.Name)
	}

	others := len(l.names)
	for _, n := range updated {
		l.names[n.Name] = struct{}{}
	}
	return len(l.names) == others+len(updated)
}

// An edit replaces the entries [first:end] with nodes.
type edit struct {
	first, end int
	nodes      []overlay.Node
}

// findEdit returns the edit that turns the old file and its nodes into data, and updates the layout to match. It fails
// if text outside the entries has changed or a new entry has an error; the layout is then invalid.
func (l *layout) findEdit(old, data []byte, nodes []overlay.Node) (e edit, ok bool) {
	// Find the entries between the common prefix and the common suffix.
	head := commonLen(old, data, func(b []byte, from, to int) []byte { return b[from:to] })
	tail := commonLen(old[head:], data[head:], func(b []byte, from, to int) []byte { return b[len(b)-to : len(b)-from] })
	e.first = sort.Search(len(l.spans), func(i int) bool { return l.spans[i].start > head }) - 1
	e.end = sort.Search(len(l.spans), func(i int) bool { return l.spans[i].end >= len(old)-tail }) + 1
	if e.first < 0 || e.end > len(l.spans) {
		return e, false
	}

	// Parse just those, as a list of their own.
	start := l.spans[e.first].start
	growth := len(data) - len(old)
	text := slices.Concat([]byte("["), data[start:l.spans[e.end-1].end+growth], []byte("]"))
	if !utf8.Valid(text) || !json.Valid(text) {
		return e, false
	}
	var bad []*EntryError
	e.nodes, bad = parseEntries(text, nil)
	if len(bad) > 0 || len(e.nodes) == 0 {
		return e, false
	}

	for i := e.end; i < len(l.spans); i++ {
		l.spans[i].start += growth
		l.spans[i].end += growth
	}
	l.spans = slices.Replace(l.spans, e.first, e.end, locateEntries(data, start, text)...)
	return e, l.replaceNames(nodes[e.first:e.end], e.nodes)
}

// commonLen returns the number of equal bytes at one end of a and b. part slices with offsets counted from that end.
func commonLen(a, b []byte, part func(b []byte, from, to int) []byte) (n int) {
	for _, step := range []int{4096, 64, 1} {
		for n+step <= min(len(a), len(b)) && bytes.Equal(part(a, n, n+step), part(b, n, n+step)) {
			n += step
		}
	}
	return n
}
