package extensions

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	nodehost "github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
)

// notedSource keeps the last list of a source.
type notedSource struct {
	extension.Source
	last *atomic.Pointer[[]extension.Extension]
}

// Run implements [extension.Source].
func (s notedSource) Run(ctx context.Context, deliver func([]extension.Extension)) error {
	return s.Source.Run(ctx, func(list []extension.Extension) {
		s.last.Store(&list)
		deliver(list)
	})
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
		if err != nil {
			return fmt.Errorf("pods start without hooks, or wait for extensions with the policy Always: %w", err)
		}
		return nil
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
		Root: x.opts.BPFDir, Sources: []extension.Source{x.list}, Log: x.config.Log,
		OnEvent: func(extension.Event) { nodehost.Nudge(x.changed) },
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
		start(x.watchDevices)
		start(x.followStatus)
		start(func(ctx context.Context) error { return x.followDevices(ctx, host) })
		start(func(ctx context.Context) error { return x.followPods(ctx, host) })
	}
	running.Wait()
	return context.Cause(ctx)
}

// Status returns the state of extensions and places, for package datapath/extension/metrics. All extensions count as
// failing while this node cannot run them.
func (x *Host) Status() (s extension.Status) {
	if host := x.host.Load(); host != nil {
		return host.Status()
	}
	if list := x.registered.Load(); list != nil {
		for _, e := range *list {
			s.Extensions = append(s.Extensions, extension.Health{Extension: e, Err: errNoHost})
		}
	}
	return s
}

var errNoHost = errors.New("this node cannot run extensions, see the warnings of its agent")

// Attachments returns the attached programs, for package datapath/metrics.
func (x *Host) Attachments() ([]attach.Status, error) {
	if host := x.host.Load(); host != nil {
		return host.List()
	}
	return nil, nil
}

func (x *Host) followStatus(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-x.changed:
			x.node.Refresh()
		}
	}
}

// warnings has one text for each extension that fails, however many pods it affects.
func (x *Host) warnings() []string {
	host := x.host.Load()
	if host == nil {
		return nil // run reports the cause
	}
	s := host.Status()
	errs, named := []error{s.Err, x.firstRefusal()}, map[string]bool{}
	for _, e := range s.Extensions {
		if e.Err != nil {
			errs, named[e.Name] = append(errs, &extension.Error{Extension: e.Name, Err: e.Err}), true
		}
	}
	for _, a := range s.Attachments {
		for _, u := range a.Extensions {
			if u.Err != nil && !named[u.Name] {
				errs, named[u.Name] = append(errs, u.Err), true
			}
		}
		if a.Err != nil && !errors.As(a.Err, new(*extension.Error)) && !named[""] {
			errs, named[""] = append(errs, fmt.Errorf("entrypoints of %s: %w", a.Name, a.Err)), true
		}
	}
	return text.Causes(errs...)
}

// hookedPlace is an attachment in the status file.
type hookedPlace struct {
	Interface  string                        `json:"interface,omitempty"`
	Pod        string                        `json:"pod,omitempty"`
	State      extension.State               `json:"state"`
	Generation int                           `json:"generation"`
	Extensions map[string]extension.UseState `json:"extensions,omitempty"`
}

func (x *Host) details() any {
	places := map[string]hookedPlace{}
	for _, a := range x.Status().Attachments {
		places[a.Name] = hookedPlace{
			a.Context.Interface, strings.Trim(a.Context.PodNamespace+"/"+a.Context.PodName, "/"), a.State, a.Generation,
			map[string]extension.UseState{},
		}
		for _, u := range a.Extensions {
			places[a.Name].Extensions[u.Name] = u.State
		}
	}
	return places
}
