package nodeagent

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	extensionkube "github.com/cnikit/cnikit/datapath/extension/kube"
	extensionmetrics "github.com/cnikit/cnikit/datapath/extension/metrics"
	datapathmetrics "github.com/cnikit/cnikit/datapath/metrics"
	"github.com/cnikit/cnikit/overlay/kube"
)

const sourceDirectory = "directory"

// extensions makes the agent a host of datapath extensions. entrypoints.go has the programs that they hook.
type extensions struct {
	source, dir, root, cgroup, points string
	each                              extension.Extension

	agent   *agent
	list    extension.Source
	trouble error         // of the source; guarded by agent.updating
	moved   chan struct{} // the devices may have changed
	changed chan struct{} // the status of the host has changed
	tried   chan struct{} // closed when the first host runs or has failed

	host       atomic.Pointer[extension.Host]        // nil while this node cannot run one
	registered atomic.Pointer[[]extension.Extension] // the last list of the source; nil: unknown
	lacksTCX   atomic.Bool
	pods       sync.Map // name of a place to its server.Attachment
	refused    sync.Map // name of a place to the reason why the host has not kept it
}

const extensionsPart = "-extensions" // its name in warnings

func extensionsFeature() feature {
	x := &extensions{moved: make(chan struct{}, 1), changed: make(chan struct{}, 1), tried: make(chan struct{})}
	return feature{flags: x.flags, complete: x.complete, start: x.start, check: x.check, uninstall: uninstallEntrypoints}
}

func (x *extensions) flags(f *flag.FlagSet) {
	f.StringVar(&x.source, "extensions", "", "`source` of datapath extensions, directory or kube; it implies -serve=notices (default: none, and no eBPF programs)")
	f.StringVar(&x.dir, "extension-dir", "/run/cnikit/extensions", "`directory` with a socket NAME/plugin.sock for each extension")
	f.StringVar((*string)(&x.each.Policy), "extension-policy", "", "`policy` for the source directory: Always, Eventually or BestEffort (default: Eventually)")
	f.BoolVar(&x.each.Link, "extension-link", false, "for the source directory: link the code of extensions, and load it with the agent's capabilities")
	f.StringVar(&x.points, "extension-points", "pod,overlay,device", "`places` for hooks, with commas: pod, overlay, and on the underlay device and xdp")
	f.StringVar(&x.cgroup, "extension-cgroup", "", "cgroup2 `directory` whose calls of connect get hooks (default: none)")
	f.StringVar(&x.root, "bpf-dir", "", "`directory` in bpffs for the programs and their hooks (default: /sys/fs/bpf/cnikit-NETWORK)")
}

func (x *extensions) complete(o *options) error {
	switch {
	case x.source != "" && x.source != sourceDirectory && x.source != sourceKube:
		return &cni.FieldError{Key: "-extensions", Value: x.source, Reason: "is not a source", Fix: "use directory or kube"}
	case x.source != sourceDirectory && (x.each.Policy != "" || x.each.Link):
		return &cni.FieldError{Key: "-extensions", Value: x.source, Reason: "does not use -extension-policy and -extension-link", Fix: "use directory, or omit them"}
	case x.source == "":
		return nil
	case !slices.Contains([]extension.Policy{"", extension.Always, extension.Eventually, extension.BestEffort}, x.each.Policy):
		return &cni.FieldError{Key: "-extension-policy", Value: x.each.Policy, Reason: "is not a policy", Fix: "use Always, Eventually or BestEffort"}
	}
	for _, kind := range x.kinds() {
		if !slices.Contains([]extension.Kind{extension.Pod, extension.Overlay, extension.Device, extension.XDP}, kind) {
			return &cni.FieldError{Key: "-extension-points", Value: kind, Reason: "is not a place", Fix: "use pod, overlay, device or xdp"}
		}
	}
	x.root = filepath.Clean(cmp.Or(x.root, defaultBPFDir(o.network)))
	for name, path := range map[string]string{"-bpf-dir": x.root, "-extension-dir": x.dir, "-extension-cgroup": cmp.Or(x.cgroup, "/")} {
		if !filepath.IsAbs(path) {
			return &cni.FieldError{Key: name, Value: path, Reason: "is not an absolute path", Fix: "begin it with a slash"}
		}
	}
	if !slices.Contains(o.serve, serveNotices) {
		o.serve = append(o.serve, serveNotices)
	}
	return nil
}

func (x *extensions) kinds() (kinds []extension.Kind) {
	for name := range strings.FieldsSeq(strings.ReplaceAll(x.points, ",", " ")) {
		kinds = append(kinds, extension.Kind(name))
	}
	return kinds
}

func (x *extensions) check(context.Context, options) []error {
	if x.source == "" {
		return nil
	}
	support, err := attach.Probe()
	if err == nil && x.source == sourceDirectory && !x.each.Link && support.Freplace != nil {
		err = fmt.Errorf("-extensions: %w with -extension-link", support.Freplace)
	}
	errs := []error{err}
	if !inBPFFS(x.root) {
		errs = append(errs, fmt.Errorf("-bpf-dir: %s is not in a bpf file system; run mount -t bpf bpf /sys/fs/bpf on the node, and then restart an agent in a container", x.root))
	}
	if x.cgroup != "" && (!hasFile(x.cgroup, ".") || mountOf(x.cgroup).kind != "cgroup2") {
		errs = append(errs, fmt.Errorf("-extension-cgroup: %s is not a directory of cgroup2; create it, or name another one", x.cgroup))
	}
	return errs
}

func (x *extensions) start(a *agent) (hooks, error) {
	if x.agent = a; x.source == "" {
		if _, err := os.Lstat(a.opts.bpfLink()); err != nil {
			return hooks{}, nil
		}
		return hooks{name: "extensions", run: func(ctx context.Context) error { return removeEntrypoints(ctx, a.opts) }}, nil
	}
	source, err := x.newSource()
	if err != nil {
		return hooks{}, err
	}
	x.list = notedSource{source, &x.registered}
	h := hooks{
		name: "extensions", run: x.run, podAdded: x.podAdded, podRemoved: x.podRemoved, podCheck: x.podCheck, optional: x.neverRequired,
		warnings: x.warnings, details: x.details, reported: func(report) { nudge(x.moved) },
	}
	h.collectors = append(h.collectors, extensionmetrics.NewCollector(x.status), datapathmetrics.NewCollector(x.attachments))
	return h, nil
}

func nudge(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

func (x *extensions) newSource() (extension.Source, error) {
	if x.source == sourceDirectory {
		return extension.Directory{Path: x.dir, Each: x.each}, nil
	}
	config, err := kube.Config(x.agent.opts.kubeconfig)
	return extensionkube.Source{Config: config, Dir: x.dir, Node: x.agent.opts.node, Status: x.status, Log: x.agent.log, OnError: x.agent.warnOf(&x.trouble)}, err
}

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
func (x *extensions) neverRequired() bool {
	return x.source == sourceDirectory && x.each.Policy != extension.Always
}

// required reports whether an extension has the policy Always, or may have it.
func (x *extensions) required() bool {
	if x.neverRequired() {
		return false
	}
	list := x.registered.Load()
	return list == nil || slices.ContainsFunc(*list, func(e extension.Extension) bool {
		return !slices.Contains([]extension.Policy{"", extension.Eventually, extension.BestEffort}, e.Policy)
	})
}

// run starts hosts until one works. Meanwhile it runs the source itself, because its policies decide whether pods may start.
func (x *extensions) run(ctx context.Context) error {
	tried := sync.OnceFunc(func() { close(x.tried) })
	var stopSource func()
	endStandby := func() {
		if stopSource != nil {
			stopSource()
			stopSource = nil
		}
	}
	defer endStandby()
	return x.agent.persist(ctx, extensionsPart, quickRetry, func(ctx context.Context) error {
		defer tried()
		err := x.runHost(ctx, func() {
			tried()
			endStandby()
			x.agent.setStalled(extensionsPart, nil)
		})
		if stopSource == nil {
			stopSource = x.standBy(ctx)
		}
		if err != nil {
			return fmt.Errorf("pods start without hooks, or wait for extensions with the policy Always: %w", err)
		}
		return nil
	})
}

// standBy runs the source without a host.
func (x *extensions) standBy(ctx context.Context) (stop func()) {
	const part = "list of extensions"
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() {
		_ = x.agent.persist(ctx, part, quickRetry, func(ctx context.Context) error { return x.list.Run(ctx, func([]extension.Extension) {}) })
	})
	return func() {
		cancel()
		running.Wait()
		x.agent.stalled.Delete(part)
	}
}

// runHost runs a new host until ctx ends or a part fails. It calls started when the host takes attachments.
func (x *extensions) runHost(ctx context.Context, started func()) error {
	host, err := extension.NewHost(extension.Options{
		Root: x.root, Sources: []extension.Source{x.list}, Log: x.agent.log, OnEvent: func(extension.Event) { nudge(x.changed) },
	})
	if err != nil {
		return err
	}
	if err := x.agent.recordRoot(ctx, x.root); err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer x.host.Store(nil)
	var running sync.WaitGroup
	start := func(run func(context.Context) error) { running.Go(func() { cancel(run(ctx)) }) }
	start(host.Run)
	if _, err := host.Inspect(ctx, string(extension.Pod)); errors.Is(err, fs.ErrNotExist) { // the answer of a host that runs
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

// status reports all extensions as failing until the host has started.
func (x *extensions) status() (s extension.Status) {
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

func (x *extensions) attachments() ([]attach.Status, error) {
	if host := x.host.Load(); host != nil {
		return host.List()
	}
	return nil, nil
}

func (x *extensions) followStatus(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-x.changed:
			x.agent.refresh()
		}
	}
}

// warnings has one text for each extension that fails, however many pods it affects.
func (x *extensions) warnings() []string {
	host := x.host.Load()
	if host == nil {
		return nil // run reports the cause
	}
	s := host.Status()
	errs, named := []error{s.Err, x.trouble, x.firstRefusal()}, map[string]bool{}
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
	return texts(flatten(errors.Join(errs...)))
}

// hookedPlace is an attachment in the status file.
type hookedPlace struct {
	Interface  string                        `json:"interface,omitempty"`
	Pod        string                        `json:"pod,omitempty"`
	State      extension.State               `json:"state"`
	Generation int                           `json:"generation"`
	Extensions map[string]extension.UseState `json:"extensions,omitempty"`
}

func (x *extensions) details() any {
	places := map[string]hookedPlace{}
	for _, a := range x.status().Attachments {
		places[a.Name] = hookedPlace{a.Context.Interface, strings.Trim(a.Context.PodNamespace+"/"+a.Context.PodName, "/"), a.State, a.Generation, map[string]extension.UseState{}}
		for _, u := range a.Extensions {
			places[a.Name].Extensions[u.Name] = u.State
		}
	}
	return places
}
