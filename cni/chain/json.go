package chain

import (
	"bytes"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/ordered"
)

// parseDocument reads data as exactly one JSON object. A duplicate key is refused at any depth, because readers use
// different ones of its values.
func parseDocument(data []byte) (ordered.Object, error) {
	text, err := document.Parse(data)
	if err != nil {
		return nil, fmt.Errorf("decode JSON: %w", err)
	}
	if path, value, found := document.Repeated(text); found {
		return nil, givenTwice(path, value)
	}
	var raw bytes.Buffer
	if err := json.Compact(&raw, text); err != nil {
		return nil, fmt.Errorf("decode JSON: %w", err)
	}
	return parseObject(raw.Bytes())
}

func givenTwice(key string, value json.RawMessage) error {
	return &cni.FieldError{Key: key, Value: value, Reason: "the key is given twice", Fix: "keep one of the two"}
}

// parseObject splits raw, which must be valid JSON, into the members of an object.
func parseObject(raw json.RawMessage) (ordered.Object, error) {
	if document.Kind(raw) != document.Object {
		return nil, fmt.Errorf("decode JSON: found %s, want an object {…}", document.Short(string(raw)))
	}
	o, err := ordered.Parse(raw)
	if err != nil {
		return nil, fmt.Errorf("decode JSON: %w", err)
	}
	return o, nil
}

// read decodes the value of key, if the key exists.
func read(o ordered.Object, key string, into any, want string) error {
	raw := o.Get(key)
	if raw == nil || json.Unmarshal(raw, into) == nil {
		return nil
	}
	return wrongKind(key, raw, want)
}

// stringKey returns the string at key, "" when it is absent.
func stringKey(o ordered.Object, key string) (s string, err error) {
	err = read(o, key, &s, "a string")
	return s, err
}

// arrayKey returns the elements of the array at key, nil when it is absent.
func arrayKey(o ordered.Object, key string) (items []json.RawMessage, err error) {
	err = read(o, key, &items, "a list […]")
	return items, err
}

// boolKey returns the boolean at key, false when it is absent. Like libcni, it accepts the strings "true" and "false",
// in upper or lower case.
func boolKey(o ordered.Object, key string) (bool, error) {
	raw := o.Get(key)
	switch strings.ToLower(string(raw)) {
	case "true", `"true"`:
		return true, nil
	case "", "false", `"false"`:
		return false, nil
	}
	return false, wrongKind(key, raw, "true or false")
}

func wrongKind(key string, raw json.RawMessage, want string) error {
	return &cni.FieldError{Key: key, Value: raw, Reason: "is " + document.Kind(raw), Fix: "write " + want}
}
