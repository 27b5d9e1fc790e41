package extensions

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/wait"
	nodehost "github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/reconcile"
)

// recordingSource keeps the last list of a source, and turns its errors into findings.
type recordingSource struct {
	extension.Source
	x *Host
}

// Run implements [extension.Source].
func (s recordingSource) Run(ctx context.Context, deliver func([]extension.Extension)) error {
	err := s.Source.Run(ctx, func(list []extension.Extension) {
		s.x.registered.Store(&list)
		deliver(list)
		s.x.node.Refresh()
	})
	if err == nil || errors.As(err, new(reconcile.Finding)) {
		return err
	}
	return s.x.finding(codeSourceFailed, s.x.opts.Source, err)
}

// neverRequired reports whether the flags exclude the policy Always.
func (x *Host) neverRequired() bool {
	return x.opts.Source == sourceDirectory && x.opts.Each.Policy != extension.Always
}

// required reports whether an extension has the policy Always, or may have it.
func (x *Host) required() bool {
	if x.neverRequired() {
		return false
	}
	list := x.registered.Load()
	return list == nil || slices.ContainsFunc(*list, func(e extension.Extension) bool {
		return !slices.Contains([]extension.Policy{"", extension.Eventually, extension.BestEffort}, e.Policy)
	})
}

// retry repeats a part after each error, which is a warning meanwhile.
func (x *Host) retry(ctx context.Context, part string, run func(context.Context) error) {
	status.Retry(ctx, part, status.QuickRetry, func(err error) { x.node.Warn(part, err) }, run)
}

const extensionsPart = "-extensions" // its name in warnings

// run starts hosts until one works. Meanwhile it runs the source itself, because its policies decide whether
// pods may start.
func (x *Host) run(ctx context.Context) error {
	tried := sync.OnceFunc(func() { close(x.tried) })
	var stopSource func()
	endStandby := func() {
		if stopSource != nil {
			stopSource()
			stopSource = nil
		}
	}
	defer endStandby()
	x.retry(ctx, extensionsPart, func(ctx context.Context) error {
		defer tried()
		err := x.runHost(ctx, func() {
			tried()
			endStandby()
			x.node.Warn(extensionsPart, nil)
		})
		if stopSource == nil {
			stopSource = x.standBy(ctx)
		}
		if err == nil {
			return nil
		}
		err = fmt.Errorf("pods start without hooks, or wait for extensions with the policy Always: %w", err)
		if !inBPFFS(x.opts.BPFDir) {
			return x.finding(codeBPFFSMissing, x.opts.BPFDir, err)
		}
		return x.finding(codeUnavailable, extensionsPart, err)
	})
	return nil
}

// standBy runs the source without a host.
func (x *Host) standBy(ctx context.Context) (stop func()) {
	const part = "list of extensions"
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() {
		x.retry(ctx, part, func(ctx context.Context) error { return x.list.Run(ctx, func([]extension.Extension) {}) })
	})
	return func() {
		cancel()
		running.Wait()
		x.node.Warn(part, nil)
	}
}

// runHost runs a new host until ctx ends or a part fails. It calls started when the host takes attachments.
func (x *Host) runHost(ctx context.Context, started func()) error {
	host, err := extension.NewHost(extension.Options{
		Root: x.opts.BPFDir, Sources: []extension.Source{x.list}, Limits: extension.Limits{MapBytes: x.opts.MapMiB << 20},
		Log:     slog.New(advisedLog{x.config.Log.Handler(), x.adviser}),
		OnEvent: func(extension.Event) { x.node.Refresh() },
	})
	if err != nil {
		return err
	}
	if err := recordRoot(ctx, x.config, x.opts.BPFDir); err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer x.host.Store(nil)
	var running sync.WaitGroup
	start := func(run func(context.Context) error) { running.Go(func() { cancel(run(ctx)) }) }
	start(host.Run)
	// the answer of a host that runs
	if _, err := host.Inspect(ctx, string(extension.Pod)); errors.Is(err, fs.ErrNotExist) {
		support, _ := attach.Probe() // it has worked for the host
		x.lacksTCX.Store(support.TCX != nil)
		x.host.Store(host)
		started()
		start(func(ctx context.Context) error { return nodehost.Watch(ctx, func() { wait.Notify(x.moved) }) })
		start(func(ctx context.Context) error { return x.followHazards(ctx, host) })
		start(func(ctx context.Context) error { return x.followDevices(ctx, host) })
		start(func(ctx context.Context) error { return x.followPods(ctx, host) })
	}
	running.Wait()
	return context.Cause(ctx)
}
