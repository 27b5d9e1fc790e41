package extensions

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/overlay"
	nodehost "github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// programsDir, under -bpf-dir, holds an attachment of [Options].Programs with no hook points. Loading it verifies the
// programs before any place changes, and its pins hand the shared maps from one agent to the next.
const programsDir = "programs"

// entrypointPlaces returns the place of each entrypoint.
func entrypointPlaces() map[string]extension.Kind {
	return map[string]extension.Kind{
		"from_pod": extension.Pod, "to_pod": extension.Pod, "from_device": extension.Device, "to_device": extension.Device,
		"from_overlay": extension.Overlay, "to_overlay": extension.Overlay,
		"from_wireguard": extension.Overlay, "to_wireguard": extension.Overlay,
		"xdp": extension.XDP, "connect4": extension.Socket, "connect6": extension.Socket,
	}
}

func (x *Host) hasEntrypoint(name string) bool {
	return x.opts.Programs != nil && x.opts.Programs.Programs[name] != nil
}

// hasProgram reports whether [Options].Programs has an entrypoint for a place.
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

// validatePrograms refuses a program that would never run.
func (x *Host) validatePrograms() error {
	spec := x.opts.Programs
	if spec == nil {
		return nil
	}
	if _, err := datapath.NewPlan(spec, nil, datapath.Options{}); err != nil {
		return err
	}

	names := strings.Join(slices.Sorted(maps.Keys(entrypointPlaces())), ", ")
	types := map[extension.Kind]ebpf.ProgramType{
		extension.Pod: ebpf.SchedCLS, extension.Overlay: ebpf.SchedCLS, extension.Device: ebpf.SchedCLS,
		extension.XDP: ebpf.XDP, extension.Socket: ebpf.CGroupSockAddr,
	}
	for _, name := range slices.Sorted(maps.Keys(spec.Programs)) {
		place := entrypointPlaces()[name]
		switch has := spec.Programs[name].Type; {
		case place == "" && !tailCalled(spec, name):
			return fmt.Errorf("the program %q is neither an entrypoint nor in a PROG_ARRAY; delete it, or use the key %s",
				name, names)
		case place != "" && has != types[place]:
			return fmt.Errorf("the program %q has the type %v; use one of the type %v", name, has, types[place])
		case place == extension.Socket && x.opts.Cgroup == "":
			return fmt.Errorf("the program %q needs a cgroup; set Options.Cgroup or -extension-cgroup", name)
		}
	}

	if !slices.ContainsFunc(slices.Collect(maps.Keys(types)), x.hasProgram) {
		return fmt.Errorf("the collection has no entrypoint; give a program the key %s", names)
	}
	return x.validateTunnel()
}

// validateTunnel refuses programs for a tunnel that the backend does not have.
func (x *Host) validateTunnel() error {
	if !x.hasProgram(extension.Overlay) {
		return nil
	}

	backend := x.config.Backend
	kind := string(x.tunnelKind())
	programs := x.opts.Programs.Programs
	switch description, _ := overlay.Describe(backend); {
	case description.Device == "":
		return fmt.Errorf("the backend %s has no device; delete the programs for the tunnel", backend.Name())
	case programs["from_"+kind] == nil && programs["to_"+kind] == nil:
		return fmt.Errorf("the programs for the tunnel do not fit the backend %s; add from_%s or to_%[2]s",
			backend.Name(), kind)
	}
	return nil
}

// copyPrograms returns a copy of [Options].Programs for a load.
func (x *Host) copyPrograms() *ebpf.CollectionSpec {
	spec := x.opts.Programs.Copy()
	for name, p := range spec.Programs {
		p.Name = name // the agent recognizes its entrypoints in the kernel by their names
	}
	for _, m := range spec.Maps {
		m.Pinning = ebpf.PinNone // the agent shares and pins all maps
	}
	return spec
}

// addPrograms replaces an attachment's pass-all programs with their counterparts in [Options].Programs.
func (x *Host) addPrograms(a *extension.Attachment) {
	spec := x.copyPrograms()
	maps.DeleteFunc(spec.Programs, func(name string, _ *ebpf.ProgramSpec) bool {
		return a.Spec.Programs[name] == nil && !tailCalled(spec, name)
	})
	maps.Copy(a.Spec.Programs, spec.Programs)
	spec.Programs = a.Spec.Programs

	for name := range x.shared {
		spec.Maps[name].Contents = nil // a new pod must not reset the entries
	}
	a.Spec = spec
	a.Load.Collection.MapReplacements = x.shared
}

// keepPrograms loads the attachment in programsDir on the first call, and again if its pins are lost.
func (x *Host) keepPrograms(ctx context.Context) (err error) {
	if x.opts.Programs == nil {
		return nil
	}
	if x.shared != nil && nodehost.HasFile(x.opts.BPFDir, programsDir) {
		return nil
	}

	plan, err := datapath.NewPlan(x.copyPrograms(), nil, datapath.Options{})
	if err != nil {
		return err
	}
	a, err := attach.Open(ctx, x.opts.BPFDir, programsDir)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, a.Close()) }()

	g, err := a.Load(plan, attach.LoadOptions{Collection: ebpf.CollectionOptions{MapReplacements: x.shared}})
	if err != nil {
		return err
	}
	if err := g.Activate(attach.Points{}); err != nil {
		return err
	}
	if err := attach.Retire(a); err != nil || x.shared != nil {
		return err
	}

	// This is the first load, so its maps become the shared ones.
	shared := map[string]*ebpf.Map{}
	for name, m := range g.Collection.Maps {
		if m.Type() == ebpf.ProgramArray || strings.HasPrefix(name, ".") {
			continue // programs and global variables belong to one place
		}
		if shared[name], err = m.Clone(); err != nil {
			return err
		}
	}

	x.shared = shared
	close(x.loaded)
	return nil
}

// Map returns a map of [Options].Programs, which the caller must close. All places share this one map, and it keeps its
// entries when the agent restarts. Map waits until the running agent has loaded the programs, or ctx ends, so call it
// from a hook such as Run. PROG_ARRAYs and global variables are not available, because each place has its own.
func (x *Host) Map(ctx context.Context, name string) (*ebpf.Map, error) {
	if x.opts.Programs == nil {
		return nil, fmt.Errorf("open map %q: Options.Programs is nil; set it to the collection with the map", name)
	}

	select {
	case <-x.loaded:
	case <-ctx.Done():
		return nil, fmt.Errorf("open map %q: the programs are not loaded: %w", name, ctx.Err())
	}

	if x.shared[name] == nil {
		return nil, fmt.Errorf("open map %q: Options.Programs has no such shared map; use one of %v",
			name, slices.Sorted(maps.Keys(x.shared)))
	}
	return x.shared[name].Clone()
}

// awaitedPrograms names the first place at which this agent has not attached [Options].Programs.
func (x *Host) awaitedPrograms() []string {
	host := x.host.Load()
	switch {
	case x.opts.Programs == nil:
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
