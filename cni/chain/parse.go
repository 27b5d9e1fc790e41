package chain

import (
	"bytes"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/document"
	"github.com/cnikit/cnikit/internal/ordered"
)

// Parse reads a network configuration, a conflist. It validates the keys that the runtime itself uses (an error is a
// [cni.FieldError]) and passes on all other keys unread. As in libcni, a plugin's keys are case-insensitive. For the
// specification's other keys the wrong case is an error, because libcni would ignore them.
//
// A configuration without "plugins" but with a "type" is a single plugin and becomes a list of one, in every version:
// the specification has dropped that format with 1.0.0, but runtimes read it, and distributions ship it.
func Parse(data []byte) (*List, error) {
	l, err := parse(data)
	if err == nil {
		err = l.checkComplete()
	}
	if err != nil {
		return nil, fmt.Errorf("parse network configuration: %w", err)
	}
	return l, nil
}

// parse is like Parse, for a document to which plugins may still be added.
func parse(data []byte) (*List, error) {
	o, err := parseDocument(data)
	if err != nil {
		return nil, err
	}

	p := newParser()
	l := p.list(o)
	return l, p.err()
}

func parseDropIn(data []byte) (Plugin, error) {
	o, err := parseDocument(data)
	if err != nil {
		return Plugin{}, err
	}

	p := newParser()
	plugin := p.plugin(o)
	return plugin, p.err()
}

// parser reads one object of a document and continues after faults: Parse returns the first, Validate all.
type parser struct {
	faults *[]fault // shared by all parsers of the document
	path   []string // the object's JSON path
	prefix string   // the path as it appears in messages
}

// A fault is an error or a warning at a JSON path.
type fault struct {
	path    []string
	err     error
	warning bool // the configuration can be used
}

func newParser() parser { return parser{faults: new([]fault)} }

// entry returns the parser for the i-th of the plugins.
func (p parser) entry(i int) parser {
	return parser{faults: p.faults, path: []string{"plugins", strconv.Itoa(i)}, prefix: fmt.Sprintf("plugins[%d]: ", i)}
}

// check records an error at a path below the object, and reports whether err is nil.
func (p parser) check(err error, path ...string) bool {
	if err != nil {
		p.record(err, false, path)
	}
	return err == nil
}

func (p parser) warn(err error, path ...string) { p.record(err, true, path) }

func (p parser) record(err error, warning bool, path []string) {
	f := fault{path: slices.Concat(p.path, path), err: fmt.Errorf("%s%w", p.prefix, err), warning: warning}
	*p.faults = append(*p.faults, f)
}

func (p parser) err() error {
	for _, f := range *p.faults {
		if !f.warning {
			return f.err
		}
	}
	return nil
}

// list parses a conflist, or a single plugin's configuration as a list of one.
func (p parser) list(o ordered.Object) *List {
	single := o.Get("plugins") == nil && o.Fold("type").Get("type") != nil
	o = p.checkKeys(o, single)

	l := &List{
		Name:                   p.name(o, "name", "specify the network name", checkIdentifier),
		CNIVersions:            p.versions(o),
		DisableCheck:           p.flag(o, "disableCheck"),
		DisableGC:              p.flag(o, "disableGC"),
		LoadOnlyInlinedPlugins: p.flag(o, "loadOnlyInlinedPlugins"),
		source:                 o,
	}
	if single {
		l.Plugins = []Plugin{p.plugin(o)}
	} else {
		l.Plugins = p.plugins(o)
	}
	return l
}

// checkKeys rejects standard keys in the wrong case, which would have no effect, and warns about unknown keys in a
// conflist. It returns the object with the case corrected.
func (p parser) checkKeys(o ordered.Object, single bool) ordered.Object {
	const reason = "is not a key of a network configuration"
	known := []string{
		"name", "cniVersion", "cniVersions", "disableCheck", "disableGC", "loadOnlyInlinedPlugins", "plugins",
	}

	folded := o.Fold(known...)
	for i, m := range o {
		switch key := folded[i].Key; {
		case key != m.Key:
			p.check(&cni.FieldError{Key: m.Key, Value: m.Value, Reason: reason, Fix: "spell it " + key}, m.Key)
		case !single && !slices.Contains(known, key):
			p.warn(&cni.FieldError{
				Key: document.Short(key), Value: m.Value, Reason: reason + " and is ignored",
				Fix: "correct it, or move it into a plugin",
			}, key)
		}
	}
	return folded
}

// name returns a required string that follows a rule, "" after a fault.
func (p parser) name(o ordered.Object, key, fix string, rule func(key, value string) error) string {
	value, err := stringKey(o, key)
	if err == nil && value == "" {
		err = missing(key, fix)
	}
	if !p.check(err, key) || !p.check(rule(key, value), key) {
		return ""
	}
	return value
}

func (p parser) flag(o ordered.Object, key string) bool {
	value, err := boolKey(o, key)
	p.check(err, key)
	return value
}

// versions returns the union of cniVersion and cniVersions as far as package cni supports them, the highest first.
// Unknown versions are omitted, because a configuration may serve newer runtimes too; it is a fault if no
// version remains.
func (p parser) versions(o ordered.Object) (usable []string) {
	before := len(*p.faults)
	declared := p.declaredVersions(o)
	if len(*p.faults) > before {
		return nil
	}
	if len(declared) == 0 {
		p.warn(missing("cniVersion", `it defaults to `+firstVersion+`; write "cniVersion": "1.0.0"`), "cniVersion")
		declared = []string{firstVersion}
	}

	usable = common(cni.SupportedVersions(), declared)
	if len(usable) == 0 {
		p.check(&cni.FieldError{
			Key: "cniVersion", Value: declared, Reason: "is not a supported version of the CNI specification",
			Fix: "add one of " + strings.Join(cni.SupportedVersions(), ", ") + " to cniVersions",
		}, "cniVersion")
	}
	slices.Reverse(usable)
	return usable
}

// declaredVersions returns the well-formed versions in cniVersions and cniVersion.
func (p parser) declaredVersions(o ordered.Object) (declared []string) {
	one, err := stringKey(o, "cniVersion")
	p.check(err, "cniVersion")

	items, err := arrayKey(o, "cniVersions")
	p.check(err, "cniVersions")
	for i, raw := range items {
		var version string
		if json.Unmarshal(raw, &version) != nil || string(raw) == "null" {
			p.check(wrongKind(fmt.Sprintf("cniVersions[%d]", i), raw, "a string"), "cniVersions", strconv.Itoa(i))
		} else if p.check(checkSemver("cniVersions", version), "cniVersions", strconv.Itoa(i)) {
			declared = append(declared, version)
		}
	}

	if one != "" && p.check(checkSemver("cniVersion", one), "cniVersion") {
		declared = append(declared, one)
	}
	return declared
}

// semver matches a version of https://semver.org, including pre-releases: they are valid, but never supported.
var semver = regexp.MustCompile(`^(0|[1-9]\d*)\.(0|[1-9]\d*)\.(0|[1-9]\d*)(-[0-9A-Za-z.-]+)?(\+[0-9A-Za-z.-]+)?$`)

func checkSemver(key, value string) error {
	if semver.MatchString(value) {
		return nil
	}
	return &cni.FieldError{
		Key: key, Value: value, Reason: "is not a semantic version", Fix: `write three numbers, as in "1.0.0"`,
	}
}

// plugins returns one plugin for each entry, even for an invalid one.
func (p parser) plugins(o ordered.Object) []Plugin {
	entries, err := arrayKey(o, "plugins")
	if !p.check(err, "plugins") || entries == nil {
		return nil
	}
	if len(entries) == 0 {
		p.check(&cni.FieldError{
			Key: "plugins", Value: []string{}, Reason: "is empty", Fix: "list at least one plugin, or omit the key",
		}, "plugins")
	}

	plugins := make([]Plugin, len(entries))
	for i, raw := range entries {
		entry := p.entry(i)
		if o, err := parseObject(raw); entry.check(err) {
			plugins[i] = entry.plugin(o)
		}
	}
	return plugins
}

// reservedKey says what becomes of a member of a plugin's entry that only the runtime should set. It returns "" for
// any other member.
func reservedKey(m ordered.Member) string {
	isRuntimeConfig := m.Key == "runtimeConfig"
	switch {
	case isRuntimeConfig && document.Kind(m.Value) == document.Object:
		return ", whose values override it"
	case isRuntimeConfig, m.Key == "prevResult", strings.HasPrefix(strings.ToLower(m.Key), reservedPrefix):
		return " and is not passed to the plugin"
	}
	return ""
}

// plugin parses the keys that the runtime needs from one plugin's configuration, in any letter case. It warns about
// keys that are reserved for the runtime.
func (p parser) plugin(config ordered.Object) Plugin {
	o := config.Fold("type", "capabilities", "ipam", "runtimeConfig", "prevResult")
	spelled := map[string]string{}
	for i, m := range o {
		written := config[i].Key
		if effect := reservedKey(m); effect != "" {
			p.warn(&cni.FieldError{
				Key: document.Short(written), Value: m.Value,
				Reason: "is reserved for the runtime" + effect, Fix: "remove it",
			}, written)
		} else if earlier, ok := spelled[m.Key]; ok && earlier != written { // exact duplicates are reported elsewhere
			p.check(givenTwice(m.Key, m.Value), written)
		}
		spelled[m.Key] = written
	}

	plugin := Plugin{Type: p.name(o, "type", "set it to the name of the plugin's executable",
		checkPluginType), config: config}
	ipam, _ := ordered.Parse(o.Get("ipam")) // the plugin validates other forms
	if name := ipam.Fold("type").Text("type"); name != "" {
		p.check(checkPluginType("ipam.type", name), "ipam", "type")
	}
	plugin.Capabilities = p.capabilities(o.Get("capabilities"))
	return plugin
}

func (p parser) capabilities(raw json.RawMessage) map[string]bool {
	if raw == nil {
		return nil
	}

	entries, err := parseObject(raw)
	if err != nil {
		p.check(wrongKind("capabilities", raw, `an object such as {"portMappings": true}`), "capabilities")
	}

	capabilities := make(map[string]bool, len(entries))
	for _, m := range entries {
		var declared bool
		if json.Unmarshal(m.Value, &declared) != nil {
			p.check(wrongKind("capabilities."+m.Key, m.Value, "true or false"), "capabilities", m.Key)
		}
		capabilities[m.Key] = declared
	}
	return capabilities
}

func missing(key, fix string) error {
	return &cni.FieldError{Key: key, Value: "", Reason: "is missing", Fix: fix}
}

// parseDocument reads data as exactly one JSON object. A duplicate key is refused at any depth, because JSON parsers
// disagree on which value wins.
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
