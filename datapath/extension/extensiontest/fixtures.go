package extensiontest

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Datapath returns an attachment without hook points. Its programs pass everything, and have the names and types of
// Cilium's entrypoints for the kind. [AgentDatapath] has cnikit's.
func Datapath(kind extension.Kind) extension.Attachment {
	spec := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{}, Maps: map[string]*ebpf.MapSpec{}}
	a := extension.Attachment{Name: string(kind), Context: extension.Context{Kind: kind, Interface: "eth0"}, Spec: spec}
	add := func(name string, t ebpf.ProgramType, attachType ebpf.AttachType, pass int32) {
		spec.Programs[name] = &ebpf.ProgramSpec{
			Name: name, Type: t, AttachType: attachType, License: "Dual BSD/GPL",
			Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, pass).WithSymbol(name), asm.Return()},
		}
	}

	place := string(kind)
	switch kind {
	case extension.XDP:
		add("cil_xdp_entry", ebpf.XDP, ebpf.AttachXDP, 2) // XDP_PASS
		return a
	case extension.Socket:
		add("cil_sock4_connect", ebpf.CGroupSockAddr, ebpf.AttachCGroupInet4Connect, 1)
		add("cil_sock6_connect", ebpf.CGroupSockAddr, ebpf.AttachCGroupInet6Connect, 1)
		a.Context.Interface = ""
		return a
	case extension.Pod:
		place = "container"
		a.Context.PodNamespace, a.Context.PodName = "default", "web-0"
	case extension.Device:
		place = "netdev"
	}

	add("cil_from_"+place, ebpf.SchedCLS, ebpf.AttachNone, 0)
	add("cil_to_"+place, ebpf.SchedCLS, ebpf.AttachNone, 0)
	return a
}

// AgentDatapath is like [Datapath], with the entrypoints of cnikit's agent, such as to_pod. Its name is "agent-" and
// the kind, so a host can have both.
func AgentDatapath(kind extension.Kind) extension.Attachment {
	a := Datapath(kind)
	a.Name = "agent-" + a.Name

	var points attach.Points
	switch kind {
	case extension.XDP:
		points = attach.Points{attach.XDP{}: "xdp"}
	case extension.Socket:
		points = attach.Points{
			attach.Cgroup{Type: ebpf.AttachCGroupInet4Connect}: "connect4",
			attach.Cgroup{Type: ebpf.AttachCGroupInet6Connect}: "connect6",
		}
		a.Aliases = map[string]string{"connect4": "cil_sock4_connect", "connect6": "cil_sock6_connect"}
	default:
		points = attach.Points{attach.TCX{}: "from_" + string(kind), attach.TCX{Egress: true}: "to_" + string(kind)}
	}

	a.Spec, _ = attach.PassAll(points) // it supports these points
	return a
}

// defaultAttachments puts both hosts' entrypoints into one collection for each kind, because an extension that is
// written for one host may name them without looking at the request.
func defaultAttachments() (all []extension.Attachment) {
	for _, kind := range []extension.Kind{
		extension.Pod, extension.Device, extension.Overlay, extension.WireGuard, extension.XDP, extension.Socket,
	} {
		a := Datapath(kind)
		maps.Copy(a.Spec.Programs, AgentDatapath(kind).Spec.Programs)
		all = append(all, a)
	}
	return all
}

// BPFFS mounts a bpf file system until the test ends, and returns its path.
func BPFFS(t testing.TB) string {
	t.Helper()
	testenv.BPF(t)
	testenv.Root(t)

	dir := t.TempDir()
	testenv.Need(t, "a bpf file system", mount(dir))
	t.Cleanup(func() {
		if err := unmount(dir); err != nil {
			t.Error(err)
		}
	})
	return dir
}

// Start runs an extension until stop is called or the test ends. It returns when the extension has a new
// socket at the path.
//
// The path may be on a node of package overlaytest, as in node.Path("/run/cnikit/extensions/NAME/plugin.sock"). Then
// serve gets another socket, to which Start relays the agent's calls, so that the extension finds the node's pins.
func Start(t testing.TB, socket string, serve func(ctx context.Context, socket string) error) (stop func()) {
	t.Helper()
	if root := nodeRoot(socket); root != "" {
		return startOnNode(t, root, socket, serve)
	}
	return start(t, socket, serve)
}

func start(t testing.TB, socket string, serve func(ctx context.Context, socket string) error) (stop func()) {
	t.Helper()
	before, _ := os.Stat(socket)
	stop, ended := background(t, func(ctx context.Context) error { return serve(ctx, socket) })

	for deadline := time.After(time.Minute); ; {
		if cur, err := os.Stat(socket); err == nil && (!os.SameFile(before, cur) || !before.ModTime().Equal(cur.ModTime())) {
			return stop
		}
		select {
		case <-ended:
			t.Fatalf("the extension exited without creating a socket at %s", socket)
		case <-deadline:
			t.Fatalf("the extension did not create a socket at %s", socket)
		case <-time.After(2 * time.Millisecond):
		}
	}
}

// StartHost runs a host until stop is called or the test ends. The default Root is a new bpffs, and the default times
// suit tests on a busy machine.
func StartHost(t testing.TB, o extension.Options) (h *extension.Host, stop func()) {
	t.Helper()
	if o.Root == "" {
		o.Root = BPFFS(t)
	}
	o.Timeout = cmp.Or(o.Timeout, time.Minute)
	o.Interval = cmp.Or(o.Interval, 100*time.Millisecond)

	h, err := extension.NewHost(o)
	if err != nil {
		t.Fatal(err)
	}
	stop, _ = background(t, h.Run)
	return h, stop
}

// background calls run in a goroutine until stop is called or the test ends. An unexpected error fails the test.
func background(t testing.TB, run func(context.Context) error) (stop func(), ended chan struct{}) {
	ctx, cancel := context.WithCancel(t.Context())
	ended = make(chan struct{})
	go func() {
		defer close(ended)
		if err := run(ctx); err != nil && ctx.Err() == nil && !errors.Is(err, extension.ErrReplaced) {
			t.Error(err)
		}
	}()

	stop = sync.OnceFunc(func() {
		cancel()
		<-ended
	})
	t.Cleanup(stop)
	return stop, ended
}
