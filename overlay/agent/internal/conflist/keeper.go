package conflist

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/internal/watch"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
	"github.com/cnikit/cnikit/reconcile"
)

// A Keeper keeps conflist and executables as targets of an engine. Only [Keeper.Wanted], [Keeper.Usage] and
// [Keeper.Filled] are safe for concurrent use.
type Keeper struct {
	Settings
	MadeFor      []netip.Prefix     // Pod CIDRs of the present conflist; nil: unknown
	PodCIDRsFor  string             // the network's name, if our plugin takes the IPs of its pods from these
	Subnets      []netip.Prefix     // all subnets of the desired conflist, if PodCIDRsFor is set
	RenderErrors reconcile.Findings // why a new conflist cannot be made, while the present one still works
	ResultDirs   []string           // where the runtime may cache the result of each ADD

	log         *slog.Logger
	target      opaque.Table[string, install.File] // It keeps the conflist, and is nil in a secondary agent.
	executables *install.Executables               // nil: something else installs the plugins
	loopback    *install.Executables               // nil: the agent does not ship it
	needed      []reconcile.Target
	versions    *install.Versions

	made         *rendering         // by the last call of Make; nil: it must render again
	inspected    *inspection        // by the last call of Findings; nil: it must read the directories again
	kept         []byte             // our part of the present conflist; nil: not needed yet, or absent
	lowered      reconcile.Findings // why the conflist lacks versions
	portsIgnored error              // why hostPort is ignored
	full         reconcile.Findings // ranges without a free address, at the last refresh
	missing      reconcile.Findings // missing plugins of our own entries, at the last refresh
	unwritable   reconcile.Findings // directories that fail every ADD, at the last refresh
	disks        host.Disks

	wanted atomic.Pointer[[]byte] // by the last call of Set
	usage  atomic.Pointer[[]ipam.SetUsage]
	filled chan struct{}
}

// A rendering is a conflist with the values that it was made from.
type rendering struct {
	podCIDRs []netip.Prefix
	mtu      int
	serve    Services
	content  []byte
}

// NewKeeper returns a keeper whose conflist waits for the given targets, and for the executables. It does not wait for
// loopback, because only containerd needs it.
func NewKeeper(ctx context.Context, s Settings, log *slog.Logger, after []reconcile.Target) (_ *Keeper, err error) {
	s.addNeedsReady = true
	k := &Keeper{
		Settings: s, log: log, needed: slices.Clone(after), versions: s.newVersions(), filled: make(chan struct{}, 1),
	}

	if len(s.bundled) > 0 {
		if k.executables, err = s.newExecutables(); err != nil {
			return nil, err
		}
		k.needed = append(k.needed, k.executables)
	}
	if s.Secondary {
		return k, nil
	}

	if source := s.loopbackSource(ctx); source != "" {
		if k.loopback, err = s.newLoopback(source); err != nil {
			return nil, err
		}
	}

	// The engine observes a target again after each write of one that it waits for, and every new Node writes the
	// filter's addresses. The conflist still waits for them, because the filter's rules do.
	perPeer := func(t reconcile.Target) bool { return t.Name() == tunnels.FilterAddresses }
	after = slices.DeleteFunc(slices.Clone(k.needed), perPeer)

	k.target, err = install.NewFiles("conflist", s.Dir, install.Options{
		Names: []string{s.Name, s.Name + asideSuffix}, MakeDir: true, Phase: conflistPhase, After: after, Merge: s.merge,
	})
	return k, err
}

// Targets returns the targets of the keeper.
func (k *Keeper) Targets() (targets []reconcile.Target) {
	for _, programs := range []*install.Executables{k.executables, k.loopback} {
		if programs != nil {
			targets = append(targets, programs)
		}
	}
	return k.withConflist(targets)
}

// withConflist appends the target of the conflist, if there is one.
func (k *Keeper) withConflist(targets []reconcile.Target) []reconcile.Target {
	if k.target == nil {
		return targets
	}
	return append(targets, k.target)
}

// Needed returns the targets that every pod needs: the conflist, and all that it waits for.
func (k *Keeper) Needed() []reconcile.Target { return k.withConflist(slices.Clone(k.needed)) }

// Files returns the files that affect the targets, each with a function to call after a change.
func (k *Keeper) Files(trigger func(...reconcile.Target)) map[string]func() {
	files := map[string]func(){}
	if k.target != nil {
		for _, dir := range slices.Concat(k.pluginDirs(), []string{k.Dir, k.dropInDir()}) { // other programs add to each
			files[filepath.Join(dir, watch.AnyFile)] = func() { trigger(k.target) }
		}
		files[k.Path()] = func() { trigger(k.target) }
	}

	for _, name := range k.bundled {
		files[filepath.Join(k.BinDir, name)] = func() { trigger(k.executables) }
	}
	if k.loopback != nil {
		files[filepath.Join(k.BinDir, LoopbackType)] = func() { trigger(k.loopback) }
	}
	return files
}

// NoteRound makes the keeper render and inspect again if a round has observed the conflist or the plugins. The
// other rounds are frequent, because each pod that starts causes several.
func (k *Keeper) NoteRound(r reconcile.Round, engine reconcile.Status) {
	for _, s := range engine.Targets {
		ours := slices.ContainsFunc(k.Targets(), func(t reconcile.Target) bool { return t.Name() == s.Name })
		if ours && (!s.Converged || !s.LastLook.Before(r.Started)) {
			k.made, k.inspected = nil, nil
		}
	}
}

// Make returns the conflist of the node. If it cannot make one, it returns the present conflist and sets
// RenderErrors.
func (k *Keeper) Make(ctx context.Context, podCIDRs []netip.Prefix, mtu int, serve Services) ([]byte, error) {
	if m := k.made; m != nil && slices.Equal(m.podCIDRs, podCIDRs) && m.mtu == mtu && m.serve == serve {
		return m.content, nil
	}

	k.made = nil
	content, err := k.Render(podCIDRs, mtu)
	if err == nil {
		content, err = k.withServices(content, serve)
	}
	if err == nil {
		content, err = k.withAgentKeys(content)
	}
	if err != nil {
		return k.keepExisting(podCIDRs, err)
	}

	content, err = k.finish(ctx, k.versions, content)
	if errors.Is(err, context.Canceled) {
		return nil, err
	}

	k.lowered = versionFindings(err)
	k.RenderErrors = nil
	if err == nil {
		k.made = &rendering{podCIDRs: podCIDRs, mtu: mtu, serve: serve, content: content}
	}
	return content, nil
}

// keepExisting returns the existing conflist when a new one cannot be rendered; err is the reason. An update with a
// bad template must not harm a node's pods, not even new ones. It fails if the conflist is not ours, or is for other
// Pod CIDRs.
func (k *Keeper) keepExisting(podCIDRs []netip.Prefix, err error) ([]byte, error) {
	if k.kept == nil {
		k.kept = k.withoutAppended(k.Own())
	}
	switch {
	case k.kept == nil:
		return nil, err
	case k.MadeFor != nil && !slices.Equal(k.MadeFor, podCIDRs):
		return nil, fmt.Errorf("%w; the existing conflist is for the Pod CIDRs %v", err, k.MadeFor)
	}

	if found := k.Invalid(err); !slices.Equal(found, k.RenderErrors) {
		k.RenderErrors = found
		k.log.Error("cannot generate a new conflist; keeping the existing file", "error", err)
	}
	return k.kept, nil
}

// Invalid returns the errors of a template, or of [Keeper.Make], as findings.
func (s Settings) Invalid(err error) reconcile.Findings {
	return text.Findings(codes.InvalidConflist, s.Path(), err)
}

// Wanted returns the desired conflist, or nil before the first one.
func (k *Keeper) Wanted() []byte { return *cmp.Or(k.wanted.Load(), new([]byte)) }

// Set makes a conflist the desired one.
func (k *Keeper) Set(content []byte, podCIDRs []netip.Prefix) {
	if !bytes.Equal(content, k.Wanted()) {
		k.inspected = nil
	}
	k.wanted.Store(&content)
	k.MadeFor = podCIDRs
	k.target.Replace(map[string]install.File{k.Name: {Content: content}})

	k.PodCIDRsFor, k.Subnets = "", nil
	if first := KeysOf(content)[0]; k.IsBridgeOrPTP(first.Type) && first.hasSubnets(podCIDRs) {
		k.PodCIDRsFor, k.Subnets = k.Network, Subnets(content)
	}
}

// Attaches reports whether the present conflist, plugins and tunnel can attach pods of the Pod CIDRs, even if an update
// of them fails. A full disk during an update must not cost a node its pods.
func (s Settings) Attaches(podCIDRs []netip.Prefix) bool {
	c, err := Read(s.Path())
	if err != nil || c.hasMark || c.Name != s.Network || host.DeviceGone(s.Device) != "" {
		return false
	}
	if s.RefusesBridge && KeysOf(c.Text)[0].Bridge != "" {
		return false
	}

	for _, cidr := range podCIDRs {
		if !bytes.Contains(c.Text, []byte(`"`+cidr.String()+`"`)) {
			return false
		}
	}

	return s.HasPlugins(c.PluginTypes())
}

// HasPlugins reports whether the runtime finds these plugins, as far as the agent can see.
func (s Settings) HasPlugins(types []string) bool {
	missing := func(name string) bool {
		return !slices.Contains(s.embeddedIPAM, name) && !host.IsExecutable(filepath.Join(s.BinDir, name))
	}
	return s.BinDir == "" || !slices.ContainsFunc(types, missing)
}

// Findings returns the faults of conflist and plugins that the keeper does not repair.
func (k *Keeper) Findings(ctx context.Context, engine reconcile.Status) reconcile.Findings {
	present, _ := Read(k.Path()) // absent, or about to be replaced
	if k.inspected == nil {
		k.inspected = k.inspect(present)
	}

	k.missing = slices.Concat(k.inspected.own, k.loopbackFindings(engine))
	k.unwritable = k.unwritableDirs(k.inspected.written)
	found := slices.Concat(
		k.fullRanges(ctx, present), k.unwritable, k.inspected.others, k.missing, k.lowered, k.ignoredLimits(),
	)

	before := k.portsIgnored
	k.portsIgnored = k.IgnoredPorts()
	if !errors.Is(k.portsIgnored, ErrPluginsUnseen) {
		return append(found, PortFindings(k.portsIgnored)...)
	}
	if !errors.Is(before, ErrPluginsUnseen) {
		k.log.Info("the conflist lacks a plugin", "effect", k.portsIgnored)
	}
	return found
}

// An inspection has what follows from the conflist and the runtime's directories.
type inspection struct {
	own, others reconcile.Findings // about our own plugins, and about all else
	written     []writtenDir
}

func (k *Keeper) inspect(present File) *inspection {
	own := k.Wanted()
	if own == nil {
		own = k.withoutAppended(present.Text)
	}

	foreign, invalid := k.foreignPlugins(own)
	return &inspection{
		own:     k.missingPlugins(own),
		others:  slices.Concat(k.Precedence(), k.foreignFindings(foreign), invalid, k.portsNote(own, foreign)),
		written: k.writtenDirs(own),
	}
}

// Blockers returns those of the last findings that a new agent or template may have caused or that need a repair of the
// host before any pod starts, and RenderErrors.
func (k *Keeper) Blockers() reconcile.Findings {
	return slices.Concat(k.missing, k.unwritable, k.RenderErrors)
}

// HostPorts describes whether hostPort works, because runtimes do not report that.
func (k *Keeper) HostPorts() string {
	if k.portsIgnored != nil {
		return k.portsIgnored.Error()
	}
	return "as in the conflist"
}

// Usage returns how full the IP range sets were at the last call of [Keeper.Findings].
func (k *Keeper) Usage() []ipam.SetUsage { return *cmp.Or(k.usage.Load(), new([]ipam.SetUsage)) }

// Filled returns a channel that signals when [Keeper.Findings] has found a full range.
func (k *Keeper) Filled() <-chan struct{} { return k.filled }

// leasesTimeout limits how long a round waits for the lease lock, which a hung plugin may hold.
const leasesTimeout = 250 * time.Millisecond

// fullRanges returns a warning if new pods cannot get an address. The node stays ready: its pods
// work, and Kubernetes would evict them. While the leases are locked, it returns the last result.
func (k *Keeper) fullRanges(ctx context.Context, present File) reconcile.Findings {
	if present.List == nil || present.Name != k.Network {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, leasesTimeout)
	defer cancel()

	if usage, err := plugin.Usage(ctx, present.Text); err == nil {
		k.usage.Store(&usage)
		if !slices.ContainsFunc(usage, func(set ipam.SetUsage) bool { return set.Used+set.Resting >= set.Size }) {
			k.full = nil
			return nil
		}
	}

	var full *ipam.ExhaustedError
	switch err := plugin.CheckFree(ctx, present.Text); {
	case errors.As(err, &full):
		k.full = reconcile.Findings{{
			Code: codes.IPRangeFull, Subject: fmt.Sprint(full.Ranges),
			Message: fmt.Sprintf("%s: all pod IPs are in use, so new pods cannot start", full.Ranges),
			Fix:     "delete pods, look for stale leases in " + k.DataDir + ", or give the node a larger Pod CIDR",
		}}
		wait.Notify(k.filled)
	case !errors.Is(err, context.DeadlineExceeded):
		k.full = nil // STATUS reports other errors
	}
	return k.full
}

// Differences returns a line for each key that differs between the present conflist and a desired one.
func (s Settings) Differences(desired []byte) (lines []string) {
	present, err := Read(s.Path())
	if err != nil {
		return text.Causes(err)
	}

	before, after := leaves{}, leaves{}
	before.add("", present.Text)
	after.add("", s.withAppended(desired).Content)
	both := maps.Clone(before)
	maps.Copy(both, after)

	for _, path := range slices.Sorted(maps.Keys(both)) {
		if before[path] != after[path] {
			lines = append(lines, fmt.Sprintf("%s: %s => %s",
				path, cmp.Or(before[path], "absent"), cmp.Or(after[path], "absent")))
		}
	}
	if len(lines) == 0 {
		return []string{"no values change"}
	}
	return lines
}

// leaves has the innermost values of a JSON document by their paths, such as .plugins[0].mtu.
type leaves map[string]string

func (l leaves) add(path string, value []byte) {
	var object map[string]json.RawMessage
	var array []json.RawMessage
	switch {
	case json.Unmarshal(value, &object) == nil && len(object) > 0:
		for key, inner := range object {
			l.add(path+"."+key, inner)
		}
	case json.Unmarshal(value, &array) == nil && len(array) > 0:
		for i, inner := range array {
			l.add(fmt.Sprintf("%s[%d]", path, i), inner)
		}
	default:
		l[path] = string(value)
	}
}
