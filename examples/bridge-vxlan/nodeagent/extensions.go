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
	host    *extension.Host
	trouble error // of the source; guarded by agent.updating
	support func() (attach.Support, error)
	moved   chan struct{} // the devices may have changed
	changed chan struct{} // the status of the host has changed
}

func extensionsFeature() feature {
	x := &extensions{support: sync.OnceValues(attach.Probe), moved: make(chan struct{}, 1), changed: make(chan struct{}, 1)}
	return feature{flags: x.flags, complete: x.complete, start: x.start, check: x.check, uninstall: removeEntrypoints}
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
	x.root = filepath.Clean(cmp.Or(x.root, "/sys/fs/bpf/cnikit-"+strings.ReplaceAll(o.network, ".", ":"))) // bpffs refuses dots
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
	support, err := x.support()
	if err == nil && x.source == sourceDirectory && !x.each.Link && support.Freplace != nil {
		err = fmt.Errorf("-extensions: %w with -extension-link", support.Freplace)
	}
	return []error{err}
}

func (x *extensions) start(a *agent) (hooks, error) {
	if x.agent = a; x.source == "" {
		if _, err := os.Lstat(a.opts.bpfLink()); err != nil {
			return hooks{}, nil
		}
		return hooks{name: "extensions", run: x.switchOff}, nil
	}
	source, err := x.newSource()
	if err != nil {
		return hooks{}, err
	}
	x.host, err = extension.NewHost(extension.Options{Root: x.root, Sources: []extension.Source{source}, Log: a.log, OnEvent: func(extension.Event) { nudge(x.changed) }})
	if err != nil {
		return hooks{}, err
	}
	h := hooks{
		name: "extensions", run: x.run, podAdded: x.podAdded, podRemoved: x.podRemoved, podCheck: x.podCheck,
		warnings: x.warnings, details: x.details, reported: func(report) { nudge(x.moved) },
	}
	h.collectors = append(h.collectors, extensionmetrics.NewCollector(x.host.Status), datapathmetrics.NewCollector(x.host.List))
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
	return extensionkube.Source{Config: config, Dir: x.dir, Node: x.agent.opts.node, Status: func() extension.Status { return x.host.Status() }, Log: x.agent.log, OnError: x.agent.warnOf(&x.trouble)}, err
}

// bpfLink is a symbolic link to -bpf-dir, for uninstall and for an agent with other flags.
func (o options) bpfLink() string { return filepath.Join(o.remoteDir(), "bpf") }

func removeEntrypoints(ctx context.Context, o options) error {
	root, err := os.Readlink(o.bpfLink())
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = extension.Remove(ctx, root)
	}
	if err != nil {
		return err
	}
	return os.Remove(o.bpfLink())
}

func (x *extensions) switchOff(ctx context.Context) error {
	if err := removeEntrypoints(ctx, x.agent.opts); err != nil {
		x.agent.log.Warn("the eBPF programs of an earlier agent stay", "error", err)
	}
	return nil
}

func (x *extensions) run(ctx context.Context) error {
	o := x.agent.opts
	if root, _ := os.Readlink(o.bpfLink()); root != x.root {
		if err := cmp.Or(removeEntrypoints(ctx, o), os.MkdirAll(o.remoteDir(), 0o700), os.Symlink(x.root, o.bpfLink())); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	parts := []func(context.Context) error{x.host.Run, x.watchDevices, x.followDevices, x.followStatus}
	errs := make([]error, len(parts))
	var running sync.WaitGroup
	for i, run := range parts {
		running.Go(func() {
			defer cancel()
			errs[i] = run(ctx)
		})
	}
	running.Wait()
	return errors.Join(errs...)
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
	s := x.host.Status()
	errs, named := []error{s.Err, x.trouble}, map[string]bool{}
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
	for _, a := range x.host.Status().Attachments {
		places[a.Name] = hookedPlace{a.Context.Interface, strings.Trim(a.Context.PodNamespace+"/"+a.Context.PodName, "/"), a.State, a.Generation, map[string]extension.UseState{}}
		for _, u := range a.Extensions {
			places[a.Name].Extensions[u.Name] = u.State
		}
	}
	return places
}
