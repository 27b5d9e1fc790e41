package datapath_test

import (
	"testing"

	"github.com/cilium/ebpf"
	ebpflink "github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// TestSocketPrograms runs programs of cgroup sock, sock_ops, cgroup_skb and sk_lookup on real sockets.
func TestSocketPrograms(t *testing.T) {
	l := newLab(t)
	for _, o := range l.socketOccasions(t) {
		t.Run(o.name, func(t *testing.T) { o.check(t, l) })
	}
}

func (l *lab) socketOccasions(t *testing.T) []occasion {
	yesno := func(name string, program ebpf.ProgramType, attach ebpf.AttachType) kind {
		return kind{name: name, program: program, attach: attach, proceed: []int32{1, -1}, low: 0, high: 1, pass: 1, stop: 0}
	}
	sock := func(name string, attach ebpf.AttachType, denied error, provoke func(t *testing.T) error) occasion {
		return occasion{
			kind: yesno(name, ebpf.CGroupSock, attach), attachTo: l.inCgroup(attach), provoke: provoke, denied: denied,
		}
	}
	ops := occasion{
		kind: yesno("sock_ops", ebpf.SockOps, ebpf.AttachCGroupSockOps), attachTo: l.inCgroup(ebpf.AttachCGroupSockOps),
		provoke: func(t *testing.T) error { return connect(t, unix.AF_INET) },
	}
	lookup := occasion{
		kind: yesno("sk_lookup", ebpf.SkLookup, ebpf.AttachSkLookup), attachTo: l.inNamespace(t),
		provoke: func(t *testing.T) error { return connect(t, unix.AF_INET) }, denied: unix.ECONNREFUSED,
	}
	packets := func(name string, attach ebpf.AttachType, denied error) occasion {
		return occasion{
			kind: yesno(name, ebpf.CGroupSKB, attach), attachTo: l.inCgroup(attach), denied: denied,
			provoke: func(t *testing.T) error { return l.exchange(t, unix.AF_INET) },
		}
	}
	egress := packets("cgroup_skb egress", ebpf.AttachCGroupInetEgress, unix.EPERM)
	egress.high = 3
	return []occasion{
		sock("sock_create", ebpf.AttachCGroupInetSockCreate, unix.EPERM, openOnce),
		sock("sock_release", ebpf.AttachCgroupInetSockRelease, nil, openOnce),
		sock("post_bind4", ebpf.AttachCGroupInet4PostBind, unix.EPERM, func(t *testing.T) error {
			return bindOnce(t, unix.AF_INET)
		}),
		sock("post_bind6", ebpf.AttachCGroupInet6PostBind, unix.EPERM, func(t *testing.T) error {
			return bindOnce(t, unix.AF_INET6)
		}),
		ops, lookup, egress, packets("cgroup_skb ingress", ebpf.AttachCGroupInetIngress, unix.EAGAIN),
	}
}

func openOnce(*testing.T) error {
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM, 0)
	if err == nil {
		err = unix.Close(fd)
	}
	return err
}

// inNamespace attaches to the lab's network namespace. The caller must be in it.
func (l *lab) inNamespace(*testing.T) func(t *testing.T, p *ebpf.Program) {
	return func(t *testing.T, p *ebpf.Program) {
		t.Helper()
		fd, err := unix.Open("/proc/thread-self/ns/net", unix.O_RDONLY|unix.O_CLOEXEC, 0)
		require.NoError(t, err)
		defer func() { _ = unix.Close(fd) }()
		attached, err := ebpflink.AttachNetNs(fd, p)
		require.NoError(t, err)
		detachAtEnd(t, attached)
	}
}

// TestInterfacePrograms runs XDP and TCX programs on packets of a real socket on the loopback interface.
func TestInterfacePrograms(t *testing.T) {
	l := newLab(t)
	const loopback = 1
	kinds := map[string]kind{}
	for _, k := range runnable() {
		kinds[k.name] = k
	}
	on := func(name string, attach func(p *ebpf.Program) (ebpflink.Link, error)) occasion {
		return occasion{
			kind: kinds[name], deny: kinds[name].stop, denied: unix.EAGAIN,
			attachTo: func(t *testing.T, p *ebpf.Program) {
				attached, err := attach(p)
				require.NoError(t, err)
				detachAtEnd(t, attached)
			},
			provoke: func(t *testing.T) error { return l.exchange(t, unix.AF_INET) },
		}
	}
	tcx := func(name string, attach ebpf.AttachType) occasion {
		return on(name, func(p *ebpf.Program) (ebpflink.Link, error) {
			return ebpflink.AttachTCX(ebpflink.TCXOptions{Interface: loopback, Program: p, Attach: attach})
		})
	}
	xdp := on("XDP", func(p *ebpf.Program) (ebpflink.Link, error) {
		return ebpflink.AttachXDP(ebpflink.XDPOptions{Interface: loopback, Program: p, Flags: ebpflink.XDPGenericMode})
	})
	for _, o := range []occasion{tcx("TCX ingress", ebpf.AttachTCXIngress), tcx("TCX egress", ebpf.AttachTCXEgress), xdp} {
		t.Run(o.name, func(t *testing.T) { o.check(t, l) })
	}
}

// TestSocketAddressPrograms runs programs of every attach type of sock_addr, for both families and for Unix sockets.
func TestSocketAddressPrograms(t *testing.T) {
	l := newLab(t)
	for _, o := range l.addressOccasions() {
		t.Run(o.name, func(t *testing.T) { o.check(t, l) })
	}
}

// addressOccasions returns an occasion for each attach type.
func (l *lab) addressOccasions() []occasion {
	yesno := kind{program: ebpf.CGroupSockAddr, proceed: []int32{1, -1}, low: 0, high: 1, pass: 1, stop: 0}
	always := kind{program: ebpf.CGroupSockAddr, proceed: []int32{1, -1}, low: 1, high: 1, replaced: 1, pass: 1, stop: 1}
	var all []occasion
	add := func(name string, k kind, attach ebpf.AttachType, provoke func(t *testing.T) error) {
		k.name, k.attach = name, attach
		o := occasion{kind: k, attachTo: l.inCgroup(attach), provoke: provoke}
		if k.low != k.high {
			o.denied = unix.EPERM
		}
		all = append(all, o)
	}
	inet := func(family int, f func(t *testing.T, family int) error) func(t *testing.T) error {
		return func(t *testing.T) error { return f(t, family) }
	}
	bind := yesno
	bind.high = 3
	add("bind4", bind, ebpf.AttachCGroupInet4Bind, inet(unix.AF_INET, bindOnce))
	add("bind6", bind, ebpf.AttachCGroupInet6Bind, inet(unix.AF_INET6, bindOnce))
	add("connect4", yesno, ebpf.AttachCGroupInet4Connect, inet(unix.AF_INET, connectOnce))
	add("connect6", yesno, ebpf.AttachCGroupInet6Connect, inet(unix.AF_INET6, connectOnce))
	add("sendmsg4", yesno, ebpf.AttachCGroupUDP4Sendmsg, inet(unix.AF_INET, l.exchange))
	add("sendmsg6", yesno, ebpf.AttachCGroupUDP6Sendmsg, inet(unix.AF_INET6, l.exchange))
	add("recvmsg4", always, ebpf.AttachCGroupUDP4Recvmsg, inet(unix.AF_INET, l.exchange))
	add("recvmsg6", always, ebpf.AttachCGroupUDP6Recvmsg, inet(unix.AF_INET6, l.exchange))
	add("getpeername4", always, ebpf.AttachCgroupInet4GetPeername, inet(unix.AF_INET, peerOnce))
	add("getpeername6", always, ebpf.AttachCgroupInet6GetPeername, inet(unix.AF_INET6, peerOnce))
	add("getsockname4", always, ebpf.AttachCgroupInet4GetSockname, inet(unix.AF_INET, nameOnce))
	add("getsockname6", always, ebpf.AttachCgroupInet6GetSockname, inet(unix.AF_INET6, nameOnce))
	add("connect_unix", yesno, ebpf.AttachCgroupUnixConnect, unixConnect)
	add("sendmsg_unix", yesno, ebpf.AttachCgroupUnixSendmsg, unixExchange)
	add("recvmsg_unix", always, ebpf.AttachCgroupUnixRecvmsg, unixExchange)
	add("getpeername_unix", always, ebpf.AttachCgroupUnixGetpeername, unixPeer)
	add("getsockname_unix", always, ebpf.AttachCgroupUnixGetsockname, unixName)
	return all
}

func bindOnce(t *testing.T, family int) error {
	return unix.Bind(socket(t, family, unix.SOCK_DGRAM), address(family, 0))
}

func connectOnce(t *testing.T, family int) error {
	return unix.Connect(socket(t, family, unix.SOCK_DGRAM), address(family, 4000))
}

func peerOnce(t *testing.T, family int) error {
	fd := socket(t, family, unix.SOCK_DGRAM)
	require.NoError(t, unix.Connect(fd, address(family, 4000)))
	_, err := unix.Getpeername(fd)
	return err
}

func nameOnce(t *testing.T, family int) error {
	_, err := unix.Getsockname(socket(t, family, unix.SOCK_DGRAM))
	return err
}

// unixListener returns a bound Unix socket and its address, which is in the network namespace because a path would be
// too long (unix(7)).
func unixListener(t *testing.T, kind int) (int, unix.Sockaddr) {
	t.Helper()
	at := &unix.SockaddrUnix{Name: "@listener"}
	fd := socket(t, unix.AF_UNIX, kind)
	require.NoError(t, unix.Bind(fd, at))
	return fd, at
}

func unixConnect(t *testing.T) error {
	_, at := unixListener(t, unix.SOCK_DGRAM)
	return unix.Connect(socket(t, unix.AF_UNIX, unix.SOCK_DGRAM), at)
}

func unixExchange(t *testing.T) error {
	to, at := unixListener(t, unix.SOCK_DGRAM)
	from := socket(t, unix.AF_UNIX, unix.SOCK_DGRAM)
	// The kernel does not pass a sender without an address to programs at the receiver.
	require.NoError(t, unix.Bind(from, &unix.SockaddrUnix{Name: "@sender"}))
	if err := unix.Sendto(from, []byte("x"), 0, at); err != nil {
		return err
	}
	var buffer [8]byte
	_, _, err := unix.Recvfrom(to, buffer[:], 0)
	return err
}

func unixPeer(t *testing.T) error {
	_, at := unixListener(t, unix.SOCK_DGRAM)
	fd := socket(t, unix.AF_UNIX, unix.SOCK_DGRAM)
	require.NoError(t, unix.Connect(fd, at))
	_, err := unix.Getpeername(fd)
	return err
}

func unixName(t *testing.T) error {
	fd, _ := unixListener(t, unix.SOCK_DGRAM)
	_, err := unix.Getsockname(fd)
	return err
}
