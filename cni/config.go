package cni

import (
	"bytes"
	"cmp"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/ordered"
)

// IPAM is the standard "ipam" key, for use in configuration types.
type IPAM struct {
	Type string `json:"type"` // the plugin to delegate to
}

// DNS is the standard "dns" object of configurations and results.
type DNS struct {
	Nameservers []string `json:"nameservers,omitempty"` // in order of priority, both families
	Domain      string   `json:"domain,omitempty"`
	Search      []string `json:"search,omitempty"` // takes precedence over Domain
	Options     []string `json:"options,omitempty"`

	Extra map[string]json.RawMessage `json:"-"` // unknown keys of a result, kept
}

// Attachment names one attachment of a network: an interface of a container.
type Attachment struct {
	ContainerID string `json:"containerID"`
	IfName      string `json:"ifname"`
}

// uniqueKeys is what a request remembers of a value in which no key is repeated.
type uniqueKeys struct{}

// checkUniqueKeys refuses a configuration in which an object has a key twice, because JSON parsers disagree on which
// value counts. prevResult is exempt: another plugin has written it, and the operator cannot correct it.
func checkUniqueKeys(memo *document.Memo, config ordered.Object) error {
	refuse := func(path string, value json.RawMessage) error {
		return invalidConfig(&FieldError{
			Key: path, Value: value, Reason: "the key is given twice", Fix: "keep one of the two",
		})
	}

	config = config.Without("prevResult")
	if m, found := config.Repeated(); found {
		return refuse(document.Short(m.Key), m.Value)
	}

	for _, m := range config {
		if kind := document.Kind(m.Value); kind != document.Object && kind != document.List {
			continue
		}
		if _, checked := document.Recall[uniqueKeys](memo, m.Value); checked {
			continue
		}

		if path, value, found := document.Repeated(memberOf(m.Key, m.Value)); found {
			return refuse(path, value)
		}
		memo.Remember(m.Value, uniqueKeys{})
	}
	return nil
}

// decodeConfig decodes a configuration, which is an object, into the plugin's type
// and validates it. An error names key, value and reason.
func decodeConfig[C any](data []byte) (C, error) {
	var c C
	if err := json.Unmarshal(data, &c); err != nil {
		return c, Errorf(CodeInvalidConfig, "invalid configuration: %w", findFault[C](data, err))
	}

	type validator interface{ Validate() error }
	v, ok := any(&c).(validator)
	if !ok {
		v, ok = any(c).(validator) // C may itself be a pointer type
	}
	if !ok {
		return c, nil
	}

	if err := v.Validate(); err != nil {
		return c, invalidConfig(err)
	}
	return c, nil
}

func invalidConfig(err error) *Error {
	code := codeOf(err)
	if code == CodeInternal {
		code = CodeInvalidConfig
	}
	return Errorf(code, "invalid configuration: %w", err)
}

// salvageConfig decodes the valid members of a configuration. A plugin that cleans up
// must accept the configuration that made an ADD fail.
func salvageConfig[C any](data []byte, log *slog.Logger) C {
	var c C
	if json.Unmarshal(data, &c) == nil {
		return c
	}

	eachMember(data, func(key string, value, member json.RawMessage) bool {
		if err := json.Unmarshal(member, &c); err != nil {
			log.Warn("configuration key is ignored", "key", key, "value", shorten(string(value), 200), "error", err)
		}
		return true
	})
	return c
}

// eachMember calls fn for the members of an object in the order of their keys,
// with the value and with an object that has only that member, until fn returns
// false.
func eachMember(data []byte, fn func(key string, value, member json.RawMessage) bool) {
	var members map[string]json.RawMessage
	if json.Unmarshal(data, &members) != nil {
		return
	}

	for _, key := range slices.Sorted(maps.Keys(members)) {
		if !fn(key, members[key], memberOf(key, members[key])) {
			return
		}
	}
}

// memberOf returns a JSON object with a single member.
func memberOf(key string, value json.RawMessage) []byte {
	return ordered.Object{{Key: key, Value: value}}.Encode()
}

// envelope has the keys of a request configuration that the specification defines.
type envelope struct {
	members      ordered.Object // the whole configuration
	version      string
	network      string
	typ          string
	prevResult   json.RawMessage // nil: absent or null
	valid        []Attachment
	hasValidList bool // GC: the runtime sent a list, possibly empty, rather than null
}

// readEnvelope decodes and validates the standard keys, independently of the plugin's own configuration type.
func readEnvelope(memo *document.Memo, inv Invocation) (envelope, error) {
	members, err := readObject(memo, inv.Config)
	if err != nil || !utf8.Valid(inv.Config) {
		_, located := document.Parse(inv.Config) // has the line and the column
		return envelope{}, Errorf(CodeDecode, "read configuration from standard input: %w", cmp.Or(located, err))
	}

	f := &fields{members: members.Map()}
	e := envelope{
		members:    members,
		version:    orOldest(f.text("cniVersion")),
		network:    f.text("name"),
		typ:        f.text("type"),
		prevResult: f.raw("prevResult"),
	}
	if inv.Command == CommandGC {
		e.valid, e.hasValidList = f.attachments()
	}

	if f.err != nil {
		return envelope{}, Errorf(CodeInvalidConfig, "invalid configuration: %w", f.err)
	}
	if fault := names.Identifier(e.network); fault != "" {
		return envelope{}, Errorf(CodeInvalidConfig, "invalid configuration: %w",
			&FieldError{Key: "name", Value: e.network, Reason: fault})
	}
	return e, nil
}

// attachments reads a GC request's valid attachments from both possible keys and merges
// them, so that an attachment in either list is valid. A request with neither key is refused.
//
// listed is false if the runtime sent only null. libcni writes null, under both keys since
// 1.2.3, when the runtime passes a nil slice, as CRI-O does for each network to which it
// attached no container itself.
func (f *fields) attachments() (all []Attachment, listed bool) {
	hasKey := false
	seen := map[Attachment]bool{}
	for _, key := range []string{"cni.dev/valid-attachments", "cni.dev/attachments"} {
		if value, ok := f.members[key]; ok {
			hasKey = true
			listed = listed || string(value) != "null"
		}

		for _, a := range readList(f, key, (*fields).attachment) {
			if !seen[a] {
				all = append(all, a)
			}
			seen[a] = true
		}
	}

	if !hasKey {
		f.fail("cni.dev/valid-attachments",
			"is missing, and without a list every attachment would be stale; list the valid attachments, [] for an empty list")
	}
	return all, listed
}

func (f *fields) attachment() Attachment {
	a := Attachment{ContainerID: f.text("containerID"), IfName: f.text("ifname")}
	if a.ContainerID == "" {
		f.fail("containerID", "is missing")
	}
	if a.IfName == "" {
		f.fail("ifname", "is missing")
	}
	return a
}

// peekVersion returns the version of a configuration that may be invalid, for use in an
// error document; fallback if the configuration has no version.
func peekVersion(config []byte, fallback string) string {
	var doc struct {
		CNIVersion string `json:"cniVersion"`
	}
	if json.Unmarshal(config, &doc) != nil || doc.CNIVersion == "" {
		return fallback
	}
	return doc.CNIVersion
}

// peekNetwork returns the name of the network in a configuration that may be invalid.
func peekNetwork(config []byte) string {
	o, err := ordered.Parse(config)
	if err != nil {
		return ""
	}
	return o.Text("name")
}

// readPrevResult parses the prevResult of a request in its own version. A malformed
// prevResult is an error for ADD and CHECK; the other commands ignore it.
func (e envelope) readPrevResult(memo *document.Memo, inv Invocation, log *slog.Logger) (*Result, error) {
	if e.prevResult == nil {
		return nil, nil
	}

	r, err := takeOver(memo, e.prevResult, e.version)
	if err == nil {
		return r, nil
	}

	if inv.Command != CommandAdd && inv.Command != CommandCheck {
		log.Warn("prevResult is ignored", "error", err)
		return nil, nil
	}
	return nil, Errorf(CodeDecode, "read prevResult: %w", err)
}

// FieldError reports a bad value of a configuration. It reaches the
// runtime with [CodeInvalidConfig], or [CodeUnsupportedField] if Unsupported is
// set.
//
// errors.As finds it within the process only. A plugin that was executed returns an
// [Error] instead, with the code and the text.
type FieldError struct {
	Key         string // as in the configuration, "ipam.ranges" for a nested one
	Value       any    // printed as JSON
	Reason      string // "contains a slash"
	Fix         string // "use letters and digits"; optional
	Unsupported bool   // the key or value is valid, but this plugin does not support it
}

var _ error = (*FieldError)(nil)

// Error renders `key=value: reason; fix`.
func (e *FieldError) Error() string {
	text, err := ordered.Marshal(e.Value)
	if err != nil {
		text = []byte(fmt.Sprint(e.Value))
	}

	s := e.Key + "=" + shorten(string(text), 200) + ": " + e.Reason
	if e.Fix != "" {
		s += "; " + e.Fix
	}
	return s
}

// As lets [errors.As] find a [*types.Error], as [Error.As] does.
func (e *FieldError) As(target any) bool {
	_, ok := target.(**types.Error)
	return ok && AsError(e).As(target)
}

// findFault finds the member that makes the configuration fail to decode.
func findFault[C any](data []byte, err error) error {
	eachMember(data, func(key string, value, member json.RawMessage) bool {
		fault := json.Unmarshal(member, new(C))
		if fault != nil {
			err = narrowFault[C](key, value, fault, func(value json.RawMessage) []byte { return memberOf(key, value) })
		}
		return fault == nil
	})
	return err
}

// longestPath is the path length in bytes at which narrowFault stops descending, because
// each level decodes the value again.
const longestPath = 100

// narrowFault finds the innermost value that causes a decoding error. It descends into a
// member or element if that part alone reproduces the error and an empty object or list
// does not. within wraps a value in a configuration, at path.
func narrowFault[C any](path string, value json.RawMessage, fault error, within func(json.RawMessage) []byte) error {
	same := func(value []byte) bool {
		return sameFault(json.Unmarshal(within(value), new(C)), fault)
	}

	var found error
	eachPart(value, func(step string, part json.RawMessage, alone func(json.RawMessage) []byte) bool {
		if len(path) < longestPath && same(alone(part)) && !same(emptied(value)) {
			withinPart := func(part json.RawMessage) []byte { return within(alone(part)) }
			found = narrowFault[C](path+step, part, fault, withinPart)
		}
		return found == nil
	})
	if found != nil {
		return found
	}

	e := &FieldError{Key: path, Value: value, Reason: fault.Error()}
	var mismatch *json.UnmarshalTypeError
	if errors.As(fault, &mismatch) {
		e.Reason = explainMismatch(mismatch)
	}
	return e
}

// sameFault reports whether two values fail to decode for the same reason. It cannot always
// compare messages: since Go 1.27, an UnmarshalTypeError's message contains list indexes,
// which change when a part is decoded alone.
func sameFault(a, b error) bool {
	var x, y *json.UnmarshalTypeError
	if errors.As(a, &x) && errors.As(b, &y) {
		return x.Type == y.Type && x.Value == y.Value
	}
	return a != nil && a.Error() == b.Error()
}

// emptied returns an object or a list without its parts.
func emptied(value json.RawMessage) []byte {
	if bytes.HasPrefix(value, []byte("{")) {
		return []byte("{}")
	}
	return []byte("[]")
}

// eachPart calls fn for the members of an object and the elements of a list, until fn
// returns false. fn gets the path step of the part, and a function that builds the
// value from that part alone.
func eachPart(value json.RawMessage,
	fn func(step string, part json.RawMessage, alone func(json.RawMessage) []byte) bool,
) {
	eachMember(value, func(key string, part, _ json.RawMessage) bool {
		return fn("."+key, part, func(part json.RawMessage) []byte { return memberOf(key, part) })
	})

	var elements []json.RawMessage
	_ = json.Unmarshal(value, &elements) // other values do not have elements
	for i, part := range elements {
		alone := func(part json.RawMessage) []byte { return slices.Concat([]byte("["), part, []byte("]")) }
		if !fn("["+strconv.Itoa(i)+"]", part, alone) {
			return
		}
	}
}

// explainMismatch distinguishes a number that is out of range, which package json also reports as a wrong type.
func explainMismatch(e *json.UnmarshalTypeError) string {
	number, isNumber := strings.CutPrefix(e.Value, "number ")
	whole := isNumber && json.Valid([]byte(number)) && strings.Trim(number, "-0123456789") == ""

	switch zero := reflect.Zero(e.Type); {
	case whole && zero.CanUint():
		return fmt.Sprintf("is out of range: want 0 to %d", uint64(math.MaxUint64)>>(64-e.Type.Bits()))
	case whole && zero.CanInt():
		maxValue := int64(math.MaxInt64) >> (64 - e.Type.Bits())
		return fmt.Sprintf("is out of range: want %d to %d", -maxValue-1, maxValue)
	case isNumber && zero.CanFloat():
		return "is out of range: want a number that fits a " + e.Type.Kind().String()
	}
	return "has the wrong type: want " + nameKind(e.Type) + ", not " + e.Value
}

// nameKind describes the JSON value that t expects, for an error message.
func nameKind(t reflect.Type) string {
	switch {
	case reflect.PointerTo(t).Implements(reflect.TypeFor[encoding.TextUnmarshaler]()):
		return "a string"
	case t == reflect.TypeFor[[]byte]():
		return "a string in base64"
	case t == reflect.TypeFor[time.Duration]():
		return "a whole number of nanoseconds"
	}

	switch t.Kind() {
	case reflect.String:
		return "a string"
	case reflect.Bool:
		return "true or false"
	case reflect.Slice, reflect.Array:
		return "a list"
	case reflect.Struct, reflect.Map:
		return "an object"
	case reflect.Float32, reflect.Float64:
		return "a number"
	case reflect.Pointer:
		return nameKind(t.Elem())
	}
	return "a whole number (" + t.Kind().String() + ")"
}
