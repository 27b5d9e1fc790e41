package cni

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/ordered"
)

// object collects the members of a JSON object and keeps the first error with its path. The
// zero value is empty.
type object struct {
	members ordered.Object
	err     error
}

// raw adds a member whose value is already JSON.
func (o *object) raw(key string, value json.RawMessage) {
	o.members = append(o.members, ordered.Member{Key: key, Value: value})
}

// value adds a member, even if its value is empty.
func (o *object) value(key string, v any) {
	text, err := ordered.Marshal(v)
	if err != nil && o.err == nil {
		o.err = err
	}
	o.raw(key, text)
}

// text, texts, number and addr add a member unless it is empty.

func (o *object) text(key, s string) {
	if s != "" {
		o.value(key, s)
	}
}

func (o *object) texts(key string, s []string) {
	if len(s) > 0 {
		o.value(key, s)
	}
}

func (o *object) number(key string, n int) {
	if n != 0 {
		o.value(key, n)
	}
}

func (o *object) addr(key string, a netip.Addr) {
	if a.IsValid() {
		o.value(key, a)
	}
}

func (o *object) object(key string, inner *object) {
	if inner.err != nil && o.err == nil {
		o.err = fmt.Errorf("%s.%w", key, inner.err)
	}
	o.raw(key, inner.members.Encode())
}

// addList adds a list of objects unless it is empty.
func addList[T any](o *object, key string, list []T, version string, encode func(T, *object, string)) {
	if len(list) == 0 {
		return
	}

	items := make([][]byte, len(list))
	for i, item := range list {
		var inner object
		encode(item, &inner, version)
		if inner.err != nil && o.err == nil {
			o.err = fmt.Errorf("%s[%d].%w", key, i, inner.err)
		}
		items[i] = inner.members.Encode()
	}

	o.raw(key, slices.Concat([]byte("["), bytes.Join(items, []byte(",")), []byte("]")))
}

// extra adds unknown members in the order of their keys, without the known ones.
func (o *object) extra(extra map[string]json.RawMessage, known ...string) {
	for _, key := range slices.Sorted(maps.Keys(extra)) {
		if slices.Contains(known, key) {
			continue
		}
		if !json.Valid(extra[key]) && o.err == nil {
			o.err = fmt.Errorf("%s: is %s, want JSON", key, describeJSON(extra[key]))
		}
		o.raw(key, extra[key])
	}
}

// readObject reads a configuration or a result without loss.
func readObject(memo *document.Memo, data []byte) (ordered.Object, error) {
	o, err := memo.Parse(data)
	if err != nil {
		return nil, fmt.Errorf("the document: is %s, want an object", describeJSON(data))
	}
	return o, nil
}

// fields decodes a JSON object by consuming its members one by one, so that only unknown members are
// left. It keeps the first error, with its path. If the exact key is missing, a key that differs in
// case, such as "Dst", is used instead, because other plugins accept that too.
type fields struct {
	path    string // of the object, "" for the document
	members map[string]json.RawMessage
	err     error
}

func readFields(path string, data []byte) (*fields, error) {
	o, err := ordered.Parse(data)
	if err != nil {
		return nil, fmt.Errorf("%s: is %s, want an object", cmp.Or(path, "the document"), describeJSON(data))
	}
	return &fields{path: path, members: o.Map()}, nil
}

func (f *fields) at(key string) string {
	if f.path == "" {
		return key
	}
	return f.path + "." + key
}

func (f *fields) fail(key, format string, args ...any) {
	if f.err == nil {
		f.err = fmt.Errorf("%s: %w", f.at(key), fmt.Errorf(format, args...))
	}
}

// adoptError takes over the error of a nested object, unless f already has one.
func (f *fields) adoptError(inner *fields) {
	if f.err == nil {
		f.err = inner.err
	}
}

// raw removes and returns a member; nil if it is absent or null.
func (f *fields) raw(key string) json.RawMessage {
	key = f.matchKey(key)
	value, ok := f.members[key]
	delete(f.members, key)
	if !ok || string(value) == "null" {
		return nil
	}
	return value
}

// matchKey returns key as the object spells it. An exact match wins, then the
// case-insensitive match that sorts first.
func (f *fields) matchKey(key string) string {
	if _, ok := f.members[key]; ok {
		return key
	}

	found := key
	for other := range f.members {
		if strings.EqualFold(other, key) && (found == key || other < found) {
			found = other
		}
	}
	return found
}

// take removes a member and decodes it. want describes the expected type for the error.
func (f *fields) take(key string, into any, want string) {
	value := f.raw(key)
	if value == nil {
		return
	}
	if err := json.Unmarshal(value, into); err != nil {
		f.fail(key, "is %s, want %s", describeJSON(value), want)
	}
}

func (f *fields) text(key string) string {
	value := f.raw(key)
	s, ok := ordered.Unquote(value)
	if value != nil && !ok {
		f.fail(key, "is %s, want a string", describeJSON(value))
	}
	return s
}

func (f *fields) number(key string) (n int) {
	f.take(key, &n, "a whole number")
	return n
}

func (f *fields) numberPointer(key string) (n *int) {
	f.take(key, &n, "a whole number")
	return n
}

func (f *fields) addr(key string) netip.Addr {
	s := f.text(key)
	if s == "" {
		return netip.Addr{}
	}

	addr, err := netip.ParseAddr(s)
	if err != nil || addr.Zone() != "" {
		f.fail(key, "%q is not an IP address", s)
	}
	return addr.Unmap()
}

func (f *fields) prefix(key string) netip.Prefix {
	s := f.text(key)
	prefix, err := netip.ParsePrefix(s)
	if err != nil {
		f.fail(key, "%q is not an IP address with a prefix length", s)
		return netip.Prefix{}
	}
	return unmap(prefix)
}

// unmap converts an IPv4 prefix in IPv6 form to its IPv4 form; the result is invalid if
// the prefix is too short.
func unmap(p netip.Prefix) netip.Prefix {
	if p.Addr().Is4In6() {
		return netip.PrefixFrom(p.Addr().Unmap(), p.Bits()-96)
	}
	return p
}

// object removes and returns a member that is an object; nil if it is absent, null or
// invalid.
func (f *fields) object(key string) *fields {
	value := f.raw(key)
	if value == nil {
		return nil
	}

	inner, err := readFields(f.at(key), value)
	if err != nil && f.err == nil {
		f.err = err
	}
	return inner
}

// readList removes and returns a member that is a list of objects.
func readList[T any](f *fields, key string, read func(*fields) T) []T {
	var items []json.RawMessage
	f.take(key, &items, "a list of objects")

	var list []T
	for i, item := range items {
		inner, err := readFields(f.at(key)+"["+strconv.Itoa(i)+"]", item)
		if err != nil {
			inner = &fields{err: err}
		}
		list = append(list, read(inner))
		f.adoptError(inner)
	}
	return list
}

// rest returns the members that nothing has consumed, or nil if there are none.
func (f *fields) rest() map[string]json.RawMessage {
	if len(f.members) == 0 {
		return nil
	}
	return f.members
}

// describeJSON returns a shortened value for an error message.
func describeJSON(data []byte) string {
	const maxLen = 60
	switch {
	case len(data) == 0:
		return "empty"
	case !json.Valid(data):
		return "not JSON (" + strconv.Quote(shorten(string(data), maxLen)) + ")"
	}
	return shorten(string(data), maxLen)
}

// shorten cuts s to about n bytes.
func shorten(s string, n int) string {
	if len(s) <= n {
		return s
	}
	return strings.ToValidUTF8(s[:n], "") + "…"
}
