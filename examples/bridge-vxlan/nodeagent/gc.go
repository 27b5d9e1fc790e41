package nodeagent

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/ipam/orphan"
	"github.com/cnikit/cnikit/overlay/metrics"
)

// The specification forbids a GC during an ADD, and only the runtime can keep the two apart: a GC
// would free the address of a pod that starts after the listing. So the agent sends a DEL for each
// stale attachment, and a GC only if the operator states that no pod starts.

// gcOptions are the flags for the commands that some runtimes never send.
type gcOptions struct {
	every, checkEvery, grace    time.Duration
	criSocket, caches, networks string

	dryRun, check, exclusive bool // of the command gc
}

func (o *options) gcFlags(f *flag.FlagSet) {
	g := &o.gc
	f.Var((*interval)(&g.every), "gc-interval", "`duration` between two searches for attachments that the runtime has forgotten, see the command gc; 0: never")
	f.Var((*interval)(&g.checkEvery), "check-interval", "`duration` between two CHECKs of all running pods, whose failures are warnings; 0: never")
	g.grace = 10 * time.Minute
	f.Var((*interval)(&g.grace), "gc-grace", "`duration` for which a new attachment is kept, because runtimes list a pod only when it has started")
	f.StringVar(&g.networks, "gc-networks", "", "`names` of the networks for GC and CHECK, with commas (default: the -network)")
	f.StringVar(&g.caches, "result-cache", "/var/lib/cni,/var/lib/cni/multus", "`directories`, with commas, in which the runtime caches the results of ADD, with libcni or package cni/chain")
	f.StringVar(&g.criSocket, "cri-socket", "", "`path` of the runtime's socket, such as /run/containerd/containerd.sock, for the list of pods (default: the -result-cache is the list)")
}

func (o options) validateGC() error {
	g := o.gc
	if g.grace < 0 {
		return &cni.FieldError{Key: "-gc-grace", Value: g.grace.String(), Reason: "is negative", Fix: "use one such as 10m"}
	}
	err := cmp.Or(validatePeriod("-gc-interval", g.every), validatePeriod("-check-interval", g.checkEvery))
	if g.criSocket != "" {
		err = cmp.Or(err, absolute("-cri-socket", g.criSocket))
	}
	for _, dir := range commaList(g.caches) {
		err = cmp.Or(err, absolute("-result-cache", dir))
	}
	return err
}

func commaList(text string) []string {
	return strings.FieldsFunc(text, func(r rune) bool { return r == ',' || r == ' ' })
}

func gcCommand() command {
	return command{
		name:  "gc",
		usage: "[flags]",
		about: "delete the attachments that the runtime has forgotten, and free their addresses",
		text: `
Compares leases, interfaces and cached results with the pods of the runtime, and runs DEL
for each attachment that the runtime does not list. It keeps an attachment that is younger
than -gc-grace or whose network namespace still exists, and skips networks with disableGC.
It does not delete anything if the list cannot be read whole. Without -cri-socket the cached
results are the list, so a pod that has ended without a DEL still counts.` + inheritedFlags,
		inherits: true,
		flags: func(o *options, f *flag.FlagSet, env environment) {
			runCommand().flags(o, f, env)
			f.BoolVar(&o.gc.dryRun, "dry-run", false, "only print the stale attachments")
			f.BoolVar(&o.gc.check, "check", false, "also run CHECK for each running pod")
			f.BoolVar(&o.gc.exclusive, "exclusive", false, "also send GC to the plugins, for state that only they can find; a pod that starts meanwhile loses its network, so stop the kubelet first")
		},
		checks: []func(options) error{options.validateConflist, options.validateCache, options.validateExecutables, options.validateGC},
		run: func(ctx context.Context, o options, env environment) error {
			if err := checkPrivileges(); err != nil {
				return err
			}
			return o.printSweep(ctx, env)
		},
	}
}

func (o options) printSweep(ctx context.Context, env environment) error {
	all := o.sweep(ctx, o.collect)
	if o.gc.check {
		all = append(all, o.sweep(ctx, o.checkPods)...)
	}
	var failure, found error
	for _, r := range all {
		switch r.result {
		case resultFailed:
			failure = errors.Join(failure, errors.New(r.String()))
			continue
		case resultStale, resultKept, resultBroken:
			found = findings("some attachments need attention")
		}
		fmt.Fprintln(env.stdout, r)
	}
	if len(all) == 0 {
		fmt.Fprintln(env.stdout, "nothing to do")
	}
	return cmp.Or(failure, found)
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
	return oneLine(fmt.Sprintf("network %s: %s: %s", r.network, r.result, r.text))
}

// A visit is the work on one network.
type visit func(ctx context.Context, list *chain.List, note func(result, text string)) error

// sweep visits all networks, also after an error.
func (o options) sweep(ctx context.Context, do visit) (all []outcome) {
	for _, network := range commaList(cmp.Or(o.gc.networks, o.network)) {
		note := func(result, text string) { all = append(all, outcome{network, result, text}) }
		list, err := o.loadNetwork(network)
		if err == nil {
			err = do(ctx, list, note)
		}
		if err != nil {
			note(resultFailed, err.Error())
		}
	}
	return all
}

// loadNetwork falls back on the result cache, because the networks of Multus do not have files.
func (o options) loadNetwork(name string) (*chain.List, error) {
	list, err := chain.LoadNetwork(o.confDir, name)
	if errors.Is(err, chain.ErrNetworkNotFound) {
		entries, _ := o.runner().Cached(nil) // the first error is the better one
		if i := slices.IndexFunc(entries, func(c chain.Cached) bool { return c.Network == name && len(c.Config) > 0 }); i >= 0 {
			return chain.Parse(entries[i].Config)
		}
	}
	return list, err
}

// runner returns a runtime on the cache of the real one.
func (o options) runner() chain.Runner {
	r := chain.Runner{Path: []string{cmp.Or(o.binDir, defaultBinDir)}, LibcniDirs: commaList(o.gc.caches), BestEffortDel: true, CacheDir: o.gcDir()}
	if dirs := o.cachesWith(chainResults); len(dirs) > 0 {
		r.CacheDir = dirs[0]
	}
	return r
}

// gcDir has only locks and versions, for which a cache of libcni lacks a place.
func (o options) gcDir() string { return filepath.Join(o.dataDir, ".cnikit-gc") }

// The subdirectories with the results in a cache.
const (
	libcniResults = "results"
	chainResults  = "attachments"
)

// cachesWith returns the result caches that have a subdirectory.
func (o options) cachesWith(name string) []string {
	return slices.DeleteFunc(commaList(o.gc.caches), func(dir string) bool {
		_, err := os.Stat(filepath.Join(dir, name))
		return err != nil
	})
}

// pluginFailure returns the reason of an outcome, with the way out if a plugin is missing.
func pluginFailure(err error) string {
	if errors.Is(err, cni.ErrPluginNotFound) {
		return fmt.Sprintf(": %v; name the directory of the plugins with -bin-dir", err)
	}
	return ": " + err.Error()
}

func (o options) collect(ctx context.Context, list *chain.List, note func(result, text string)) error {
	if list.DisableGC {
		note(resultSkipped, "it has disableGC")
		return nil
	}
	all, err := o.findTraces(ctx, list)
	if err != nil {
		return err
	}
	if err := o.judge(ctx, list, all); err != nil {
		return err
	}
	doubt := blindSpot(list, all)
	var valid []cni.Attachment
	for _, t := range all {
		result, reason := "", ""
		if !t.listed {
			result, reason = o.collectOne(ctx, list, t, doubt)
			note(result, t.String()+reason)
		}
		if result != resultDeleted {
			valid = append(valid, t.Attachment)
		}
	}
	if !o.gc.exclusive || o.gc.dryRun {
		return nil
	}
	if slices.ContainsFunc(all, func(t *trace) bool { return t.running && t.cached == nil }) {
		doubt = "the result cache lacks running pods"
	}
	if doubt != "" {
		return fmt.Errorf("GC is not sent, because %s; check -result-cache and -cri-socket", doubt)
	}
	return o.runner().GC(ctx, list, valid)
}

// collectOne deletes an attachment that the runtime does not list, unless there is a doubt.
func (o options) collectOne(ctx context.Context, list *chain.List, t *trace, doubt string) (result, reason string) {
	switch {
	case t.cached == nil && len(t.leases) == 0:
		return resultSkipped, ": it has only an interface, as during an ADD or a DEL"
	case t.verdict.State == orphan.Young:
		return resultSkipped, ": it is younger than -gc-grace"
	case t.verdict.State == orphan.InUse:
		return resultKept, ": the runtime does not list it, but " + t.verdict.Reason + "; if the pod is gone, delete its namespace with ip netns delete"
	case doubt != "":
		return resultKept, ": it may be in use, because " + doubt + "; check -result-cache and -cri-socket"
	case t.verdict.State != orphan.Orphan:
		return resultKept, ": it may be in use, because " + t.verdict.Reason + "; run gc on the node, or give the agent the processes of the host (hostPID)"
	case o.gc.dryRun:
		return resultStale, ""
	}
	if err := o.runner().Del(ctx, list, chain.Attachment{ContainerID: t.ContainerID, IfName: t.IfName}); err != nil {
		return resultFailed, pluginFailure(err)
	}
	return resultDeleted, ""
}

// checkAgain is the pause before a failed CHECK is repeated: the runtime may be deleting the pod.
const checkAgain = time.Second

func (o options) checkPods(ctx context.Context, list *chain.List, note func(result, text string)) error {
	if list.DisableCheck {
		note(resultSkipped, "it has disableCheck")
		return nil
	}
	suspects := map[cni.Attachment]bool{}
	for _, again := range []bool{false, true} {
		if again && (len(suspects) == 0 || !pause(ctx, checkAgain)) {
			break
		}
		all, err := o.findTraces(ctx, list)
		if err != nil {
			return err
		}
		for _, t := range all {
			if !t.running || again && !suspects[t.Attachment] {
				continue
			}
			result, reason := o.checkOne(ctx, list, t)
			if result == resultBroken && !again {
				suspects[t.Attachment] = true
			} else {
				note(result, t.String()+reason)
			}
		}
	}
	return ctx.Err()
}

func (o options) checkOne(ctx context.Context, list *chain.List, t *trace) (result, reason string) {
	if t.cached == nil || t.netns == "" {
		return resultSkipped, ": its cached result or its namespace is not known"
	}
	if !isNamespace(t.netns) {
		return resultSkipped, ": its namespace " + t.netns + " is gone or not mounted; GC with -cri-socket deletes pods that are gone"
	}
	switch err := o.runner().Check(ctx, list, chain.Attachment{ContainerID: t.ContainerID, IfName: t.IfName, NetNS: t.netns}); {
	case err == nil:
		return resultPassed, ""
	case errors.Is(err, cni.ErrPluginNotFound):
		return resultFailed, pluginFailure(err)
	case errors.Is(err, errors.ErrUnsupported):
		return resultSkipped, ": " + err.Error()
	default:
		return resultBroken, fmt.Sprintf(": %v; create the pod again", err)
	}
}

func gcFeature() feature {
	return feature{
		complete: func(o *options) error {
			o.gc.criSocket = strings.TrimPrefix(o.gc.criSocket, "unix://")
			return nil
		},
		start: func(a *agent) (hooks, error) {
			s := &sweeper{agent: a, name: "gc", every: a.opts.gc.every, do: a.opts.collect}
			return s.hooks("Attachments that the runtime did not list", resultDeleted, resultKept, resultSkipped, resultFailed), nil
		},
		uninstall: func(_ context.Context, o options) error { return os.RemoveAll(o.gcDir()) },
	}
}

func checkFeature() feature {
	return feature{start: func(a *agent) (hooks, error) {
		s := &sweeper{agent: a, name: "check", every: a.opts.gc.checkEvery, do: a.opts.checkPods}
		return s.hooks("CHECKs of running pods", resultPassed, resultBroken, resultSkipped, resultFailed), nil
	}}
}

// A sweeper repeats a visit while the agent runs.
type sweeper struct {
	agent  *agent
	name   string
	every  time.Duration
	do     visit
	faults error // of the last sweep; guarded by agent.updating

	mu     sync.Mutex
	counts map[string]int // by result
}

func (s *sweeper) hooks(counted string, results ...string) hooks {
	if s.every == 0 {
		return hooks{}
	}
	s.counts = map[string]int{}
	counter := metrics.Func("cnikit_"+s.name+"_results_total", counted+", by result: "+strings.Join(results, ", ")+".", locked(&s.mu, func(add metrics.Add) {
		for _, result := range results {
			add(float64(s.counts[result]), result)
		}
	}), "result")
	return hooks{name: s.name, run: s.run, warnings: func() []string { return causes(s.faults) }, collectors: []metrics.Collector{counter}}
}

func (s *sweeper) run(ctx context.Context) error {
	for pause(ctx, s.every) {
		if !s.agent.lastReport().Ready { // conflist or plugins may be missing
			continue
		}
		if all := s.agent.opts.sweep(ctx, s.do); ctx.Err() == nil {
			s.agent.warnOf(&s.faults)(s.record(all))
		}
	}
	return nil
}

// record counts the outcomes, and returns the outcomes that need attention.
func (s *sweeper) record(all []outcome) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	var faults []error
	for _, r := range all {
		switch s.counts[r.result]++; r.result {
		case resultDeleted:
			s.agent.log.Info("stale attachment deleted", "network", r.network, "attachment", r.text)
		case resultKept, resultBroken, resultFailed:
			faults = append(faults, fmt.Errorf("%s of %v", strings.ToUpper(s.name), r))
		}
	}
	return errors.Join(faults...)
}
