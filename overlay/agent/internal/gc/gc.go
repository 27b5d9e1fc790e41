// Package gc deletes the attachments that a runtime has forgotten, and runs CHECK for runtimes that never do.
//
// The CNI specification forbids a GC during an ADD, and only the runtime can keep the two apart: a GC would free the
// IP of a pod that starts after the listing. So the agent sends a DEL for each stale attachment, and a GC only if the
// operator promises that no pods are starting. While a range is full, a [Reclaimer] frees leases without either.
package gc

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/ipam/orphan"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

// Settings describe the networks and the runtime.
type Settings struct {
	Network, ConfDir, BinDir, DataDir string

	// Sandboxes returns the pods of the runtime, with true for the running ones; nil: the result cache is the list.
	Sandboxes func(context.Context) (map[string]bool, error)

	// Owns reports whether a plugin is the program's. Only a secondary agent sets it. Its tenants choose the names of
	// their networks, so it goes only by the cached results of these plugins, and never by a name's leases or links.
	Owns func(plugin string) bool

	Every, CheckEvery, Grace time.Duration
	Caches, Networks         string // comma-separated

	DryRun, Check, Exclusive bool // flags of the gc command

	byLinks bool // without a list from the runtime, the interfaces show which pods still run
}

// Flags defines the flags of a running agent.
func (s *Settings) Flags(f *flag.FlagSet) {
	f.Var((*cli.Interval)(&s.Every), "gc-interval", "`duration` between runs of gc (default: never)")
	f.Var((*cli.Interval)(&s.CheckEvery), "check-interval",
		"`duration` between CHECKs of all running pods; failures become warnings (default: never)")
	s.Grace = 10 * time.Minute
	f.Var((*cli.Interval)(&s.Grace), "gc-grace",
		"keep new attachments for this `duration`, because runtimes list a pod only once it has started")
	f.StringVar(&s.Networks, "gc-networks", "", "comma-separated network `names` for GC and CHECK (default: -network)")
	s.Caches = "/var/lib/cni,/var/lib/cni/multus"
	f.Var((*cli.Paths)(&s.Caches), "result-cache", "comma-separated `directories` where the runtime caches ADD results")
}

// Validate returns an error for the first invalid flag.
func (s Settings) Validate() error {
	if s.Grace < 0 {
		return cli.Invalid("-gc-grace", s.Grace.String(), "is negative", "use one such as 10m")
	}
	for _, dir := range text.List(s.Caches) {
		if err := cli.Absolute("-result-cache", dir); err != nil {
			return err
		}
	}
	return cmp.Or(cli.Period("-gc-interval", s.Every), cli.Period("-check-interval", s.CheckEvery))
}

// Print runs the gc command, and prints a line for each outcome.
func (s Settings) Print(ctx context.Context, to io.Writer) error {
	// The agent's pod mounts the result cache only for a periodic GC. A GC for the plugins needs the runtime's word.
	collector := s
	collector.byLinks = s.DryRun || !s.Exclusive

	all := s.sweep(ctx, func(ctx context.Context, list *chain.List, note func(result, text string)) error {
		for _, kind := range s.unreadIPAM(list) {
			note(resultSkipped, "the leases of "+kind+", because it is not known to keep any in host-local's format")
		}
		return collector.collect(ctx, list, note)
	})
	if s.Check {
		all = append(all, s.sweep(ctx, s.checkPods)...)
	}

	var failures []error
	var found error
	for _, r := range all {
		switch r.result {
		case resultFailed:
			failures = append(failures, errors.New(r.String()))
			continue
		case resultStale, resultKept, resultBroken:
			found = cli.Findings("some attachments need attention")
		}
		fmt.Fprintln(to, r)
	}

	if len(all) == 0 {
		fmt.Fprintln(to, "nothing to do")
	}
	return cmp.Or(errors.Join(failures...), found)
}

// The results of GC and CHECK.
const (
	resultDeleted = "deleted"
	resultStale   = "stale" // in a dry run
	resultKept    = "kept"
	resultSkipped = "skipped"
	resultPassed  = "passed"
	resultBroken  = "broken"
	resultFailed  = "failed"
)

// An outcome is the result for one attachment, or for a whole network.
type outcome struct{ network, result, text string }

func (r outcome) String() string {
	return text.OneLine(fmt.Sprintf("network %s: %s: %s", r.network, r.result, r.text))
}

// A visit is the work on one network.
type visit func(ctx context.Context, list *chain.List, note func(result, text string)) error

// sweep visits all networks, also after an error.
func (s Settings) sweep(ctx context.Context, do visit) (all []outcome) {
	networks, err := s.networks()
	if err != nil {
		return []outcome{{s.Network, resultFailed, err.Error()}}
	}

	for _, network := range networks {
		note := func(result, text string) { all = append(all, outcome{network, result, text}) }
		list, err := s.loadNetwork(network)
		if err == nil {
			err = do(ctx, list, note)
		}
		if err != nil {
			note(resultFailed, err.Error())
		}
	}
	return all
}

// networks returns the names of the networks to visit.
func (s Settings) networks() (names []string, _ error) {
	if s.Owns == nil {
		return text.List(cmp.Or(s.Networks, s.Network)), nil
	}
	if s.lacksCache() {
		return nil, s.missingCache()
	}

	entries, err := s.cached()
	for _, c := range entries {
		names = append(names, c.Network)
	}
	slices.Sort(names)
	return slices.Compact(names), err
}

// cached returns the cached results, for a secondary agent only those of its own plugins.
func (s Settings) cached() ([]chain.Cached, error) {
	entries, err := s.runner().Cached(nil)
	isForeign := func(c chain.Cached) bool {
		list, err := chain.Parse(c.Config)
		return err != nil || !s.Owns(keysOf(list)[0].Type)
	}
	if s.Owns != nil {
		entries = slices.DeleteFunc(entries, isForeign)
	}
	return entries, err
}

// loadNetwork returns a network's conflist. It falls back on the result cache, because Multus networks have no files.
func (s Settings) loadNetwork(name string) (list *chain.List, err error) {
	err = chain.ErrNetworkNotFound
	if s.Owns == nil {
		list, err = chain.LoadNetwork(s.ConfDir, name)
	}
	if errors.Is(err, chain.ErrNetworkNotFound) {
		entries, _ := s.cached() // the first error is the better one
		hasConfig := func(c chain.Cached) bool { return c.Network == name && len(c.Config) > 0 }
		if i := slices.IndexFunc(entries, hasConfig); i >= 0 {
			return chain.Parse(entries[i].Config)
		}
	}
	return list, err
}

// runner returns a chain.Runner that shares the container runtime's result cache.
func (s Settings) runner() chain.Runner {
	r := chain.Runner{
		Path: []string{cmp.Or(s.BinDir, host.DefaultBinDir)}, LibcniDirs: text.List(s.Caches),
		BestEffortDel: true, CacheDir: Dir(s.DataDir),
	}
	if dirs := s.cachesWith(chainResults); len(dirs) > 0 {
		r.CacheDir = dirs[0]
	}
	return r
}

// Dir returns the directory for locks and versions, which have no place in libcni's cache.
func Dir(dataDir string) string { return filepath.Join(dataDir, ".cnikit-gc") }

// The subdirectories with the results in a cache.
const (
	libcniResults = "results"
	chainResults  = "attachments"
)

// ResultDirs returns the directories in which libcni may keep its results.
func (s Settings) ResultDirs() (dirs []string) {
	for _, cache := range text.List(s.Caches) {
		dirs = append(dirs, filepath.Join(cache, libcniResults))
	}
	return dirs
}

// cachesWith returns the result caches that have a subdirectory.
func (s Settings) cachesWith(name string) []string {
	return slices.DeleteFunc(text.List(s.Caches), func(dir string) bool {
		_, err := os.Stat(filepath.Join(dir, name))
		return err != nil
	})
}

// pluginFailure returns the reason of an outcome, with the fix if a plugin is missing.
func pluginFailure(err error) string {
	if errors.Is(err, cni.ErrPluginNotFound) {
		return fmt.Sprintf(": %v; set -bin-dir to the plugin directory", err)
	}
	return ": " + err.Error()
}

// collect sends a DEL for each stale attachment of a network, and then a GC if Exclusive is set.
func (s Settings) collect(ctx context.Context, list *chain.List, note func(result, text string)) error {
	if list.DisableGC {
		note(resultSkipped, "its conflist sets disableGC")
		return nil
	}

	all, err := s.findAttachments(ctx, list)
	if err != nil {
		return err
	}
	if err := s.evaluate(ctx, list, all); err != nil {
		return err
	}

	doubt := incompleteReason(list, all)
	var valid []cni.Attachment
	for _, a := range all {
		if err := ctx.Err(); err != nil {
			return err
		}

		result, reason := "", ""
		if !a.listed {
			result, reason = s.collectOne(ctx, list, a, doubt)
			note(result, a.String()+reason)
		}
		if result != resultDeleted {
			valid = append(valid, a.Attachment)
		}
	}

	if !s.Exclusive || s.DryRun {
		return nil
	}
	if slices.ContainsFunc(all, func(a *attachment) bool { return a.running && a.cached == nil }) {
		doubt = "some running pods are missing from the result cache"
	}
	if doubt != "" {
		return fmt.Errorf("GC is not sent, because %s; check -result-cache and -cri-socket", doubt)
	}
	return s.runner().GC(ctx, list, valid)
}

// collectOne deletes an attachment that the runtime does not list, unless it may still be in use.
func (s Settings) collectOne(
	ctx context.Context, list *chain.List, a *attachment, doubt string,
) (result, reason string) {
	switch {
	case a.cached == nil && len(a.leases) == 0:
		return resultSkipped, ": it has no lease or cached result, so an ADD or DEL may be in progress"
	case a.verdict.State == orphan.Young:
		return resultSkipped, ": it is younger than -gc-grace"
	case a.verdict.State == orphan.InUse:
		return resultKept, ": the runtime does not list it, but " + a.verdict.Reason +
			"; if the pod is gone, delete its namespace with ip netns delete"
	case doubt != "":
		return resultKept, ": it may be in use, because " + doubt + "; check -result-cache and -cri-socket"
	case a.verdict.State != orphan.Orphan:
		return resultKept, ": it may be in use, because " + a.verdict.Reason +
			"; run gc on the node, or give the agent hostPID and CAP_SYS_ADMIN"
	case s.DryRun:
		return resultStale, ""
	}

	if err := s.runner().Del(ctx, list, chain.Attachment{ContainerID: a.ContainerID, IfName: a.IfName}); err != nil {
		return resultFailed, pluginFailure(err)
	}
	return resultDeleted, ""
}

// checkAgain is the pause before a failed CHECK is repeated: the runtime may be deleting the pod.
const checkAgain = time.Second

// checkPods runs CHECK for each running pod of a network. A pod counts as broken only if it fails twice.
func (s Settings) checkPods(ctx context.Context, list *chain.List, note func(result, text string)) error {
	if list.DisableCheck {
		note(resultSkipped, "its conflist sets disableCheck")
		return nil
	}

	suspects := map[cni.Attachment]bool{}
	for _, again := range []bool{false, true} {
		if again && (len(suspects) == 0 || !wait.Sleep(ctx, checkAgain)) {
			break
		}

		all, err := s.findAttachments(ctx, list)
		if err != nil {
			return err
		}
		for _, a := range all {
			if err := ctx.Err(); err != nil {
				return err
			}
			if !a.running || (again && !suspects[a.Attachment]) {
				continue
			}

			result, reason := s.checkOne(ctx, list, a)
			if result == resultBroken && !again {
				suspects[a.Attachment] = true
			} else {
				note(result, a.String()+reason)
			}
		}
	}
	return ctx.Err()
}

// checkOne runs CNI CHECK for an attachment. reason is empty if it passes, and otherwise starts with ": ", so that it
// can be appended to a message.
func (s Settings) checkOne(ctx context.Context, list *chain.List, a *attachment) (result, reason string) {
	if a.cached == nil || a.netns == "" {
		return resultSkipped, ": its cached result or its namespace is not known"
	}

	switch err := host.CheckNamespace(a.netns); {
	case errors.Is(err, fs.ErrPermission):
		return resultFailed, fmt.Sprintf(": %v; add that capability (with cnikit's chart: set gc=true)", err)
	case err != nil:
		return resultSkipped,
			": its namespace " + a.netns + " is gone or not mounted; GC with -cri-socket deletes pods that are gone"
	}

	pod := chain.Attachment{ContainerID: a.ContainerID, IfName: a.IfName, NetNS: a.netns}
	switch err := s.runner().Check(ctx, list, pod); {
	case err == nil:
		return resultPassed, ""
	case errors.Is(err, cni.ErrPluginNotFound):
		return resultFailed, pluginFailure(err)
	case errors.Is(err, errors.ErrUnsupported):
		return resultSkipped, ": " + err.Error()
	default:
		return resultBroken, fmt.Sprintf(": %v; recreate the pod", err)
	}
}
