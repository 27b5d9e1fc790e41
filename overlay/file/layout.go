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

// A layout locates the entries of a file without errors and without equal names, so that only the changed entries of
// the next file need parsing: comparing bytes is much faster.
type layout struct {
	spans []span
	names map[string]struct{}
}

// A span has the offsets of an entry.
type span struct{ start, end int }

// newLayout returns the layout of a valid file with these nodes, or nil if it cannot have one.
func newLayout(data []byte, nodes []overlay.Node) *layout {
	list, err := split(data)
	if err != nil || bytes.Count(data, list) != 1 {
		return nil
	}
	l := &layout{spans: locate(data, bytes.Index(data, list), list), names: map[string]struct{}{}}
	if !l.rename(nil, nodes) {
		return nil
	}
	return l
}

// locate returns the spans of the entries of a list after an offset.
func locate(data []byte, at int, list json.RawMessage) (spans []span) {
	for _, e := range ordered.Items(list) {
		at += bytes.IndexByte(data[at:], '{')
		spans = append(spans, span{at, at + len(e)})
		at += len(e)
	}
	return spans
}

// rename replaces names, and reports whether all names are still different.
func (l *layout) rename(old, now []overlay.Node) bool {
	for _, n := range old {
		delete(l.names, n.Name)
	}
	others := len(l.names)
	for _, n := range now {
		l.names[n.Name] = struct{}{}
	}
	return len(l.names) == others+len(now)
}

// An edit replaces the entries from first to before end.
type edit struct {
	first, end int
	nodes      []overlay.Node
}

// follow returns the edit from the old file with its nodes to data, and becomes the layout of data. It reports false if
// text outside of the entries has changed, or the new entries have a fault; the layout is then invalid.
func (l *layout) follow(old, data []byte, nodes []overlay.Node) (e edit, ok bool) {
	head := common(old, data, func(b []byte, from, to int) []byte { return b[from:to] })
	tail := common(old[head:], data[head:], func(b []byte, from, to int) []byte { return b[len(b)-to : len(b)-from] })
	e.first = sort.Search(len(l.spans), func(i int) bool { return l.spans[i].start > head }) - 1
	e.end = sort.Search(len(l.spans), func(i int) bool { return l.spans[i].end >= len(old)-tail }) + 1
	if e.first < 0 || e.end > len(l.spans) {
		return e, false
	}
	start, growth := l.spans[e.first].start, len(data)-len(old)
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
	l.spans = slices.Replace(l.spans, e.first, e.end, locate(data, start, text)...)
	return e, l.rename(nodes[e.first:e.end], e.nodes)
}

// common returns the number of equal bytes at one end of a and b. The function part counts its offsets from that end.
func common(a, b []byte, part func(b []byte, from, to int) []byte) (n int) {
	for _, step := range []int{4096, 64, 1} {
		for n+step <= min(len(a), len(b)) && bytes.Equal(part(a, n, n+step), part(b, n, n+step)) {
			n += step
		}
	}
	return n
}
