package extensions

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	nodehost "github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/reconcile"
)

// recordingSource keeps the last list of a source, and turns its errors into findings.
type recordingSource struct {
	extension.Source
	host *Host
}

// Run implements [extension.Source].
func (s recordingSource) Run(ctx context.Context, deliver func([]extension.Extension)) error {
	var delivered atomic.Bool // the first list of a run ends the warning about the last run's failure
	err := s.Source.Run(ctx, func(list []extension.Extension) {
		list = slices.Clone(list) // the source may reuse it
		before := s.host.registered.Swap(&list)
		deliver(list)

		// A source that polls repeats its list several times a second.
		if !delivered.Swap(true) || !reflect.DeepEqual(*before, list) {
			wait.Notify(s.host.changed)
		}
	})
	if err == nil || errors.As(err, new(reconcile.Finding)) {
		return err
	}
	return s.host.finding(codes.ExtensionSourceFailed, s.host.opts.Source, err)
}

// neverRequired reports whether the agent has no programs for pods, and the flags exclude the policy Always.
func (x *Host) neverRequired() bool {
	optionalByFlag := x.opts.Source == sourceDirectory && x.opts.Each.Policy != extension.Always
	return !x.hasProgram(extension.Pod) && (x.opts.Source == "" || optionalByFlag)
}

// required reports whether a pod needs its entrypoints: they are the agent's own programs, or an extension has the
// policy Always, or may have it.
func (x *Host) required() bool {
	if x.neverRequired() {
		return false
	}
	list := x.registered.Load()
	return x.hasProgram(extension.Pod) || list == nil || slices.ContainsFunc(*list, func(e extension.Extension) bool {
		return !slices.Contains([]extension.Policy{"", extension.Eventually, extension.BestEffort}, e.Policy)
	})
}

// retry calls run again after each error, and meanwhile shows the error as a warning under the name part.
func (x *Host) retry(ctx context.Context, part string, run func(context.Context) error) {
	status.Retry(ctx, part, status.QuickRetry, func(err error) { x.node.Warn(part, err) }, run)
}

const extensionsPart = "-extensions" // its name in warnings

// run runs the host, and once that works, the parts that give it attachments.
func (x *Host) run(ctx context.Context) error {
	host, err := extension.NewHost(extension.Options{
		Root: x.opts.BPFDir, Sources: []extension.Source{x.list}, Limits: extension.Limits{MapBytes: x.opts.MapMiB << 20},
		Log:     slog.New(advisedLog{x.config.Log.Handler(), x.adviser}),
		OnEvent: func(extension.Event) { wait.Notify(x.changed) },
	})
	if err != nil {
		return err
	}

	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() { followChanges(ctx, x.changed, x.node.Refresh) })

	failing, recovered := context.WithCancel(ctx)
	defer recovered()
	tried := sync.OnceFunc(func() {
		close(x.tried)
		running.Go(func() { x.standBy(failing) })
	})
	running.Go(func() {
		x.retry(ctx, extensionsPart, func(ctx context.Context) error {
			defer tried()
			return x.runHost(ctx, host)
		})
	})

	for !isRunning(ctx, host) {
		if !wait.Sleep(ctx, 100*time.Millisecond) {
			return nil
		}
	}

	support, _ := attach.Probe() // the host has already probed successfully
	x.lacksTCX.Store(support.TCX != nil)
	x.host.Store(host)
	defer x.host.Store(nil)
	recovered()
	tried()
	x.node.Warn(extensionsPart, nil)

	running.Go(func() { x.followHazards(ctx, host) })
	running.Go(func() { x.followDevices(ctx, host) })
	running.Go(func() { x.followPods(ctx, host) })
	x.retry(ctx, "devices of extensions", func(ctx context.Context) error {
		return nodehost.Watch(ctx, func() { wait.Notify(x.moved) })
	})
	return nil
}

// refreshPause is the least time between two refreshes for changes of the host. A refresh looks at the whole node, and
// a restart or a new extension changes each pod.
const refreshPause = 250 * time.Millisecond

// followChanges calls refresh at once for a change, and once for all that follow within refreshPause.
func followChanges(ctx context.Context, changed <-chan struct{}, refresh func()) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-changed:
			refresh()
			wait.Sleep(ctx, refreshPause)
		}
	}
}

// runHost runs the extension host until ctx ends. It returns a failure as a finding that says what stops working.
func (x *Host) runHost(ctx context.Context, host *extension.Host) error {
	err := recordRoot(ctx, x.config, x.opts.BPFDir)
	if err == nil {
		err = x.keepMaps(ctx)
	} else {
		x.shared.set(nil, err)
	}
	if err == nil {
		err = host.Run(ctx)
	}
	if err == nil {
		return nil
	}

	effect := "pods start without hooks, or wait if an extension has the policy Always"
	if x.opts.hasCode() {
		effect = "the agent's eBPF programs are not loaded, so any programs of a previous agent stay attached"
	}
	err = fmt.Errorf("%s: %w", effect, err)
	if !inBPFFS(x.opts.BPFDir) {
		return x.finding(codes.BPFFSMissing, x.opts.BPFDir, err)
	}
	return x.finding(codes.ExtensionsUnavailable, extensionsPart, err)
}

// isRunning probes the host by asking for an attachment that never exists.
func isRunning(ctx context.Context, host *extension.Host) bool {
	_, err := host.Inspect(ctx, string(extension.Pod))
	return errors.Is(err, fs.ErrNotExist)
}

// standBy runs the source while the host cannot, because the extensions' policies decide whether pods may start.
func (x *Host) standBy(ctx context.Context) {
	const part = "list of extensions"
	if ctx.Err() == nil {
		x.retry(ctx, part, func(ctx context.Context) error { return x.list.Run(ctx, func([]extension.Extension) {}) })
		x.node.Warn(part, nil)
	}
}
