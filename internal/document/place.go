package document

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
)

// byteOrderMark may start a text. Editors do not show it.
const byteOrderMark = "\ufeff"

// Place is a position in a text as an editor counts it, from 1.
type Place struct{ Line, Column int }

// PlaceOf returns the place of the byte at an offset.
func PlaceOf(text []byte, offset int) Place {
	before := bytes.TrimPrefix(text[:offset], []byte(byteOrderMark))
	line := before[bytes.LastIndexByte(before, '\n')+1:]
	return Place{Line: 1 + bytes.Count(before, []byte("\n")), Column: 1 + utf8.RuneCount(line)}
}

// SyntaxError is an error of [Parse] that has a place.
type SyntaxError struct {
	Place
	Err error
}

func (e *SyntaxError) Error() string {
	return fmt.Sprintf("line %d, column %d: %v", e.Line, e.Column, e.Err)
}

func (e *SyntaxError) Unwrap() error { return e.Err }

// Node is a value with its position in a text.
type Node struct {
	Key      string // in the parent; in a list the index
	Offset   int    // of the key in an object, otherwise of the value
	Value    json.RawMessage
	Children []Node
}

// Outline returns the values of a text that [Parse] accepts.
func Outline(text []byte) Node {
	rest := bytes.TrimPrefix(text, []byte(byteOrderMark))
	o := outliner{Decoder: json.NewDecoder(bytes.NewReader(rest)), text: text, skipped: len(text) - len(rest)}
	o.UseNumber() // so that no number is out of range
	return o.readNode("", o.next())
}

// An outliner turns the tokens of a text into a tree of [Node] values.
type outliner struct {
	*json.Decoder
	text    []byte
	skipped int // bytes before the decoder's input
}

// end returns the offset just after the last token.
func (o outliner) end() int { return o.skipped + int(o.InputOffset()) }

// next returns the offset of the next token.
func (o outliner) next() int { return len(o.text) - len(bytes.TrimLeft(o.text[o.end():], " \t\r\n,:")) }

// readNode reads the next value with all its children. The caller supplies the node's Key and Offset.
func (o outliner) readNode(key string, offset int) Node {
	n := Node{Key: key, Offset: offset}
	start := o.next()

	first, _ := o.Token()
	if _, nested := first.(json.Delim); nested {
		for o.More() {
			key, offset := strconv.Itoa(len(n.Children)), o.next()
			if first == json.Delim('{') {
				name, _ := o.Token()
				key = fmt.Sprint(name)
			}
			n.Children = append(n.Children, o.readNode(key, offset))
		}
		_, _ = o.Token() // the closing bracket or brace
	}

	n.Value = o.text[start:o.end()]
	return n
}

// Find returns the value at a path of keys, or else the last value on the path that exists. It
// prefers the last of repeated keys, and ignores case if no key matches exactly.
func (n Node) Find(path ...string) Node {
	if len(path) == 0 {
		return n
	}

	for _, fold := range []bool{false, true} {
		for _, child := range slices.Backward(n.Children) {
			if child.Key == path[0] || (fold && strings.EqualFold(child.Key, path[0])) {
				return child.Find(path[1:]...)
			}
		}
	}
	return n
}

// EachRepeated visits the members, at any depth, whose key occurs earlier in their object.
func (n Node) EachRepeated(visit func(Node)) {
	seen := map[string]bool{}
	for _, child := range n.Children {
		if seen[child.Key] {
			visit(child)
		}
		seen[child.Key] = true
		child.EachRepeated(visit)
	}
}
