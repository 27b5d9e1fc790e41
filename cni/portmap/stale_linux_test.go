package portmap_test

import (
	"os"
	"runtime"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// flow sends a datagram from the world to port 8080 of the node, and returns when the server behind it has answered.
func (n *node) flow(t *testing.T) {
	t.Helper()
	require.NoError(t, n.ns.Do(func() error { // the flow must outlast a slow test
		return os.WriteFile("/proc/sys/net/netfilter/nf_conntrack_udp_timeout", []byte("3600"), 0o644)
	}))
	_, err := n.world.ask("udp", "192.0.2.1:8080")
	require.NoError(t, err)
	require.True(t, n.tracks(t))
}

// tracks reports whether the node's connection tracking has a UDP flow to its port 8080.
func (n *node) tracks(t *testing.T) (found bool) {
	t.Helper()
	require.NoError(t, conntrack.Delete(n.ns.NS, func(f conntrack.Flow) bool {
		found = found || f.Protocol == unix.IPPROTO_UDP && f.Orig.Dst.Port() == 8080
		return false
	}))
	return found
}

// The next container with the address of a dead one does not get its packets, even without a mapping for that address.
func TestAddressWithoutPortsEndsStaleMappings(t *testing.T) {
	t.Parallel()
	for name, config := range map[string]map[string]any{
		"no ports": nil, "ports of the other family": mapped(":::7070:80"),
	} {
		t.Run(name, func(t *testing.T) {
			n := newNode(t)
			a, other := n.container(t, "a", "10.1.0.5/24", "fd01::5/64"), n.container(t, "other", "10.1.0.6/24")
			a.serve(t, 80)
			n.must(t, cni.CommandAdd, other, mapped("9090:80"))
			before := n.rules(t)
			ports := mapped("0.0.0.0:8080:80", "0.0.0.0:8080:80/udp")
			n.must(t, cni.CommandAdd, a, ports)
			n.flow(t)

			b := *a
			b.id = "b"
			n.must(t, cni.CommandAdd, &b, map[string]any{"name": "isolated"}) // networks may have the same addresses
			n.must(t, cni.CommandCheck, a, ports)

			n.must(t, cni.CommandAdd, &b, config)
			_, err := n.world.ask("tcp", "192.0.2.1:8080")
			require.ErrorIs(t, err, unix.ECONNREFUSED)
			require.False(t, n.tracks(t))
			n.must(t, cni.CommandDel, &b)
			require.Equal(t, before, n.rules(t))
			n.must(t, cni.CommandCheck, other, mapped("9090:80"))
		})
	}
}

// A DEL has removed the mappings and is killed before it reaches the connection tracking.
func TestFlowsEndAfterKilledDel(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		config  map[string]any
		command cni.Command
		id      string
	}{
		"repeated DEL":     {nil, cni.CommandDel, "a"},
		"without snat":     {map[string]any{"snat": false}, cni.CommandDel, "a"},
		"GC":               {map[string]any{"cni.dev/valid-attachments": []any{}}, cni.CommandGC, "a"},
		"ADD without port": {nil, cni.CommandAdd, "b"},
		"ADD with a port":  {mapped("7070:80"), cni.CommandAdd, "b"},
	} {
		t.Run(name, func(t *testing.T) {
			n := newNode(t)
			a := n.container(t, "a", "10.1.0.5/24")
			a.serve(t, 80)
			n.must(t, cni.CommandAdd, a, test.config, mapped("192.0.2.1:8080:80/udp"))
			n.flow(t)
			require.NoError(t, n.ns.Do(func() error {
				p, err := nat.OpenPortMap()
				if err != nil {
					return err
				}
				defer p.Close()
				return p.Delete(nat.Owner{Network: "pods", ContainerID: "a", IfName: "eth0"})
			}))
			require.True(t, n.tracks(t))

			next := *a
			next.id = test.id
			n.must(t, test.command, &next, test.config)
			require.False(t, n.tracks(t))
			if test.command == cni.CommandAdd {
				n.must(t, cni.CommandDel, &next)
			}
			require.Zero(t, n.rules(t))
		})
	}
}

// The mapping of another container has the same port at another address of the node.
func TestDelSparesFlowsOfOthers(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	a, b := n.container(t, "a", "10.1.0.5/24"), n.container(t, "b", "10.1.0.6/24")
	a.serve(t, 80)
	n.must(t, cni.CommandAdd, a, mapped("192.0.2.1:8080:80/udp"))
	n.flow(t)
	n.must(t, cni.CommandAdd, b, mapped("192.0.2.2:8080:80/udp"))
	n.must(t, cni.CommandDel, b)
	n.must(t, cni.CommandDel, b)
	require.True(t, n.tracks(t))
}

// callWithoutNetfilter is call on a thread on which socket(2) fails for netfilter.
func (n *node) callWithoutNetfilter(t *testing.T, errno unix.Errno, command cni.Command,
	c *space, configs ...map[string]any,
) error {
	t.Helper()
	const load, equal = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, unix.BPF_JMP | unix.BPF_JEQ
	filter := []unix.SockFilter{ // number, domain and protocol in a little-endian seccomp_data
		{Code: load}, {Code: equal, K: unix.SYS_SOCKET, Jf: 5},
		{Code: load, K: 16}, {Code: equal, K: unix.AF_NETLINK, Jf: 3},
		{Code: load, K: 32}, {Code: equal, K: unix.NETLINK_NETFILTER, Jf: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(errno)},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
	}
	var refused error
	faulty := *n
	faulty.prepare = func() error {
		runtime.LockOSThread() // and never unlocked: the thread ends, with its filter
		program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
		if _, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, 0,
			uintptr(unsafe.Pointer(&program))); errno != 0 {
			refused = errno
		}
		return refused
	}
	_, err := faulty.call(command, c, configs...)
	testenv.Need(t, "seccomp filters", refused)
	return err
}

func TestContainerWithoutPortsDoesNotNeedNftables(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	a := n.container(t, "a", "10.1.0.5/24")
	for _, errno := range []unix.Errno{unix.EPROTONOSUPPORT, unix.EPERM} {
		require.NoError(t, n.callWithoutNetfilter(t, errno, cni.CommandAdd, a))
		require.Error(t, n.callWithoutNetfilter(t, errno, cni.CommandAdd, a, mapped("8080:80")))
	}
}

// Most containers do not have ports. Their ADDs do not wait for each other.
func TestContainerWithoutPortsDoesNotLock(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	a, b := n.container(t, "a", "10.1.0.5/24"), n.container(t, "b", "10.1.0.6/24")
	n.must(t, cni.CommandAdd, a, mapped("8080:80"))
	unlock, err := n.Lock(t.Context())
	require.NoError(t, err)
	defer unlock()
	n.must(t, cni.CommandAdd, b)
}

func TestDelOnANodeWithoutPortsDoesNotLock(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	a := n.container(t, "a", "10.1.0.5/24")
	n.must(t, cni.CommandAdd, a)

	unlock, err := n.Lock(t.Context())
	require.NoError(t, err)
	defer unlock()
	n.must(t, cni.CommandDel, a)
}
