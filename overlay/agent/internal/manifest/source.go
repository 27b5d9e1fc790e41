package manifest

import (
	"bytes"
	"fmt"
	"regexp"
	"strings"
)

// A source is one document of a file.
type source struct {
	file string
	line int // of its first byte
	text []byte

	places *places
}

// places remembers where the keys of a document are, because a List may have a fault or a warning in each item.
type places struct {
	lines map[string]int     // the results so far, by key
	keys  map[string][]place // by their last word; nil until the first search
}

// A place is the end of something that looks like a key.
type place struct{ offset, line int }

func newSource(file string, line int, text []byte) source {
	return source{file: file, line: line, text: text, places: &places{lines: map[string]int{}}}
}

// at returns "file:line" for a key that occurs once in the document, and otherwise for the document's first line.
func (s source) at(key string) string { return fmt.Sprintf("%s:%d", s.file, s.lineOf(key)) }

func (s source) lineOf(key string) int {
	line, known := s.places.lines[key]
	if known {
		return line
	}

	if key == "" {
		line = s.firstLine()
	} else if found := s.find(key); len(found) == 1 {
		line = found[0].line
	} else {
		line = s.lineOf("")
	}
	s.places.lines[key] = line
	return line
}

// firstLine returns the first line that is not blank, a comment or a list item.
func (s source) firstLine() int {
	found := regexp.MustCompile(`(?m)^[ \t]*[^-#\s]`).FindIndex(s.text)
	if found == nil {
		return s.line
	}
	return s.line + bytes.Count(s.text[:found[1]], []byte("\n"))
}

const (
	beforeKey = " \t\n\f\r{,\"'" // one of these precedes a key, unless it starts the document
	wordBreak = beforeKey + ":"
)

// find returns the places of a key.
func (s source) find(key string) (found []place) {
	if s.places.keys == nil {
		s.places.keys = s.indexKeys()
	}

	for _, p := range s.places.keys[key[strings.LastIndexAny(key, wordBreak)+1:]] {
		before, isKey := bytes.CutSuffix(s.text[:p.offset], []byte(key))
		if isKey && (len(before) == 0 || strings.IndexByte(beforeKey, before[len(before)-1]) >= 0) {
			found = append(found, p)
		}
	}
	return found
}

// indexKeys returns the places of the words before colons.
func (s source) indexKeys() map[string][]place {
	keys := map[string][]place{}
	offset, line := 0, s.line
	for part := range bytes.SplitSeq(s.text, []byte(":")) {
		if offset+len(part) == len(s.text) {
			break // no colon follows
		}

		key := bytes.TrimRight(part, " \t")
		if n := len(key) - 1; n >= 0 && (key[n] == '"' || key[n] == '\'') {
			key = key[:n]
		}
		word := string(key[bytes.LastIndexAny(key, wordBreak)+1:])

		line += bytes.Count(part, []byte("\n"))
		keys[word] = append(keys[word], place{offset + len(key), line})
		offset += len(part) + 1
	}
	return keys
}
