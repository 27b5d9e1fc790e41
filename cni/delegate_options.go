package cni

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/ordered"
)

// DelegateOptions change the request of a delegate. The zero value changes nothing.
type DelegateOptions struct {
	// Config gives the delegate its own network configuration: a plugin object, as in a
	// conflist. Unknown keys are kept, and keys that only a runtime may set are dropped.
	// The delegate also gets the keys that a runtime would add:
	//
	//   - this network's name, unless Config has a name
	//   - the request's version, unless Config has cniVersion or cniVersions
	//   - the declared capabilities from the request's runtimeConfig, unless Config has a runtimeConfig
	//   - prevResult and the valid attachments for GC, as described below
	//
	// The name identifies the network to the delegate, which on GC removes all but the
	// valid attachments of that name. It must be unique on the node.
	Config json.RawMessage

	IfName string   // replaces CNI_IFNAME
	Args   Args     // replaces CNI_ARGS; nil: the request's arguments, with IgnoreUnknown=1
	Env    []string // extra environment variables as "KEY=value"; they override those with the same key

	// PrevResult replaces the prevResult of the request. By default, a delegate with a
	// Config gets no prevResult for ADD; for CHECK and DEL, a delegate with Config or
	// IfName gets the part of the request's prevResult for its interface (see
	// [Result.Split]).
	PrevResult *Result

	// Valid are the delegate's attachments that a GC must keep. Default: the valid
	// attachments of the request, with IfName if that is set. Additional entries do no
	// harm.
	Valid []Attachment
}

// DelegateWith returns a plugin as a delegate that gets a changed request. An empty plugin stands for the type in
// o.Config. Each call of a delegate with invalid options fails.
func (r *Request[C]) DelegateWith(plugin string, o DelegateOptions) *Delegate {
	d := &Delegate{
		plugin: plugin, network: r.Network, ifName: r.IfName, version: r.CNIVersion, options: o,
		inv: r.inv, memo: r.memo, prev: r.PrevResult, valid: r.Valid,
		executor: r.delegates, undo: r.Undo, netnsForDel: r.netnsForDel,
	}
	if d.executor == nil {
		d.executor = Exec{}
	}

	if o.IfName != "" {
		d.ifName, d.inv.IfName = o.IfName, o.IfName
		d.renamed = o.IfName != r.IfName
		d.rejectOption("IfName", o.IfName, names.Interface(o.IfName))
	}

	d.inv.Args = delegateArgs(r.inv.Args)
	if o.Args != nil {
		d.inv.Args = o.Args.String()
		if err := o.Args.Validate(); err != nil {
			d.rejectOption("Args", d.inv.Args, err.Error())
		}
	}

	d.inv.Env = replaceEnv(d.inv.Env, o.Env)
	if o.Config != nil {
		d.configure(r.RawConfig)
	}
	return d
}

// rejectOption records the first invalid option. An empty fault means that the option is valid.
func (d *Delegate) rejectOption(option string, value any, fault string) {
	if fault != "" && d.err == nil {
		d.err = &FieldError{Key: option, Value: value, Reason: fault}
	}
}

// replaceEnv appends entries and drops those with the same keys.
func replaceEnv(env, more []string) []string {
	kept := slices.DeleteFunc(slices.Clone(env), func(entry string) bool {
		key, _, _ := strings.Cut(entry, "=")
		return slices.ContainsFunc(more, func(entry string) bool { return strings.HasPrefix(entry, key+"=") })
	})
	return append(kept, more...)
}

// configure applies the delegate's own configuration.
func (d *Delegate) configure(request []byte) {
	config, err := readObject(d.memo, d.options.Config)
	if err != nil {
		d.rejectOption("Config", d.options.Config, "is not a JSON object")
		return
	}

	d.plugin = cmp.Or(d.plugin, config.Text("type"))
	d.network = cmp.Or(config.Text("name"), d.network)
	d.version = cmp.Or(ownVersion(config), d.version)

	runtimeArgs := config.Get("runtimeConfig")
	config = slices.DeleteFunc(config, func(m ordered.Member) bool {
		return strings.HasPrefix(strings.ToLower(m.Key), "cni.dev/") // reserved for runtimes
	})
	config = config.Without("runtimeConfig").With("name", ordered.Quote(d.network))

	if runtimeArgs == nil {
		outer, _ := d.memo.Parse(request) // the handler has already parsed it
		runtimeArgs = runtimeConfig(config.Get("capabilities"), outer)
	}
	if runtimeArgs != nil {
		config = config.With("runtimeConfig", runtimeArgs)
	}

	d.config = config.Without("prevResult", "capabilities")
}

// ownVersion returns the highest version in cniVersion and cniVersions that this
// package supports; "" if there is no such version.
func ownVersion(config ordered.Object) string {
	var named []string
	_ = json.Unmarshal(config.Get("cniVersions"), &named) // a bad list counts as empty
	named = append(named, config.Text("cniVersion"))

	for _, version := range slices.Backward(SupportedVersions()) {
		if slices.Contains(named, version) {
			return version
		}
	}
	return ""
}

// runtimeConfig selects the declared capabilities from the request's runtimeConfig. It
// returns nil if the request has none of them.
func runtimeConfig(capabilities json.RawMessage, request ordered.Object) json.RawMessage {
	var declared map[string]bool
	_ = json.Unmarshal(capabilities, &declared) // a bad object counts as empty

	given, err := ordered.Parse(request.Get("runtimeConfig"))
	if err != nil {
		return nil
	}

	chosen := slices.DeleteFunc(given, func(m ordered.Member) bool { return !declared[m.Key] })
	if len(chosen) == 0 {
		return nil
	}
	return chosen.Encode()
}

// delegateCall is one command with the parts of its request.
type delegateCall struct {
	command Command
	prev    *Result      // nil: none
	valid   []Attachment // GC
	derived bool         // whether the request differs from the plugin's own
}

// prepareCall selects the prevResult and valid attachments that the delegate gets for a command.
func (d *Delegate) prepareCall(command Command) delegateCall {
	c := delegateCall{command: command, prev: d.options.PrevResult, valid: d.validAttachments()}
	c.derived = d.hasOwnAttachment() || d.options.PrevResult != nil || d.options.Valid != nil

	switch {
	case d.added != nil && command != CommandAdd:
		c.prev = d.added
	case d.wantsPart(command):
		c.prev = d.prev.forInterface(d.ifName)
	}
	return c
}

// hasOwnAttachment reports whether the delegate has its own configuration or interface name.
func (d *Delegate) hasOwnAttachment() bool { return d.config != nil || d.options.IfName != "" }

// wantsPart reports whether the delegate gets a part of the request's prevResult.
func (d *Delegate) wantsPart(command Command) bool {
	checkOrDel := command == CommandCheck || command == CommandDel
	return checkOrDel && d.hasOwnAttachment() && d.added == nil && d.options.PrevResult == nil
}

// forInterface returns the part of the result for one interface in the container.
func (r *Result) forInterface(ifName string) *Result {
	if r == nil {
		return nil
	}

	names := []string{ifName}
	for _, iface := range r.Interfaces {
		names = append(names, iface.Name) // so that Split keeps the other interfaces out of our part
	}
	return r.Split(names...)[0]
}

func (d *Delegate) validAttachments() []Attachment {
	if d.options.Valid != nil {
		return d.options.Valid
	}

	valid := slices.Clone(d.valid)
	for i := range valid {
		if d.options.IfName != "" {
			valid[i].IfName = d.options.IfName
		}
	}
	return valid
}

// request returns the configuration of the delegate for a call. The text of the request
// is passed on unchanged if nothing differs.
func (d *Delegate) request(c delegateCall) ([]byte, error) {
	if !c.derived && !d.negotiated {
		return d.inv.Config, nil
	}

	config := d.config
	if config == nil {
		given, err := readObject(d.memo, d.inv.Config)
		if err != nil {
			return nil, Errorf(CodeDecode, "read configuration: %w", err)
		}
		config = given
	}
	config = config.With("cniVersion", ordered.Quote(d.version))

	if c.command == CommandGC {
		list, err := json.Marshal(append([]Attachment{}, c.valid...)) // an empty list must be [], not null
		return d.memo.Encode(config.With("cni.dev/valid-attachments", list).With("cni.dev/attachments", list)), err
	}
	return d.withPrevResult(config, c)
}

// withPrevResult encodes config with prevResult converted to the delegate's version. It removes the key if there is no
// result, or if the command or the version takes none.
func (d *Delegate) withPrevResult(config ordered.Object, c delegateCall) ([]byte, error) {
	prev := c.prev
	if prev == nil && d.config == nil {
		prev = d.prev // for ADD, in the version that was negotiated
	}
	if prev == nil || perFamily(d.version) || !c.command.attaches() { // before 0.3.0 there was no prevResult
		return d.memo.Encode(config.Without("prevResult")), nil
	}

	version := d.version
	if !slices.Contains(SupportedVersions(), version) { // DEL accepts any version
		version = newestVersion()
	}
	doc, err := handOver(d.memo, prev, version)
	if err != nil {
		return nil, fmt.Errorf("convert prevResult: %w", err)
	}
	return d.memo.Encode(config.With("prevResult", doc)), nil
}
