// Package extensions is the feature of package agent that runs eBPF on the packets of pods and of the node: the agent's
// own hooks and programs, and the hooks of other processes, by the protocol of package datapath/extension. Start with
// [New], and see [Build a product] and [Write an extension].
//
// The kernel does the network's forwarding, so by default the agent attaches programs that pass everything and exist
// only to be hooked. A pod gets them before its first packet.
//
// A place is where the agent attaches such programs: a pod's link, the tunnel, the underlay device (with TC or XDP),
// or a cgroup.
//
// # The agent's own code
//
// The agent loads [Options].Hooks and [Options].Programs once for each place, and treats them as an essential part of
// the network. They imply -serve=notices, their places count in addition to Points, and no flag detaches them. A pod
// does not start without them. If a release's code does not load, that of the previous release stays attached, the
// agent warns, and /readyz/strict stops the rollout.
//
// The agent attaches nothing before it has listed the extensions and has an answer from each one with the policy
// Always. After a reboot, the node's devices carry traffic without the agent's code until then.
//
// # Maps
//
// All places share each map, except for PROG_ARRAYs and global variables. A hook's map is called "owner/map", and a map
// of Programs has no owner. [Host.Map] opens a map by that name, and other processes find it at [MapPath].
//
// The maps keep their entries across restarts and upgrades by the rules of package datapath/attach, whichever hooks
// come and go, and also if a map moves between Programs and Hooks. A resized map is copied, and loses what the previous
// release's code writes until it is replaced. After a reboot the code runs before anything can fill the maps.
//
// If the pins are lost while no agent runs, the maps start empty. Fill them in PodAdded, which also runs for each
// running pod and gets the annotations in Config.PodAnnotations. A chained plugin doesn't run again, so a program
// that has one and names no annotations gets the warning bpf-maps-emptied until these pods are gone.
//
// [Build a product]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/build-a-product.md
// [Write an extension]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/write-an-extension.md
package extensions

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	nodehost "github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// sourceDirectory is the built-in source.
const sourceDirectory = "directory"

// maxMapMiB is 1 TiB, or the most that an int can hold in bytes.
const maxMapMiB = min(1<<20, math.MaxInt>>20)

// Options sets the defaults of the feature's flags. Each field's comment names its flag.
type Options struct {
	// Source is -extensions: "directory" for the sockets in Dir, or a key of Sources. If it is empty, the feature is off
	// and removes an earlier agent's programs. With Hooks or Programs, it removes only the extensions' hooks.
	Source string
	// Sources has the constructors of further sources by name, such as package datapath/extension/kube. dir is Dir.
	Sources map[string]func(n *agent.Node, dir string) (extension.Source, error)

	Dir    string              // -extension-dir: has NAME/plugin.sock for each extension; default /run/cnikit/extensions
	Each   extension.Extension // -extension-policy and -extension-link: used with the "directory" source
	Points []extension.Kind    // -extension-points: the places for hooks; default pod, overlay and device
	Cgroup string              // -extension-cgroup: cgroup2 directory whose connect calls get hooks; default none
	BPFDir string              // -bpf-dir: in a bpffs; default /sys/fs/bpf/cnikit-NETWORK
	MapMiB int                 // -extension-map-mib: size limit for each linked object's maps when full; default 64

	// Hooks are the agent's own hooks, which are ordered together with those of the extensions. The entrypoints are:
	//
	//   - from_pod and to_pod, at the node's end of each pod's link
	//   - from_overlay and to_overlay at the backend's device, or from_wireguard and to_wireguard if it lacks Ethernet
	//   - from_device, to_device and xdp, at the interface with the node's address
	//   - connect4 and connect6, at Cgroup
	//
	// The backend's DeviceKind decides whether its device has Ethernet headers; "tuntap" counts as TUN, never as TAP.
	//
	// Each hook needs a Collection, and each collection has one owner. SharedMaps names maps of Programs. Do not change
	// a collection after the features' Configure functions have run.
	Hooks []datapath.Hook

	// Programs replaces the programs that pass everything, so that the hooks run around them. The key of each program is
	// its entrypoint; any other program must be in the initial contents of a PROG_ARRAY. The result of
	// [datapath.Plan.Build] is refused, because the agent has to know the hooks to keep their maps.
	Programs *ebpf.CollectionSpec

	// Migrate has functions for maps whose type or layout has changed, by the names of [Host.Map]. Each copies the
	// entries of the previous release's map into the new one; nil discards them. Without an entry, such a release is
	// refused. That also goes for a rollback, so give the map a new name instead if its entries can be rebuilt.
	Migrate map[string]func(from, to *ebpf.Map) error
}

// A Host runs the extensions of one agent. Its methods are safe for concurrent use.
type Host struct {
	opts   Options
	points string // -extension-points
	flags  *flag.FlagSet

	node    *agent.Node
	config  agent.Config
	list    extension.Source
	adviser adviser
	moved   chan struct{} // the devices may have changed
	changed chan struct{} // the list of extensions or the status of the host has changed
	tried   chan struct{} // closed when the first host runs or has failed

	own        ownCode // set by start
	shared     *sharedMaps
	hasFeature atomic.Bool // Feature has been called

	// earlierPods ran before this agent, and have no annotations in their records. They are read in start, because
	// the record of a new pod can appear before the maps do.
	earlierPods []server.Attachment

	host       atomic.Pointer[extension.Host]        // nil while this node cannot run one
	registered atomic.Pointer[[]extension.Extension] // the last list of the source; nil: unknown
	hazards    atomic.Pointer[reconcile.Findings]    // the last result of followHazards
	lacksTCX   atomic.Bool
	pods       sync.Map // server.Attachment by place name
	attached   sync.Map // attach.Points by place name
	refused    sync.Map // why the host rejected the attachment, by place name
}

// New returns a host for [Host.Feature]. It does no I/O.
func New(o Options) *Host {
	o.Dir = cmp.Or(o.Dir, "/run/cnikit/extensions")
	o.MapMiB = cmp.Or(o.MapMiB, 64)

	x := &Host{
		opts: o, points: "pod,overlay,device",
		moved: make(chan struct{}, 1), changed: make(chan struct{}, 1), tried: make(chan struct{}), shared: newSharedMaps(),
	}
	if len(o.Points) > 0 {
		x.points = text.Cell(o.Points)
	}
	return x
}

// Feature returns the feature of the host.
func (x *Host) Feature() agent.Feature {
	x.hasFeature.Store(true)
	return agent.Feature{
		Name: "extensions", Title: "Datapath extensions",
		Flags: cli.Yielding(x.define), Configure: x.configure, Start: x.start, Check: x.check,
		Uninstall: uninstallEntrypoints,
	}
}

func (x *Host) sources() []string {
	return append([]string{sourceDirectory}, slices.Sorted(maps.Keys(x.opts.Sources))...)
}

func (x *Host) define(f *flag.FlagSet) {
	x.flags = f
	o := &x.opts
	f.StringVar(&o.Source, "extensions", o.Source, "`source` of extensions, "+strings.Join(x.sources(), " or ")+
		"; implies -serve=notices; empty: run no extensions")
	cli.PathVar(f, &o.Dir, "extension-dir", o.Dir, "`directory` with a socket NAME/plugin.sock for each extension")
	f.StringVar((*string)(&o.Each.Policy), "extension-policy", string(o.Each.Policy),
		"`policy` with -extensions=directory: Always, Eventually or BestEffort (default: Eventually)")
	f.BoolVar(&o.Each.Link, "extension-link", o.Each.Link,
		"with -extensions=directory: link extensions' code and load it with the agent's capabilities")
	f.Var((*cli.Number)(&o.MapMiB), "extension-map-mib",
		"limit in `MiB` for each linked extension's maps when full; charged to the agent's cgroup")
	f.StringVar(&x.points, "extension-points", x.points,
		"comma-separated hook `points`: pod, overlay, device (TC on the underlay) and xdp (XDP there)")
	cli.PathVar(f, &o.Cgroup, "extension-cgroup", o.Cgroup, "cgroup2 `directory` whose connect calls get hooks")
	cli.PathVar(f, &o.BPFDir, "bpf-dir", o.BPFDir,
		"bpffs `directory` for programs and hooks (default: /sys/fs/bpf/cnikit-NETWORK)")
}

// on reports whether the agent attaches any programs.
func (x *Host) on() bool { return x.opts.Source != "" || x.opts.hasCode() }

// configure validates the flags and fills in their defaults. If the feature is on, it also turns on the plugins'
// notices, which tell the agent about new pods.
func (x *Host) configure(c *agent.Config) error {
	if x.opts.Source == "" && !cli.Given(x.flags, "extension-policy") && !cli.Given(x.flags, "extension-link") {
		x.opts.Each = extension.Extension{} // the program's defaults must not keep an operator from turning extensions off
	}

	switch {
	case x.opts.Source != "" && !slices.Contains(x.sources(), x.opts.Source):
		return cli.Invalid("-extensions", x.opts.Source, "is not a source",
			"use "+strings.Join(x.sources(), " or "))
	case x.opts.Source != sourceDirectory && (x.opts.Each.Policy != "" || x.opts.Each.Link):
		return cli.Invalid("-extensions", x.opts.Source, "does not use -extension-policy and -extension-link",
			"use directory, or omit them")
	case !x.on():
		return nil
	case !slices.Contains([]extension.Policy{"", extension.Always, extension.Eventually, extension.BestEffort},
		x.opts.Each.Policy):
		return cli.Invalid("-extension-policy", x.opts.Each.Policy, "is not a policy",
			"use Always, Eventually or BestEffort")
	case x.opts.MapMiB < 1 || x.opts.MapMiB > maxMapMiB:
		return cli.Invalid("-extension-map-mib", x.opts.MapMiB, "is out of range",
			fmt.Sprint("use 1 to ", maxMapMiB))
	}

	for _, kind := range x.linkPlaces() {
		if !slices.Contains([]extension.Kind{extension.Pod, extension.Overlay, extension.Device, extension.XDP}, kind) {
			return cli.Invalid("-extension-points", kind, "is not a hook point", "use pod, overlay, device or xdp")
		}
	}

	x.opts.BPFDir = filepath.Clean(cmp.Or(x.opts.BPFDir, defaultBPFDir(c.Network)))
	for name, path := range map[string]string{
		"-bpf-dir": x.opts.BPFDir, "-extension-dir": x.opts.Dir, "-extension-cgroup": cmp.Or(x.opts.Cgroup, "/"),
	} {
		if !filepath.IsAbs(path) {
			return cli.Invalid(name, path, "is not an absolute path", "begin it with a slash")
		}
	}

	c.Serve.Notices = true
	return nil
}

// linkPlaces returns the places on network interfaces that extensions or the agent's own code need.
func (x *Host) linkPlaces() (kinds []extension.Kind) {
	if x.opts.Source != "" {
		for _, name := range text.List(x.points) {
			kinds = append(kinds, extension.Kind(name))
		}
	}

	for _, kind := range []extension.Kind{extension.Pod, extension.Overlay, extension.Device, extension.XDP} {
		if x.hasProgram(kind) && !slices.Contains(kinds, kind) {
			kinds = append(kinds, kind)
		}
	}
	return kinds
}

// places returns linkPlaces, plus the cgroup if it is in use.
func (x *Host) places() []extension.Kind {
	if x.opts.Cgroup != "" && (x.opts.Source != "" || x.hasProgram(extension.Socket)) {
		return append(x.linkPlaces(), extension.Socket)
	}
	return x.linkPlaces()
}

// check tells the check command whether the kernel, the bpffs and the cgroup of this host can run the programs.
func (x *Host) check(context.Context, agent.Config) error {
	if !x.on() {
		return nil
	}

	var found reconcile.Findings
	support, err := attach.Probe()
	if err == nil && x.opts.Source == sourceDirectory && !x.opts.Each.Link && support.Freplace != nil {
		err = fmt.Errorf("-extensions: %w with -extension-link", support.Freplace)
	}
	if err != nil {
		found = append(found, x.finding(codes.ExtensionsUnavailable, extensionsPart, err))
	}

	found = append(found, x.ownCgroup()...)
	if dir := x.opts.BPFDir; !inBPFFS(dir) {
		found = append(found, reconcile.Finding{
			Code: codes.BPFFSMissing, Subject: dir, Message: fmt.Sprintf("-bpf-dir: %s is not in a bpf file system", dir),
			Fix: "run mount -t bpf bpf /sys/fs/bpf on the node; if the agent runs in a container, " +
				"give it that directory as a volume, and restart it",
		})
	}
	if dir := x.opts.Cgroup; dir != "" && (!nodehost.HasFile(dir, ".") || nodehost.MountOf(dir).Kind != "cgroup2") {
		found = append(found, reconcile.Finding{
			Code: codes.ExtensionCgroupInvalid, Subject: dir,
			Message: fmt.Sprintf("-extension-cgroup: %s is not a cgroup2 directory", dir),
			Fix:     "create it, or choose another directory",
		})
	}

	var errs []error
	for _, f := range found {
		errs = append(errs, f)
	}
	return errors.Join(errs...)
}

// start chooses the source of extensions and returns the feature's hooks. If the feature is off, they only remove the
// entrypoints that an earlier agent left.
func (x *Host) start(n *agent.Node) (_ agent.Hooks, err error) {
	x.node = n
	x.config = n.Config()
	x.adviser = newAdviser(x.opts)

	if err := x.prepareCode(); err != nil {
		return agent.Hooks{}, err
	}
	if !x.on() {
		return agent.Hooks{Run: func(ctx context.Context) error { return removeEntrypoints(ctx, x.config) }}, nil
	}

	if x.opts.hasCode() {
		x.earlierPods, _ = x.unrestorablePods() // The replay reports a damaged record.
	}

	var source extension.Source
	switch x.opts.Source {
	case "":
		source = extension.Static{}
	case sourceDirectory:
		source = extension.Directory{Path: x.opts.Dir, Each: x.opts.Each}
	default:
		if source, err = x.opts.Sources[x.opts.Source](n, x.opts.Dir); err != nil {
			return agent.Hooks{}, err
		}
	}
	x.list = recordingSource{source, x}

	blockers := &status.Poll{Read: x.blockers, Changed: n.Refresh}
	return agent.Hooks{
		Run: x.run, PodAdded: x.podAdded, PodRemoved: x.podRemoved, PodCheck: x.podCheck, Optional: x.neverRequired,
		Details: x.details, Tables: x.tables,
		Findings: func() reconcile.Findings { return append(x.findings(), blockers.Findings()...) },
		OnStatus: func(agent.Status, *agent.Status) {
			blockers.Check()
			wait.Notify(x.moved)
		},
	}, nil
}
