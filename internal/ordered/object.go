package ordered

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"iter"
	"slices"
	"strings"
)

// Object is a JSON object. Its methods return copies and do not change it.
type Object []Member

// Member is one key with the original text of its value.
type Member struct {
	Key   string
	Value json.RawMessage
}

// Parse reads data, which must be exactly one JSON object. With an error it returns the members
// before the fault.
func Parse(data []byte) (Object, error) {
	decoder := json.NewDecoder(bytes.NewReader(data))
	start, err := decoder.Token()
	if err != nil {
		return nil, err
	}
	if start != json.Delim('{') {
		return nil, fmt.Errorf("found %v, want an object", start)
	}

	o := Object{}
	for decoder.More() {
		key, err := decoder.Token()
		if err != nil {
			return o, err
		}
		m := Member{Key: fmt.Sprint(key)}
		if err := decoder.Decode(&m.Value); err != nil {
			return o, fmt.Errorf("key %q: %w", m.Key, err)
		}
		o = append(o, m)
	}

	if _, err := decoder.Token(); err != nil { // the closing brace
		return o, err
	}
	if _, err := decoder.Token(); err != io.EOF {
		return o, fmt.Errorf("more text follows the object")
	}
	return o, nil
}

// Items yields the values of a valid list as subslices of it, so that a long list needs no extra memory. It yields
// nothing for any other valid value.
func Items(list json.RawMessage) iter.Seq2[int, json.RawMessage] {
	return func(yield func(int, json.RawMessage) bool) {
		decoder := json.NewDecoder(bytes.NewReader(list))
		if start, _ := decoder.Token(); start != json.Delim('[') {
			return
		}

		var item json.RawMessage
		for i := 0; decoder.More() && decoder.Decode(&item) == nil; i++ {
			end := int(decoder.InputOffset())
			if !yield(i, list[end-len(item):end:end]) {
				return
			}
		}
	}
}

// Get returns the value of key, nil if it is absent or null. If a key is repeated, the last
// value counts, as in package json.
func (o Object) Get(key string) json.RawMessage {
	for _, m := range slices.Backward(o) {
		if m.Key == key {
			if string(m.Value) == "null" {
				return nil
			}
			return m.Value
		}
	}
	return nil
}

// Text returns the value of key if it is a string, and "" otherwise.
func (o Object) Text(key string) string {
	s, _ := Unquote(o.Get(key))
	return s
}

// Map returns the values by their keys. If a key is repeated, the last value counts.
func (o Object) Map() map[string]json.RawMessage {
	values := make(map[string]json.RawMessage, len(o))
	for _, m := range o {
		values[m.Key] = m.Value
	}
	return values
}

// Unquote decodes a JSON string. It reports false for any other value.
func Unquote(value json.RawMessage) (string, bool) {
	var s *string
	if json.Unmarshal(value, &s) != nil || s == nil {
		return "", false
	}
	return *s, true
}

// Fold returns a copy in which keys that differ from the given ones only in case are spelled as
// given. Go's decoder, for example, accepts any case.
func (o Object) Fold(keys ...string) Object {
	c := slices.Clone(o)
	for i := range c {
		for _, key := range keys {
			if strings.EqualFold(c[i].Key, key) {
				c[i].Key = key
			}
		}
	}
	return c
}

// Repeated returns the first member whose key occurs in an earlier member.
func (o Object) Repeated() (m Member, found bool) {
	seen := make(map[string]bool, len(o))
	for _, m := range o {
		if seen[m.Key] {
			return m, true
		}
		seen[m.Key] = true
	}
	return Member{}, false
}

// With returns a copy with value for key, at the position of key or at the end. It drops
// members whose key differs only in case: Go's decoder, for example, would read them as key.
func (o Object) With(key string, value json.RawMessage) Object {
	at := slices.IndexFunc(o, func(m Member) bool { return m.Key == key })
	c := make(Object, 0, len(o)+1)
	for i, m := range o {
		switch {
		case i == at:
			c = append(c, Member{key, value})
		case !strings.EqualFold(m.Key, key):
			c = append(c, m)
		}
	}

	if at < 0 {
		c = append(c, Member{key, value})
	}
	return c
}

// Without returns a copy without the members of these keys, ignoring case.
func (o Object) Without(keys ...string) Object {
	return slices.DeleteFunc(slices.Clone(o), func(m Member) bool {
		return slices.ContainsFunc(keys, func(key string) bool { return strings.EqualFold(m.Key, key) })
	})
}

// Encode renders the object on one line, with the original text of each value.
func (o Object) Encode() json.RawMessage {
	var b bytes.Buffer
	b.WriteByte('{')
	for i, m := range o {
		if i > 0 {
			b.WriteByte(',')
		}
		b.Write(Quote(m.Key))
		b.WriteByte(':')
		b.Write(m.Value)
	}
	b.WriteByte('}')
	return b.Bytes()
}

// Marshal is json.Marshal without the HTML escapes, which would change the text of a user.
func Marshal(v any) (json.RawMessage, error) {
	var b bytes.Buffer
	encoder := json.NewEncoder(&b)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(v); err != nil {
		return nil, err
	}
	return bytes.TrimSuffix(b.Bytes(), []byte("\n")), nil
}

// Quote returns s as a JSON string.
func Quote(s string) json.RawMessage {
	text, _ := Marshal(s) // a string always encodes
	return text
}
