package extensions

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/overlay"
)

// ownCode is [Options].Programs and [Options].Hooks in the form in which they are loaded.
type ownCode struct {
	spec  *ebpf.CollectionSpec // the programs, and all shared maps by the names of [Host.Map]
	hooks []datapath.Hook
}

// entrypointPlaces returns the place of each entrypoint.
func entrypointPlaces() map[string]extension.Kind {
	return map[string]extension.Kind{
		"from_pod": extension.Pod, "to_pod": extension.Pod, "from_device": extension.Device, "to_device": extension.Device,
		"from_overlay": extension.Overlay, "to_overlay": extension.Overlay,
		"from_wireguard": extension.Overlay, "to_wireguard": extension.Overlay,
		"xdp": extension.XDP, "connect4": extension.Socket, "connect6": extension.Socket,
	}
}

func entrypointNames() string {
	return strings.Join(slices.Sorted(maps.Keys(entrypointPlaces())), ", ")
}

func (o Options) hasCode() bool { return o.Programs != nil || len(o.Hooks) > 0 }

// hasEntrypoint reports whether the agent has a program or a hook for an entrypoint.
func (x *Host) hasEntrypoint(name string) bool {
	hasProgram := x.opts.Programs != nil && x.opts.Programs.Programs[name] != nil
	return hasProgram || slices.ContainsFunc(x.opts.Hooks, func(h datapath.Hook) bool { return h.Entrypoint == name })
}

// hasProgram reports whether the agent has a program or a hook for a place.
func (x *Host) hasProgram(kind extension.Kind) bool {
	for name, place := range entrypointPlaces() {
		if place == kind && x.hasEntrypoint(name) {
			return true
		}
	}
	return false
}

// tailCalled reports whether a program is in the initial contents of a PROG_ARRAY.
func tailCalled(spec *ebpf.CollectionSpec, program string) bool {
	for _, m := range spec.Maps {
		has := func(entry ebpf.MapKV) bool { name, _ := entry.Value.(string); return name == program }
		if m.Type == ebpf.ProgramArray && slices.ContainsFunc(m.Contents, has) {
			return true
		}
	}
	return false
}

// prepareCode sets x.own. It refuses code that could not load, or would never run.
func (x *Host) prepareCode() error {
	if err := x.validatePrograms(); err != nil {
		return fmt.Errorf("extensions.Options.Programs: %w", err)
	}
	x.own.spec = copyPrograms(x.opts.Programs)

	if err := x.prepareHooks(); err != nil {
		return fmt.Errorf("extensions.Options.Hooks: %w", err)
	}
	if err := x.validatePlaces(); err != nil {
		return fmt.Errorf("extensions.Options: %w", err)
	}

	names := x.own.mapNames()
	for _, name := range slices.Sorted(maps.Keys(x.opts.Migrate)) {
		if !slices.Contains(names, name) {
			return fmt.Errorf("extensions.Options.Migrate: %w", unknownMap(name, names))
		}
	}
	return nil
}

func (x *Host) validatePrograms() error {
	spec := x.opts.Programs
	if spec == nil {
		return nil
	}
	if datapath.Instrumented(spec) {
		return errors.New("the collection is a built plan, whose maps would be lost when its hooks change; " +
			"pass the hooks in Options.Hooks, and only your original programs, if any, in Options.Programs")
	}
	if _, err := datapath.NewPlan(spec, nil, datapath.Options{}); err != nil {
		return err
	}

	types := map[extension.Kind]ebpf.ProgramType{
		extension.Pod: ebpf.SchedCLS, extension.Overlay: ebpf.SchedCLS, extension.Device: ebpf.SchedCLS,
		extension.XDP: ebpf.XDP, extension.Socket: ebpf.CGroupSockAddr,
	}
	hasEntrypoint := false
	for _, name := range slices.Sorted(maps.Keys(spec.Programs)) {
		place := entrypointPlaces()[name]
		switch has := spec.Programs[name].Type; {
		case place == "" && !tailCalled(spec, name):
			return fmt.Errorf("the program %q is neither an entrypoint nor in a PROG_ARRAY; delete it, or use the key %s",
				name, entrypointNames())
		case place != "" && has != types[place]:
			return fmt.Errorf("the program %q has the type %v; use one of the type %v", name, has, types[place])
		}
		hasEntrypoint = hasEntrypoint || place != ""
	}

	if !hasEntrypoint {
		return fmt.Errorf("the collection has no entrypoint; give a program the key %s", entrypointNames())
	}
	return nil
}

// validatePlaces refuses code for a cgroup or a tunnel that the agent does not have.
func (x *Host) validatePlaces() error {
	if x.hasProgram(extension.Socket) && x.opts.Cgroup == "" {
		return errors.New("the code for connect4 and connect6 needs a cgroup; set Options.Cgroup or -extension-cgroup")
	}
	if !x.hasProgram(extension.Overlay) {
		return nil
	}

	backend := x.config.Backend
	kind := string(x.tunnelKind())
	switch description, _ := overlay.Describe(backend); {
	case description.Device == "":
		return fmt.Errorf("the backend %s has no device; delete the hooks and programs for the tunnel", backend.Name())
	case !x.hasEntrypoint("from_"+kind) && !x.hasEntrypoint("to_"+kind):
		return fmt.Errorf("the hooks and programs for the tunnel do not fit the backend %s; add from_%s or to_%[2]s",
			backend.Name(), kind)
	}
	return nil
}

// copyPrograms returns a copy of [Options].Programs, which may be nil, to which hooks can add their maps.
func copyPrograms(programs *ebpf.CollectionSpec) *ebpf.CollectionSpec {
	spec := &ebpf.CollectionSpec{}
	if programs != nil {
		spec = programs.Copy()
	}
	if spec.Maps == nil {
		spec.Maps = map[string]*ebpf.MapSpec{}
	}

	for name, p := range spec.Programs {
		p.Name = name // the agent recognizes its entrypoints in the kernel by their names
	}
	for _, m := range spec.Maps {
		m.Pinning = ebpf.PinNone // the agent shares and pins all maps
	}
	return spec
}

// at returns the collection and the hooks for some entrypoints. Where the agent has no program of its own, the
// collection has the one from passAll.
func (c ownCode) at(passAll map[string]*ebpf.ProgramSpec) (*ebpf.CollectionSpec, []datapath.Hook) {
	spec := c.spec.Copy()
	programs := maps.Clone(passAll)
	for name, p := range spec.Programs {
		if passAll[name] != nil || tailCalled(spec, name) {
			programs[name] = p
		}
	}
	spec.Programs = programs

	elsewhere := func(h datapath.Hook) bool { return programs[h.Entrypoint] == nil }
	return spec, slices.DeleteFunc(slices.Clone(c.hooks), elsewhere)
}

// addCode adds the agent's own code to a place's attachment.
func (x *Host) addCode(a *extension.Attachment) {
	a.Spec, a.Hooks = x.own.at(a.Spec.Programs)
	a.Load = x.shared.loadOptions()
}

// planAll plans the agent's code for all places at once.
func (x *Host) planAll(features datapath.Features) (*datapath.Plan, error) {
	passAll := map[string]*ebpf.ProgramSpec{}
	for _, kind := range []extension.Kind{
		extension.Pod, extension.Overlay, extension.WireGuard, extension.Device, extension.XDP, extension.Socket,
	} {
		maps.Copy(passAll, x.passAll(kind, netif.Link{}).Spec.Programs)
	}
	maps.DeleteFunc(passAll, func(name string, _ *ebpf.ProgramSpec) bool { return !x.hasEntrypoint(name) })

	spec, hooks := x.own.at(passAll)
	return datapath.NewPlan(spec, hooks, datapath.Options{Features: features, Counters: true})
}

// awaitedPrograms names the first place at which this agent has not attached its own code.
func (x *Host) awaitedPrograms() []string {
	host := x.host.Load()
	switch {
	case !x.opts.hasCode():
		return nil
	case host == nil:
		return []string{"this agent has not loaded its eBPF programs"}
	}

	const lacks = "this agent has not attached its eBPF programs to the hook point "
	places := host.Status().Attachments
	for _, kind := range x.places() {
		attached := func(a extension.AttachmentStatus) bool {
			return a.Name == string(kind) && (a.State == extension.Ready || a.State == extension.Degraded)
		}
		if kind != extension.Pod && x.hasProgram(kind) && !slices.ContainsFunc(places, attached) {
			return []string{lacks + string(kind)}
		}
	}

	for _, a := range places {
		failed := a.State == extension.Waiting && a.Err != nil // each new pod waits for a moment
		if failed && a.Context.Kind == extension.Pod && x.hasProgram(extension.Pod) {
			return []string{lacks + displayName(a)}
		}
	}
	return nil
}
