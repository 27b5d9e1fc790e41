package datapath_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	ebpflink "github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// inCgroup moves this process into a new cgroup until the end of the test, and attaches the program to it.
func inCgroup(t *testing.T, attach ebpf.AttachType, program *ebpf.Program) ebpflink.Link {
	t.Helper()
	l, err := ebpflink.AttachCgroup(ebpflink.CgroupOptions{Path: enterCgroup(t), Attach: attach, Program: program})
	require.NoError(t, err)
	detachAtEnd(t, l)
	return l
}

// useSockets triggers each kind of cgroup program on loopback: it binds, connects, sends, receives, reads names and
// closes, with IPv4, IPv6 and Unix sockets.
func useSockets() error {
	for _, where := range []unix.Sockaddr{
		&unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}, &unix.SockaddrInet6{Addr: [16]byte{15: 1}},
		&unix.SockaddrUnix{Name: "@cnikit-test"},
	} {
		if err := useStream(where); err != nil {
			return fmt.Errorf("stream to %T: %w", where, err)
		}
		if err := useDatagrams(where); err != nil {
			return fmt.Errorf("datagrams to %T: %w", where, err)
		}
	}
	return nil
}

func family(where unix.Sockaddr) int {
	switch where.(type) {
	case *unix.SockaddrInet4:
		return unix.AF_INET
	case *unix.SockaddrInet6:
		return unix.AF_INET6
	default:
		return unix.AF_UNIX
	}
}

// bound returns a bound socket and its address.
func bound(where unix.Sockaddr, typ int) (int, unix.Sockaddr, error) {
	fd, err := unix.Socket(family(where), typ|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return -1, nil, err
	}
	if err := unix.Bind(fd, where); err != nil {
		return -1, nil, errors.Join(err, unix.Close(fd))
	}
	name, err := unix.Getsockname(fd)
	return fd, name, err
}

func useStream(where unix.Sockaddr) error {
	server, name, err := bound(where, unix.SOCK_STREAM)
	if err != nil {
		return err
	}
	client, err := unix.Socket(family(where), unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	if err := unix.Listen(server, 1); err != nil {
		return errors.Join(err, unix.Close(client), unix.Close(server))
	}
	if err := unix.Connect(client, name); err != nil {
		return errors.Join(err, unix.Close(client), unix.Close(server))
	}
	accepted, _, acceptErr := unix.Accept(server)
	_, nameErr := unix.Getpeername(client)
	return errors.Join(err, acceptErr, nameErr, unix.Close(client), unix.Close(server), unix.Close(accepted))
}

func useDatagrams(where unix.Sockaddr) error {
	server, name, err := bound(where, unix.SOCK_DGRAM)
	if err != nil {
		return err
	}
	another := where
	if _, ok := where.(*unix.SockaddrUnix); ok {
		another = &unix.SockaddrUnix{Name: "@cnikit-test-client"}
	}
	client, _, err := bound(another, unix.SOCK_DGRAM)
	if err != nil {
		return err
	}
	err = unix.Sendto(client, []byte("ping"), 0, name)
	_, _, receiveErr := unix.Recvfrom(server, make([]byte, 4), 0)
	return errors.Join(err, receiveErr, unix.Close(client), unix.Close(server))
}

// Dispatchers run on live netkit devices, at both ends, and the kernel obeys each verdict: a packet that a pre hook
// drops does not arrive.
func TestGuestNetkit(t *testing.T) {
	testenv.InGuest(t)
	if testenv.Before(6, 7) {
		return // the kernel does not have netkit
	}
	conn, err := nl.Open()
	require.NoError(t, err)
	defer conn.Close()
	attrs := netlink.NewLinkAttrs()
	attrs.Name = "primary"
	pair := &netlink.Netkit{
		LinkAttrs: attrs, Mode: netlink.NETKIT_MODE_L2, Policy: netlink.NETKIT_POLICY_FORWARD,
		PeerPolicy: netlink.NETKIT_POLICY_FORWARD,
	}
	peer := netlink.NewLinkAttrs()
	peer.Name = "peer"
	pair.SetPeerAttrs(&peer)
	require.NoError(t, conn.AddLink(pair))
	ends := map[ebpf.AttachType]netlink.Link{}
	for attach, name := range map[ebpf.AttachType]string{
		ebpf.AttachNetkitPrimary: "primary", ebpf.AttachNetkitPeer: "peer",
	} {
		ends[attach], err = conn.Link(name)
		require.NoError(t, err)
		require.NoError(t, conn.SetUp(ends[attach]))
	}
	defer func() { require.NoError(t, conn.DelLink(ends[ebpf.AttachNetkitPrimary])) }()

	// The kernel activates a link in the background, and drops what is sent before.
	for _, end := range ends {
		rig.Await(t, "the link is running", func() bool {
			link, err := conn.Link(end.Attrs().Name)
			require.NoError(t, err)
			return link.Attrs().OperState == netlink.OperUp
		})
	}

	// Both programs of the pair are attached to the primary end. Each runs on packets that its own end sends.
	primary := ends[ebpf.AttachNetkitPrimary].Attrs().Index
	other := map[ebpf.AttachType]ebpf.AttachType{
		ebpf.AttachNetkitPrimary: ebpf.AttachNetkitPeer, ebpf.AttachNetkitPeer: ebpf.AttachNetkitPrimary,
	}
	for attach := range ends {
		for _, verdict := range []int32{-1, 2} {
			from, to := ends[attach].Attrs().Index, ends[other[attach]].Attrs().Index
			checkNetkit(t, attach, primary, from, to, verdict)
			checkSharedNetkit(t, attach, primary, from, to, verdict)
		}
	}
}

// checkSharedNetkit sends a frame through a shared entrypoint and its exit handler. The mask of the receiving end
// excludes a hook that passes all frames.
func checkSharedNetkit(t *testing.T, attach ebpf.AttachType, primary, from, to int, verdict int32) {
	t.Helper()
	hooks := []datapath.Hook{hook(datapath.Post, "pass", tcKind().spec(returning(tcPass)))}
	plan, loaded := planAndLoad(t, tcKind().spec(returning(verdict)), hooks,
		datapath.Options{Shared: "entry", ExitHandlers: "entry"})
	require.NoError(t, masksOf(t, plan, loaded).Set(to))
	for _, name := range []string{exitProgram, "entry"} {
		l, err := ebpflink.AttachNetkit(ebpflink.NetkitOptions{
			Interface: primary, Program: loaded.Programs[name], Attach: attach, Anchor: ebpflink.Head(),
		})
		require.NoError(t, err)
		defer l.Close()
	}
	err := unix.Sendto(socket(t, unix.AF_PACKET, unix.SOCK_RAW), somePacket(), 0, &unix.SockaddrLinklayer{Ifindex: from})
	assert.Equal(t, map[int32]error{tcDrop: unix.ENOBUFS}[verdict], err)
}

// checkNetkit sends a frame from one end to the other through a dispatcher whose pre hook, in a slot,
// returns a verdict.
func checkNetkit(t *testing.T, attach ebpf.AttachType, primary, from, to int, verdict int32) {
	t.Helper()
	trace := datapathtest.NewTrace(t)
	k := kind{program: ebpf.SchedCLS, attach: attach}
	post := hook(datapath.Post, "post", k.spec(append(trace.Record(3), returning(-1)...)))
	post.AfterTermination = true
	original := append(trace.Record(2), returning(0)...)
	d := loadDispatcher(t, k.spec(original), []datapath.Hook{hook(datapath.Pre, "pre", nil), post}, datapath.Options{})
	d.fill(t, func(datapath.SlotInfo) asm.Instructions { return append(trace.Record(1), returning(verdict)...) })
	l, err := ebpflink.AttachNetkit(ebpflink.NetkitOptions{Interface: primary, Program: d.program, Attach: attach})
	require.NoError(t, err)
	defer l.Close()

	receiver, sender := packetSocket(t, to), packetSocket(t, from)
	trace.Take(t) // packets that the kernel itself has sent
	frame := somePacket()
	err = unix.Sendto(sender, frame, 0, &unix.SockaddrLinklayer{Ifindex: from})
	want := []int32{1, 2, 3}
	if verdict == 2 {
		require.ErrorIs(t, err, unix.ENOBUFS) // the socket gets this error when its device drops the frame
		want = []int32{1, 3}
	} else {
		require.NoError(t, err)
	}
	arrived := receives(receiver, frame, verdict != 2)
	got := trace.Take(t)
	require.GreaterOrEqual(t, len(got), len(want))
	assert.Equal(t, want, got[:len(want)], "%s, verdict %d", attach, verdict)
	assert.Equal(t, verdict != 2, arrived, "%s, verdict %d: the frame arrived", attach, verdict)
}

func packetSocket(t *testing.T, ifindex int) int {
	t.Helper()
	const all = unix.ETH_P_ALL<<8 | unix.ETH_P_ALL>>8 // in network order
	fd := socket(t, unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC)
	require.NoError(t, unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: all & 0xffff, Ifindex: ifindex}))
	return fd
}

// receives reports whether a frame arrives. A netkit device usually delivers before the sender's call returns,
// but the frame may wait for the receiving processor, so receives waits briefly for a frame that is not expected.
func receives(fd int, frame []byte, expected bool) bool {
	patience := 200 * time.Millisecond
	if expected {
		patience = time.Minute
	}
	buffer := make([]byte, 2048)
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); {
		polled := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}
		if n, err := unix.Poll(polled, 50); err != nil || n == 0 { // poll may be interrupted by a signal of Go's runtime
			continue
		}
		n, _, err := unix.Recvfrom(fd, buffer, unix.MSG_DONTWAIT)
		if err == nil && string(buffer[:n]) == string(frame) {
			return true
		}
	}
	return false
}

// This is the reason why code with tail calls is a global function. For a static function, 6.1 and 6.12 consider only
// the verdict without the tail call, and drop the caller's code for other verdicts (6.1.176 and 6.12.117 returned the
// wrong verdict for each type below; 6.18.44 the right one). The test has a handwritten program and a built one.
func TestGuestTailCallsComeBack(t *testing.T) {
	testenv.InGuest(t)
	for _, k := range runnable() {
		if k.name != "XDP" && k.name != "TC" && k.name != "cgroup_skb ingress" {
			continue
		}
		t.Run(k.name, func(t *testing.T) {
			global := k.run(t, datapathtest.Load(t, callingTailCaller(k, btf.GlobalFunc)).Programs["entry"])
			assert.Equal(t, k.pass, global, "the caller of a global function saw the verdict of the program that it tail-called")
			static := k.run(t, datapathtest.Load(t, callingTailCaller(k, btf.StaticFunc)).Programs["entry"])
			t.Logf("the caller of a static function returned %d, and should have returned %d", static, k.pass)

			override := link{name: "a", kind: datapath.Post, returns: k.pass, proceed: []int32{-1}}
			trace := datapathtest.NewTrace(t)
			plan := mustPlan(t, tailCalling(k, "twice", k.pass, k.stop), []datapath.Hook{
				{
					Owner: "o", Name: "a", Entrypoint: "entry", Kind: datapath.Post, Collection: k.spec(override.code(trace, 1)),
					Program: "entry", Proceed: []int32{-1},
				},
			}, datapath.Options{})
			assert.Equal(t, k.pass, k.run(t, datapathtest.Load(t, plan.Build()).Programs["entry"]))
			assert.Equal(t, []int32{1, k.stop}, trace.Take(t),
				"the post hook saw the verdict of the program that was tail-called")
		})
	}
}

// callingTailCaller calls a function that tail-calls a program. The program returns stop, the function itself would
// return pass, and the caller returns the opposite of the verdict that it gets.
func callingTailCaller(k kind, linkage btf.FuncLinkage) *ebpf.CollectionSpec {
	spec := tailCalling(k, "once", k.pass, k.stop)
	entry := spec.Programs["entry"]
	proto := &btf.FuncProto{
		Return: &btf.Int{Name: "int", Size: 4, Encoding: btf.Signed},
		Params: []btf.FuncParam{{Name: "ctx", Type: &btf.Pointer{Target: &btf.Struct{Name: contextName(k)}}}},
	}
	function := func(name string, linkage btf.FuncLinkage, code asm.Instructions) asm.Instructions {
		first := btf.WithFuncMetadata(code[0].WithSymbol(name), &btf.Func{Name: name, Linkage: linkage, Type: proto})
		return append(asm.Instructions{first}, code[1:]...)
	}
	main := asm.Instructions{
		asm.Call.Label("callee"), asm.JEq.Imm32(asm.R0, k.stop, "stopped"), asm.Mov.Imm(asm.R0, k.stop), asm.Return(),
		asm.Mov.Imm(asm.R0, k.pass).WithSymbol("stopped"), asm.Return(),
	}
	entry.Instructions = append(function("main", btf.GlobalFunc, main), function("callee", linkage, entry.Instructions)...)
	return spec
}

func contextName(k kind) string {
	if k.program == ebpf.XDP {
		return "xdp_md"
	}
	return "__sk_buff"
}
