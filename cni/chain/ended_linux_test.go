package chain

import (
	"fmt"
	"log/slog"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestANamespaceThatWeCannotEnterHasNotEnded(t *testing.T) {
	if !testenv.OwnUser(t) { // which hides the namespaces of the machine's processes
		return
	}
	container := exec.Command("sleep", "600")
	container.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET}
	require.NoError(t, container.Start())
	defer func() {
		_ = container.Process.Kill()
		_ = container.Wait()
	}()

	cached := hostRefs{netns: t.TempDir() + "/removed", ifName: "eth0"}
	require.True(t, cached.namespaceEnded("/proc/self/ns/net"))

	testenv.DropSysAdmin(t)
	require.False(t, cached.namespaceEnded("/proc/self/ns/net"))
}

// An ioctl that names an absent link makes the kernel run modprobe.
func TestPairedDoesNotAskEthtool(t *testing.T) {
	testenv.Root(t)
	testenv.Kernel(t, testenv.Veth)
	path := filepath.Join(t.TempDir(), "host")
	mountNamespace(t, path, "link add end type veth peer name peer")

	require.NoError(t, netns.Within(path, func() error {
		if err := denyEthtool(); err != nil {
			return err
		}
		for name, want := range map[string]bool{"end": true, "lo": false, "gone": false, "a-name-that-is-too-long": false} {
			assert.Equal(t, want, paired(name), name)
		}
		return nil
	}))
}

// denyEthtool makes each ethtool request of the calling thread fail.
func denyEthtool() error {
	runtime.LockOSThread() // The filter cannot be removed, so the thread must end with its goroutine.

	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // the number of the system call
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_IOCTL, Jf: 3},
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, K: 24}, // the second argument, on a little-endian machine
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SIOCETHTOOL, Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ERRNO | uint32(unix.EPERM)},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}

	_, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, 0, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return errno
	}
	return nil
}

// restarted returns a kit whose container c1 has lost its namespace, the container in a new one, and the kit's log.
func restarted(t *testing.T, l *List, plugins map[string]script) (*kit, Attachment, *strings.Builder) {
	t.Helper()
	k, log := newKit(t, false, plugins), new(strings.Builder)
	k.Log = slog.New(slog.NewTextHandler(log, nil))

	a := Attachment{ContainerID: "c1", NetNS: filepath.Join(t.TempDir(), "c1"), IfName: "eth0"}
	mountNamespace(t, a.NetNS)
	_, err := k.Add(t.Context(), l, a)
	require.NoError(t, err)
	k.forget()

	mountNamespace(t, a.NetNS)
	return k, a, log
}

// createInterface does what a real plugin's ADD would, on a kernel that needs it: before Linux 5.14 a namespace has no
// cookie, and only the interface shows that it is the container's.
func createInterface(t *testing.T, path string) {
	t.Helper()
	if identify(path).Cookie != 0 {
		return
	}
	runIP(t, path, ownMAC)
}

// Some plugins, such as the reference sbr, fail every DEL without a namespace.
func TestRestartAfterAFailedDel(t *testing.T) {
	if !testenv.OwnUser(t) { // which hides the namespaces of the machine's processes
		return
	}
	l := abc(t, "1.0.0")
	failingWith := func(code cni.Code) map[string]script {
		return map[string]script{"a": {}, "b": {cni.CommandDel: {Code: code, Msg: "no namespace"}}, "c": nil}
	}

	for _, code := range []cni.Code{cni.CodeInternal, cni.CodeInvalidEnvironment, cni.CodeInvalidConfig} {
		t.Run(fmt.Sprintf("code %d is a warning", code), func(t *testing.T) {
			k, a, log := restarted(t, l, failingWith(code))
			_, err := k.Add(t.Context(), l, a)
			require.NoError(t, err)

			release := k.seen()[2]
			assert.Empty(t, release.Inv.NetNS)
			assert.Contains(t, release.key(t, "prevResult"), "10.0.0.2")
			assert.Equal(t, []string{"DEL c", "DEL b", "DEL a", "ADD a", "ADD b", "ADD c"}, k.order())
			assert.Regexp(t, `level=WARN .*addresses=\[10.0.0.2/24\] .*plugin scripted-b`, log.String())

			createInterface(t, a.NetNS)
			require.NoError(t, k.Check(t.Context(), l, a))
			_, err = k.Add(t.Context(), l, a)
			require.ErrorIs(t, err, ErrAttached, "the record has the new namespace")
		})
	}

	for _, code := range []cni.Code{cni.CodeTryAgain, cni.CodeIO} {
		t.Run(fmt.Sprintf("code %d stops the ADD", code), func(t *testing.T) {
			plugins := failingWith(code)
			k, a, _ := restarted(t, l, plugins)
			_, err := k.Add(t.Context(), l, a)
			require.ErrorContains(t, err, "no namespace")
			assert.Equal(t, []string{"DEL c", "DEL b", "DEL a"}, k.order())

			clear(plugins["b"])
			_, err = k.Add(t.Context(), l, a)
			require.NoError(t, err)
			assert.Contains(t, k.seen()[0].key(t, "prevResult"), "10.0.0.2", "the record was kept")
			assert.Equal(t, []string{"DEL b", "ADD a", "ADD b", "ADD c"}, k.order())
		})
	}

	t.Run("another network's attachment stops the ADD", func(t *testing.T) {
		plugins := failingWith(cni.CodeInternal)
		k, a, _ := restarted(t, l, plugins)
		_, err := k.Add(t.Context(), otherNetwork(t), a)
		require.ErrorContains(t, err, "delete net/c1/eth0, whose network namespace is gone")
		assert.Equal(t, []string{"DEL c", "DEL b", "DEL a"}, k.order())
		assert.Equal(t, []string{"net/c1/eth0"}, k.keys())

		clear(plugins["b"])
		_, err = k.Add(t.Context(), otherNetwork(t), a)
		require.NoError(t, err)
		assert.Equal(t, []string{"other/c1/eth0"}, k.keys())
	})

	t.Run("the remains stay cached when the new ADD fails", func(t *testing.T) {
		plugins := failingWith(cni.CodeInternal)
		k, a, _ := restarted(t, l, plugins)
		plugins["a"][cni.CommandAdd] = reply{Code: cni.CodeInternal, Msg: "no address"}
		_, err := k.Add(t.Context(), l, a)
		require.ErrorContains(t, err, "no address")
		require.ErrorIs(t, k.Check(t.Context(), l, a), ErrIncomplete)
	})

	t.Run("with LibcniDirs", func(t *testing.T) {
		k, results := writingLibcni(t, failingWith(cni.CodeInternal))
		a := Attachment{ContainerID: "c1", NetNS: filepath.Join(t.TempDir(), "c1"), IfName: "eth0"}
		for range 2 {
			mountNamespace(t, a.NetNS)
			_, err := k.Add(t.Context(), l, a)
			require.NoError(t, err)
			assert.Equal(t, []string{"net-c1-eth0"}, namesIn(t, results))
			assert.Empty(t, namesIn(t, k.cache().dir))

			createInterface(t, a.NetNS)
			_, err = k.Add(t.Context(), l, a)
			require.ErrorIs(t, err, ErrAttached, "the file has the identity of the namespace")
		}
	})

	t.Run("a record of libcni is replaced", func(t *testing.T) {
		k := newKit(t, false, map[string]script{"a": {cni.CommandDel: {Code: cni.CodeInternal, Msg: "no namespace"}}})
		old := strings.Replace(libcniFile("net", "c1"), "{", `{"netns":"/absent",`, 1)
		k.LibcniDirs = []string{writeFiles(t, map[string]string{"results/net-c1-eth0": old})}
		a := Attachment{ContainerID: "c1", NetNS: filepath.Join(t.TempDir(), "c1"), IfName: "eth0"}
		mountNamespace(t, a.NetNS)

		_, err := k.Add(t.Context(), conflist(t, "1.0.0", "a"), a)
		require.NoError(t, err)
		assert.Equal(t, []string{"DEL a", "ADD a"}, k.order())

		now, err := readLibcni(filepath.Join(k.LibcniDirs[0], "results/net-c1-eth0"))
		require.NoError(t, err)
		assert.Equal(t, "[10.0.0.2/24]", fmt.Sprint(now.addresses()), "libcni must not get the old addresses")
	})
}
