package overlay

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"
)

// The limits of [Node].Data. Each node stores the data of all nodes.
const (
	maxValues    = 16
	longestKey   = 63 // the limit for an annotation name in Kubernetes
	longestValue = 1024
)

// ValidData returns the values of [Node].Data that reach a backend, and an error for the first dropped key. The result
// is data itself if all values are valid, and nil if none is.
//
// A key has 1 to 63 ASCII letters, digits, '-', '_' and '.', and begins and ends with a letter or digit. A value is
// UTF-8 text of up to 1024 bytes, and may be empty. Of more than 16 valid values, the first 16 by key are used.
func ValidData(data map[string]string) (map[string]string, error) {
	valid, key, reason := checkData(data)
	if reason != "" {
		return valid, fmt.Errorf("data %q: %s", key, reason)
	}
	return valid, nil
}

// checkData is like ValidData, but returns the error in parts. The reason never quotes the value, which may be large.
func checkData(data map[string]string) (valid map[string]string, key, reason string) {
	if len(data) == 0 {
		return nil, "", ""
	}
	if withinLimits(data) {
		return data, "", ""
	}

	for _, k := range slices.Sorted(maps.Keys(data)) {
		fault := checkValue(k, data[k])
		if fault == "" && len(valid) == maxValues {
			fault = fmt.Sprintf("the node has %d values; publish at most %d", len(data), maxValues)
		}
		switch {
		case fault == "" && valid == nil:
			valid = map[string]string{k: data[k]}
		case fault == "":
			valid[k] = data[k]
		case reason == "":
			key, reason = k, fault
		}
	}

	if more := len(data) - len(valid) - 1; more > 0 {
		reason += fmt.Sprintf("; %d more values are not used", more)
	}
	if len(key) > longestKey {
		key = key[:longestKey] + "…"
	}
	return valid, strings.ToValidUTF8(key, "?"), reason
}

func withinLimits(data map[string]string) bool {
	for key, value := range data {
		if checkValue(key, value) != "" {
			return false
		}
	}
	return len(data) <= maxValues
}

// checkValue returns the reason why a key or its value is invalid, or "".
func checkValue(key, value string) string {
	switch {
	case !validKey(key):
		return fmt.Sprintf("is not a valid key; write up to %d letters and digits, with -_. between them", longestKey)
	case len(value) > longestValue:
		return fmt.Sprintf("its value has %d bytes; use at most %d", len(value), longestValue)
	case !utf8.ValidString(value):
		return "its value is not UTF-8; encode it in base64"
	}
	return ""
}

func validKey(key string) bool {
	const marks = "-_."
	foreign := func(r rune) bool {
		alphanumeric := ('a' <= r && r <= 'z') || ('A' <= r && r <= 'Z') || ('0' <= r && r <= '9')
		return !alphanumeric && !strings.ContainsRune(marks, r)
	}
	return key != "" && len(key) <= longestKey && strings.Trim(key, marks) == key && !strings.ContainsFunc(key, foreign)
}

// compareData is a total order, for nodes that are equal in all other fields.
func compareData(a, b map[string]string) int {
	if maps.Equal(a, b) {
		return 0
	}
	return slices.CompareFunc(slices.Sorted(maps.Keys(a)), slices.Sorted(maps.Keys(b)), func(x, y string) int {
		return cmp.Or(cmp.Compare(x, y), cmp.Compare(a[x], b[y]))
	})
}
