package ordered

import (
	"encoding"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
)

// Unmarshal has the result and the error of [json.Unmarshal] into a zero T. It is for processes that decode a type once: before
// its first use of a struct, package json analyses all fields and all types below them, also for encoding, which takes longer than a
// configuration takes to decode. Unmarshal hands it only the members that the text has.
func Unmarshal[T any](data []byte) (T, error) {
	var quick, whole T
	if v := reflect.ValueOf(&quick).Elem(); plainStruct(v.Type()) && byMembers(data, v) {
		return quick, nil
	}
	err := json.Unmarshal(data, &whole)
	return whole, err
}

// plainStruct reports whether t is a struct that does not decode itself.
func plainStruct(t reflect.Type) bool {
	p := reflect.PointerTo(t)
	return t.Kind() == reflect.Struct &&
		!p.Implements(reflect.TypeFor[json.Unmarshaler]()) && !p.Implements(reflect.TypeFor[encoding.TextUnmarshaler]())
}

// byMembers decodes an object into a plain struct. It reports false after an error, and for a struct that needs the finer rules
// of package json.
func byMembers(data []byte, into reflect.Value) bool {
	members, err := Parse(data)
	fields, ok := addFields(nil, into)
	if err != nil || !ok {
		return false
	}
	for _, m := range members {
		i := fields.index(m.Key)
		if i < 0 {
			continue
		}
		switch v := fields[i].value; {
		case plainStruct(v.Type()):
			ok = byMembers(m.Value, v)
		case v.Kind() == reflect.Struct && v.Type().Name() == "":
			ok = false // package json ignores the methods that such a field inherits
		default:
			ok = json.Unmarshal(m.Value, v.Addr().Interface()) == nil
		}
		if !ok {
			return false
		}
	}
	return true
}

type field struct {
	key   string
	value reflect.Value
}

type fieldList []field

func (l fieldList) index(key string) int {
	return slices.IndexFunc(l, func(f field) bool { return strings.EqualFold(f.key, key) })
}

// addFields adds the fields of a struct and of the structs that it embeds. It reports false for keys that compete, unusual tags,
// and other kinds of embedding.
func addFields(l fieldList, of reflect.Value) (_ fieldList, ok bool) {
	for i := range of.NumField() {
		f := of.Type().Field(i)
		tag := f.Tag.Get("json")
		key, options, _ := strings.Cut(tag, ",")
		if key == "" {
			key = f.Name
		}
		switch {
		case tag == "-", !f.IsExported() && !f.Anonymous:
		case f.Anonymous && tag == "" && f.Type.Kind() == reflect.Struct:
			if l, ok = addFields(l, of.Field(i)); !ok {
				return nil, false
			}
		case f.Anonymous, options != "" && options != "omitempty", strings.ContainsFunc(key, unusual), l.index(key) >= 0:
			return nil, false
		default:
			l = append(l, field{key, of.Field(i)})
		}
	}
	return l, true
}

func unusual(r rune) bool {
	return !strings.ContainsRune("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_./", r)
}
