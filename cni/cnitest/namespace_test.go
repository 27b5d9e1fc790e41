package cnitest_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// run runs an operator's command inside a namespace: the fixtures are tested against
// changes by another program.
func run(t *testing.T, n *cnitest.Namespace, args ...string) {
	t.Helper()
	tool := testenv.Tool(t, args[0])
	out, err := n.Command(t.Context(), tool, args[1:]...).CombinedOutput()
	require.NoError(t, err, "%v: %s", args, out)
}

func newNamespace(t *testing.T) *cnitest.Namespace {
	t.Helper()
	testenv.NetAdmin(t)
	n, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, n.Remove()) })
	return n
}

// addresses of the two members of [newPair].
var (
	loopback        = netip.MustParseAddr("127.0.0.1")
	first, second   = netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")
	first6, second6 = netip.MustParseAddr("2001:db8::1"), netip.MustParseAddr("2001:db8::2")
)

// newPair joins two namespaces by an underlay, with IPv6 addresses too.
func newPair(t *testing.T, mtu int) (a, b *cnitest.Namespace) {
	t.Helper()
	testenv.Kernel(t, testenv.Veth, testenv.Bridge)
	underlay, err := cnitest.NewUnderlay(newNamespace(t), mtu)
	require.NoError(t, err)
	a, b = newNamespace(t), newNamespace(t)
	require.NoError(t, underlay.Join(t.Context(), a, "eth0", netip.PrefixFrom(first, 24)))
	require.NoError(t, underlay.Join(t.Context(), b, "eth0", netip.PrefixFrom(second, 24)))
	run(t, a, "ip", "addr", "add", first6.String()+"/64", "dev", "eth0", "nodad")
	run(t, b, "ip", "addr", "add", second6.String()+"/64", "dev", "eth0", "nodad")
	awaitAddress(t, a, first6, "eth0")
	awaitAddress(t, b, second6, "eth0")
	return a, b
}

// awaitAddress waits until the kernel has completed a new IPv6 address in the background.
func awaitAddress(t *testing.T, n *cnitest.Namespace, addr netip.Addr, dev string) {
	t.Helper()
	route := fmt.Sprintf("route ipv6 %s/128 dev %s type 2", addr, dev)
	require.Eventually(t, func() bool { return strings.Contains(look(t, n).String(), route) },
		time.Minute, time.Millisecond)
}

// bothFamilies runs a test for each address of the second member.
func bothFamilies(t *testing.T, test func(t *testing.T, to netip.Addr)) {
	t.Helper()
	t.Run("ipv4", func(t *testing.T) { test(t, second) })
	t.Run("ipv6", func(t *testing.T) { test(t, second6) })
}

func TestNamespace(t *testing.T) {
	t.Run("anonymous: code and processes run inside", func(t *testing.T) {
		n := newNamespace(t)
		require.Contains(t, n.Name(), "netns-")
		var inside string
		require.NoError(t, n.Do(func() (err error) {
			inside, err = os.Readlink("/proc/thread-self/ns/net")
			return err
		}))
		outside, err := os.Readlink("/proc/self/ns/net")
		require.NoError(t, err)
		require.NotEqual(t, outside, inside)

		out, err := n.Command(t.Context(), "readlink", "/proc/self/ns/net").Output()
		require.NoError(t, err)
		require.Equal(t, inside, strings.TrimSpace(string(out)))
	})
	t.Run("anonymous: other processes can open its path", func(t *testing.T) {
		n := newNamespace(t)
		out, err := newNamespace(t).Command(t.Context(), testenv.Tool(t, "nsenter"), "--net="+n.Path(), "readlink",
			"/proc/self/ns/net").CombinedOutput()
		require.NoError(t, err, "%s", out)
		inside, err := n.Command(t.Context(), "readlink", "/proc/self/ns/net").Output()
		require.NoError(t, err)
		require.Equal(t, string(inside), string(out))
	})
	t.Run("the loopback is up", func(t *testing.T) {
		_, err := newNamespace(t).Ping(t.Context(), cnitest.Ping{To: loopback})
		require.NoError(t, err)
	})
}

func TestMountedNamespace(t *testing.T) {
	testenv.Root(t)
	dir := filepath.Join(t.TempDir(), "netns")
	n, err := cnitest.CreateNamespace(dir, "lab-a")
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, n.Remove()) })
	require.Equal(t, filepath.Join(dir, "lab-a"), n.Path())

	t.Run("create/taken name", func(t *testing.T) {
		_, err := cnitest.CreateNamespace(dir, "lab-a")
		require.ErrorIs(t, err, fs.ErrExist)
	})
	t.Run("find/by prefix", func(t *testing.T) {
		found, err := cnitest.FindNamespaces(dir, "lab-")
		require.NoError(t, err)
		require.Equal(t, []string{n.Path()}, found)
		found, err = cnitest.FindNamespaces(dir, "other-")
		require.NoError(t, err)
		require.Empty(t, found)
		found, err = cnitest.FindNamespaces(filepath.Join(dir, "absent"), "")
		require.NoError(t, err)
		require.Empty(t, found)
	})
	t.Run("open/the same namespace", func(t *testing.T) {
		again, err := cnitest.OpenNamespace(n.Path())
		require.NoError(t, err)
		defer func() { require.NoError(t, again.Close()) }()
		one, err := n.State()
		require.NoError(t, err)
		other, err := again.State()
		require.NoError(t, err)
		require.Empty(t, one.Diff(other))
	})
	t.Run("remove/idempotent", func(t *testing.T) {
		require.NoError(t, n.Remove())
		require.NoFileExists(t, n.Path())
		require.NoError(t, n.Remove())
		require.NoError(t, cnitest.RemoveNamespace(n.Path()))
	})
}

func TestProcesses(t *testing.T) {
	n := newNamespace(t)
	found, err := n.Processes()
	require.NoError(t, err)
	require.Empty(t, found, "a process with a handle on the namespace does not live in it")

	polite := n.Command(t.Context(), "sleep", "1000")
	require.NoError(t, polite.Start())
	stubborn := n.Command(t.Context(), "sh", "-c", "trap '' TERM; sleep 1000 & echo ready; exec sleep 1000")
	ready, err := stubborn.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, stubborn.Start())
	_, err = bufio.NewReader(ready).ReadString('\n')
	require.NoError(t, err)

	found, err = n.Processes()
	require.NoError(t, err)
	require.Len(t, found, 3, "two processes and the child of one")
	require.Contains(t, found, cnitest.Process{PID: polite.Process.Pid, Command: "sleep 1000"})

	ended, err := n.EndProcesses(200 * time.Millisecond)
	require.NoError(t, err)
	require.Len(t, ended, 3)
	require.Equal(t, syscall.SIGTERM, signalOf(t, polite))
	require.Equal(t, syscall.SIGKILL, signalOf(t, stubborn))
	ended, err = n.EndProcesses(200 * time.Millisecond)
	require.NoError(t, err)
	require.Empty(t, ended)
}

func signalOf(t *testing.T, c *cnitest.Cmd) syscall.Signal {
	t.Helper()
	require.Error(t, c.Wait())
	status, ok := c.ProcessState.Sys().(syscall.WaitStatus)
	require.True(t, ok)
	return status.Signal()
}

func TestSupports(t *testing.T) {
	testenv.Kernel(t, testenv.Bridge, testenv.Veth, testenv.VXLAN)
	require.NoError(t, cnitest.Supports("bridge", "veth", "vxlan"))
	for _, f := range []testenv.Feature{testenv.Dummy, testenv.IPVLAN, testenv.MACVLAN, testenv.VLAN, testenv.VRF} {
		err := cnitest.Supports(string(f)) // some kernels lack features
		require.True(t, err == nil || errors.Is(err, syscall.EOPNOTSUPP), err)
	}
	require.ErrorContains(t, cnitest.Supports("veth", "wormhole"), "the kernel's wormhole")
}

func TestExecutor(t *testing.T) {
	node := newNamespace(t)
	want, err := node.Command(t.Context(), "readlink", "/proc/self/ns/net").Output()
	require.NoError(t, err)
	inv := cni.Invocation{
		Command: cni.CommandStatus, Env: os.Environ(),
		Config: []byte(`{"cniVersion":"1.1.0","name":"lan","type":"where"}`),
	}

	t.Run("a built-in plugin runs inside", func(t *testing.T) {
		var inside string
		where := cni.Plugin[struct{}]{
			Type: "where",
			Add:  func(context.Context, *cni.Request[struct{}]) (*cni.Result, error) { return &cni.Result{}, nil },
			Del:  cni.NoState[struct{}], Check: cni.NoState[struct{}], GC: cni.NoState[struct{}],
			Status: func(context.Context, *cni.Request[struct{}]) (err error) {
				inside, err = os.Readlink("/proc/thread-self/ns/net")
				return err
			},
		}
		_, err := node.Executor(cni.Builtin{"where": where.Handler()}).Execute(t.Context(), "where", inv)
		require.NoError(t, err)
		require.Equal(t, string(want), inside+"\n")
	})
	t.Run("an executable runs inside", func(t *testing.T) {
		inv := inv
		inv.Path = []string{t.TempDir()}
		saw := filepath.Join(inv.Path[0], "saw")
		script := "#!/bin/sh\nreadlink /proc/self/ns/net >" + saw + "\n"
		require.NoError(t, os.WriteFile(filepath.Join(inv.Path[0], "where"), []byte(script), 0o755))
		_, err := node.Executor(cni.Exec{}).Execute(t.Context(), "where", inv)
		require.NoError(t, err)
		inside, err := os.ReadFile(saw)
		require.NoError(t, err)
		require.Equal(t, string(want), string(inside))
	})
	t.Run("errors of the plugin come back as they are", func(t *testing.T) {
		_, err := node.Executor(cni.Builtin{}).Execute(t.Context(), "where", inv)
		require.ErrorIs(t, err, cni.ErrPluginNotFound)
	})
	t.Run("a namespace that is closed is an error, not the caller's own", func(t *testing.T) {
		closed, err := cnitest.NewNamespace()
		require.NoError(t, err)
		require.NoError(t, closed.Close())
		_, err = closed.Executor(panics{}).Execute(t.Context(), "where", inv)
		require.Error(t, err)
	})
}

type panics struct{}

func (panics) Execute(context.Context, string, cni.Invocation) ([]byte, error) {
	panic("it ran")
}
