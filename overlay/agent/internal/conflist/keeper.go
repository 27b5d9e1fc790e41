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
	"strings"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// A Keeper keeps conflist and executables as targets of an engine. Only [Keeper.Usage] is safe for concurrent use.
type Keeper struct {
	Settings
	MadeFor []netip.Prefix // Pod CIDRs of the present conflist; nil: unknown
	Flaw    string         // why a new conflist cannot be made, while the present one still works

	log         *slog.Logger
	target      *install.Files
	executables *install.Executables // nil: other means install the plugins
	loopback    *install.Executables // nil: the agent does not bring it
	needed      []reconcile.Target
	versions    *install.Versions

	kept    []byte   // the present conflist; nil: not needed yet, or absent
	discord string   // logged reason why the conflist lacks versions
	ignored error    // why hostPort is ignored
	full    []string // last warnings of ranges without a free address
	missing []string // last warnings of missing plugins

	usage atomic.Pointer[[]ipam.SetUsage]
}

// NewKeeper returns a keeper whose conflist waits for the given targets, and for the executables. It does not wait for
// loopback, because other runtimes than containerd work without it.
func NewKeeper(ctx context.Context, s Settings, log *slog.Logger, after []reconcile.Target) (_ *Keeper, err error) {
	s.addNeedsReady = true
	k := &Keeper{Settings: s, log: log, needed: slices.Clone(after), versions: s.newVersions()}
	if len(s.brought) > 0 {
		if k.executables, err = s.newExecutables(); err != nil {
			return nil, err
		}
		k.needed = append(k.needed, k.executables)
	}
	if source := s.loopbackSource(ctx); source != "" {
		if k.loopback, err = s.newLoopback(source); err != nil {
			return nil, err
		}
	}
	k.target, err = install.NewFiles("conflist", s.Dir, install.Options{
		Names: []string{s.Name, s.Name + asideSuffix}, MakeDir: true, Phase: conflistPhase, After: k.needed,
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
	return append(targets, k.target)
}

// Needed returns the targets that every pod needs: the conflist, and all that it waits for.
func (k *Keeper) Needed() []reconcile.Target { return append(slices.Clone(k.needed), k.target) }

// Files returns the files that affect the targets, each with a function to call after a change.
func (k *Keeper) Files(trigger func(...reconcile.Target)) map[string]func() {
	files := map[string]func(){}
	for _, path := range append(k.otherPlugins(), k.Path(), k.asidePath()) {
		files[path] = func() { trigger(k.target) }
	}
	for _, name := range k.brought {
		files[filepath.Join(k.BinDir, name)] = func() { trigger(k.executables) }
	}
	if k.loopback != nil {
		files[filepath.Join(k.BinDir, LoopbackType)] = func() { trigger(k.loopback) }
	}
	return files
}

// Make returns the conflist of the node. If it cannot make one, it returns the present conflist and sets Flaw.
func (k *Keeper) Make(ctx context.Context, podCIDRs []netip.Prefix, mtu int, serve Services) ([]byte, error) {
	content, err := k.Render(podCIDRs, mtu)
	if err == nil {
		content, err = k.withServices(content, serve)
	}
	if err == nil {
		content, err = k.withRulesDir(content)
	}
	if err == nil {
		content, err = k.withAddNeedsReady(content)
	}
	if err != nil {
		return k.present(podCIDRs, err)
	}
	content, err = k.agree(ctx, k.versions, content)
	if errors.Is(err, context.Canceled) {
		return nil, err
	}
	discord := strings.Join(text.Causes(err), "\n")
	if discord != k.discord && discord != "" {
		k.log.Warn("the conflist lists the versions of CNI that all plugins speak; "+
			"below 1.1.0 runtimes do not ask for the status of the network", "reason", discord)
	}
	k.discord, k.Flaw = discord, ""
	return content, nil
}

// present returns the present conflist if a new one cannot be made; err is the reason. An update
// with a bad template must not harm the pods of a node, not even new pods. present fails if the
// conflist is not ours, or is for other Pod CIDRs.
func (k *Keeper) present(podCIDRs []netip.Prefix, err error) ([]byte, error) {
	if k.kept == nil {
		k.kept = k.Own()
	}
	switch {
	case k.kept == nil:
		return nil, err
	case k.MadeFor != nil && !slices.Equal(k.MadeFor, podCIDRs):
		return nil, fmt.Errorf("%w; the conflist that is there is for the Pod CIDRs %v", err, k.MadeFor)
	}
	if k.Flaw != err.Error() {
		k.Flaw = err.Error()
		k.log.Error("cannot make a new conflist, so the existing file stays", "error", err)
	}
	return k.kept, nil
}

// Set makes a conflist the desired one.
func (k *Keeper) Set(content []byte, podCIDRs []netip.Prefix) {
	k.MadeFor = podCIDRs
	k.target.Replace(map[string]install.File{k.Name: {Content: content}})
}

// Attaches reports whether the present conflist, plugins and tunnel can attach pods of the Pod CIDRs, even if an update
// of them fails. A full disk during an update must not cost a node its pods.
func (s Settings) Attaches(podCIDRs []netip.Prefix) bool {
	c, err := Read(s.Path())
	if err != nil || c.Name != s.Network || host.DeviceGone(s.Device) != "" {
		return false
	}
	for _, cidr := range podCIDRs {
		if !bytes.Contains(c.Text, []byte(`"`+cidr.String()+`"`)) {
			return false
		}
	}
	missing := func(name string) bool { return !host.IsExecutable(filepath.Join(s.BinDir, name)) }
	return s.BinDir == "" || !slices.ContainsFunc(c.PluginTypes(), missing)
}

// Warnings returns the faults of conflist and plugins that the keeper does not repair.
func (k *Keeper) Warnings(ctx context.Context, engine reconcile.Status) []string {
	k.missing = append(k.MissingPlugins(), k.loopbackWarnings(engine)...)
	found := slices.Concat(k.fullRanges(ctx), k.Precedence(), k.missing)
	found = append(found, text.Causes(k.ignoredLimits())...)
	before := k.ignored
	if k.ignored = k.IgnoredPorts(); !errors.Is(k.ignored, ErrPluginsUnseen) {
		return append(found, text.Causes(k.ignored)...)
	}
	if !errors.Is(before, ErrPluginsUnseen) {
		k.log.Info("the conflist lacks a plugin", "effect", k.ignored)
	}
	return found
}

// Blockers returns those of the last warnings that keep new pods from starting, and Flaw.
func (k *Keeper) Blockers() []string {
	found := slices.Concat(k.full, k.missing)
	if k.Flaw != "" {
		found = append(found, k.Flaw)
	}
	return found
}

// HostPorts describes whether hostPort works, because runtimes do not report that.
func (k *Keeper) HostPorts() string {
	if k.ignored != nil {
		return k.ignored.Error()
	}
	return "as in the conflist"
}

// Usage returns the use of the range sets at the last call of [Keeper.Warnings].
func (k *Keeper) Usage() []ipam.SetUsage { return *cmp.Or(k.usage.Load(), new([]ipam.SetUsage)) }

// leasesTimeout limits the wait of a round for the lock of the leases, which a plugin that hangs may hold.
const leasesTimeout = 250 * time.Millisecond

// fullRanges returns a warning if new pods cannot get an address. The node stays ready: its pods
// work, and Kubernetes would evict them. While the leases are locked, it returns the last result.
func (k *Keeper) fullRanges(ctx context.Context) []string {
	conflist := k.Own()
	if conflist == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, leasesTimeout)
	defer cancel()
	if usage, err := plugin.Usage(ctx, conflist); err == nil {
		k.usage.Store(&usage)
	}
	var full *ipam.ExhaustedError
	switch err := plugin.CheckFree(ctx, conflist); {
	case errors.As(err, &full):
		k.full = []string{fmt.Sprintf("%s: all addresses of pods are taken, so that new pods wait for one; "+
			"delete pods, look for stale leases in %s, or give the node a larger Pod CIDR",
			full.Ranges, k.DataDir)}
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
	after.add("", desired)
	both := maps.Clone(before)
	maps.Copy(both, after)
	for _, path := range slices.Sorted(maps.Keys(both)) {
		if before[path] != after[path] {
			lines = append(lines, fmt.Sprintf("%s: %s => %s",
				path, cmp.Or(before[path], "absent"), cmp.Or(after[path], "absent")))
		}
	}
	if len(lines) == 0 {
		return []string{"all keys keep their values"}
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
