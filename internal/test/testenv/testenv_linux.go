package testenv

import (
	"errors"
	"fmt"
	"io/fs"
	"math"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/wait"
)

// Root declares that the test creates network namespaces that are mounted at paths, and configures them.
// It needs root, or a user namespace with a mount namespace of its own.
func Root(t testing.TB) {
	t.Helper()
	kernelTier(t)
	dir, err := os.MkdirTemp("", "cnikit-probe-")
	if errors.Is(err, fs.ErrPermission) { // the owner of the directory may be a part of the problem
		Need(t, Namespaces, err)
	}
	if err != nil {
		t.Fatalf("make directory for probing: %v", err)
	}
	defer func() { _ = os.Remove(dir) }()
	path := filepath.Join(dir, "ns")
	ns, err := netns.Create(path)
	Need(t, Namespaces, err)
	_ = ns.Close()
	if err := netns.Remove(path); err != nil {
		t.Fatalf("clean up after probing: %v", err)
	}
}

// NetAdmin declares that the test creates anonymous network namespaces and configures them.
// It needs root, or a user namespace ("unshare -rn go test").
func NetAdmin(t testing.TB) {
	t.Helper()
	kernelTier(t)
	ns, err := netns.New()
	Need(t, Namespaces, err)
	_ = ns.Close()
}

// RealRoot declares that the test needs root outside user namespaces, as for loading any eBPF program.
func RealRoot(t testing.TB) {
	t.Helper()
	kernelTier(t)
	Need(t, "root on the host, mostly for eBPF", loadProgram(""))
}

// BPF declares that the test loads the programs of package datapath. It needs [RealRoot] and the eBPF of Linux 6.1.
func BPF(t testing.TB) {
	t.Helper()
	RealRoot(t)
	const callNewestHelper = "\x85\x00\x00\x00\xd0\x00\x00\x00" // bpf_ktime_get_tai_ns
	Probed(t, 6, 1, "the eBPF datapath", loadProgram(callNewestHelper))
}

// RunDir declares that the test creates files in /run, and returns a temporary directory there. "make test" gives a
// user namespace its own /run, but "unshare -rnm" does not.
func RunDir(t testing.TB) string {
	t.Helper()
	NetAdmin(t)
	dir, err := os.MkdirTemp("/run", "cnikit-test-")
	Need(t, "a writable /run, as in make test", err)

	t.Cleanup(func() {
		if err := os.RemoveAll(dir); err != nil {
			t.Error(err)
		}
	})
	return dir
}

// WireGuardGo declares that the test runs wireguard-go, and returns its path.
func WireGuardGo(t testing.TB) string {
	t.Helper()
	tun, err := os.OpenFile("/dev/net/tun", os.O_RDWR, 0)
	Need(t, "access to /dev/net/tun", err)
	_ = tun.Close()

	RunDir(t) // for its sockets
	return filepath.Join(Peers(t, "golang.zx2c4.com/wireguard"), "wireguard")
}

// LegacyIPTables declares that the test runs iptables-legacy, whose modules only real root can load.
func LegacyIPTables(t testing.TB) {
	t.Helper()
	NetAdmin(t)
	ns, err := netns.New()
	Need(t, Namespaces, err)
	defer func() { _ = ns.Close() }()

	for _, tool := range []string{"iptables-legacy", "ip6tables-legacy"} {
		list := exec.CommandContext(t.Context(), Tool(t, tool+"-save"), "-t", "nat")
		Need(t, "the modules of "+tool, ns.Do(list.Run))
	}
}

// WithoutPerfmon calls f on a thread that has only CAP_BPF and CAP_NET_ADMIN. The verifier then guards against leaks of
// pointers and against speculative execution.
func WithoutPerfmon(t testing.TB, f func()) {
	t.Helper()
	runtime.LockOSThread() // after a failure the thread ends with the test
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var all [2]unix.CapUserData
	if err := unix.Capget(&header, &all[0]); err != nil {
		t.Fatalf("read capabilities: %v", err)
	}
	few := all
	few[0].Effective, few[1].Effective = 1<<unix.CAP_NET_ADMIN, 1<<(unix.CAP_BPF-32)
	if err := unix.Capset(&header, &few[0]); err != nil {
		t.Fatalf("drop capabilities: %v", err)
	}
	f()
	if err := unix.Capset(&header, &all[0]); err != nil {
		t.Fatalf("restore capabilities: %v", err)
	}
	runtime.UnlockOSThread()
}

// loadProgram loads an XDP program that begins with some instructions, and closes it. The kernel identifies the
// attributes by position (union bpf_attr, BPF_PROG_LOAD).
func loadProgram(first string) error {
	const instructions = "\xb7\x00\x00\x00\x00\x00\x00\x00" + "\x95\x00\x00\x00\x00\x00\x00\x00" // r0 = 0; exit
	code, license := []byte(first+instructions), []byte("MIT\x00")
	var pinner runtime.Pinner // a growing stack would move them
	defer pinner.Unpin()
	pinner.Pin(&code[0])
	pinner.Pin(&license[0])

	attr := struct {
		programType, count uint32
		code, license      uint64
	}{
		unix.BPF_PROG_TYPE_XDP, uint32(len(code) / 8),
		uint64(uintptr(unsafe.Pointer(&code[0]))), uint64(uintptr(unsafe.Pointer(&license[0]))),
	}
	fd, _, errno := unix.Syscall(unix.SYS_BPF, unix.BPF_PROG_LOAD, uintptr(unsafe.Pointer(&attr)), unsafe.Sizeof(attr))
	if errno == unix.EAGAIN { // a signal interrupted the verifier
		return loadProgram(first)
	}
	if errno != 0 {
		return fmt.Errorf("load program: %w", errno)
	}
	return unix.Close(int(fd))
}

// Probe creates a link of the kind in a temporary network namespace.
func Probe(f Feature) error {
	ns, err := netns.New()
	if err != nil {
		return err
	}
	defer func() { _ = ns.Close() }()
	conn, err := nl.OpenIn(ns)
	if err != nil {
		return err
	}
	defer conn.Close()
	attrs := netlink.NewLinkAttrs()
	attrs.Name = "probe"
	if f == IPVLAN || f == MACVLAN || f == VLAN {
		if attrs.ParentIndex, err = addParent(conn); err != nil {
			return fmt.Errorf("parent for the probe: %w", err)
		}
	}
	link, known := map[Feature]netlink.Link{
		Bridge:  &netlink.Bridge{LinkAttrs: attrs},
		Dummy:   &netlink.Dummy{LinkAttrs: attrs},
		IFB:     &netlink.Ifb{LinkAttrs: attrs},
		IPVLAN:  &netlink.IPVlan{LinkAttrs: attrs, Mode: netlink.IPVLAN_MODE_L2},
		MACVLAN: &netlink.Macvlan{LinkAttrs: attrs, Mode: netlink.MACVLAN_MODE_BRIDGE},
		Veth:    &netlink.Veth{LinkAttrs: attrs, PeerName: "peer"},
		VLAN:    &netlink.Vlan{LinkAttrs: attrs, VlanId: 2},
		VRF:     &netlink.Vrf{LinkAttrs: attrs, Table: 100},
		VXLAN:   &netlink.Vxlan{LinkAttrs: attrs, VxlanId: 1, Port: 4789},

		Netkit:    nl.Netkit{Veth: &netlink.Veth{LinkAttrs: attrs, PeerName: "peer"}},
		WireGuard: &netlink.Wireguard{LinkAttrs: attrs},
	}[f]
	if !known {
		return fmt.Errorf("no probe for feature %q", string(f))
	}
	return conn.AddLink(link)
}

func addParent(conn *nl.Conn) (int, error) {
	attrs := netlink.NewLinkAttrs()
	attrs.Name = "parent"
	if err := conn.AddLink(&netlink.Veth{LinkAttrs: attrs, PeerName: "other"}); err != nil {
		return 0, err
	}
	link, err := conn.Link(attrs.Name)
	if err != nil {
		return 0, err
	}
	return link.Attrs().Index, nil
}

// ownProcess is the environment variable with the name of the test that runs in a process of its own.
const ownProcess = "CNIKIT_TEST_OWN_PROCESS"

// OwnUser runs the test again, in a process with its own user, network and mount namespaces, and returns true there.
// The test can set limits of the kernel there that affect only itself. In the first process OwnUser returns false after
// the second has passed, and the test must return at once:
//
//	if !testenv.OwnUser(t) {
//		return
//	}
func OwnUser(t testing.TB) bool {
	t.Helper()
	return own(t, NetAdmin, &syscall.SysProcAttr{
		Cloneflags:  syscall.CLONE_NEWUSER | syscall.CLONE_NEWNET | syscall.CLONE_NEWNS,
		UidMappings: idMappings("/proc/self/uid_map", os.Getuid()),
		GidMappings: idMappings("/proc/self/gid_map", os.Getgid()),
	})
}

// idMappings lets root keep all IDs of its namespace, because it has no power over the files of an unmapped user, such
// as the home directory under sudo. Anyone else may map only their own ID.
func idMappings(file string, own int) []syscall.SysProcIDMap {
	const needed = 1<<unix.CAP_SETUID | 1<<unix.CAP_SETGID
	var caps [2]unix.CapUserData
	_ = unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &caps[0]) // none after an error

	text, err := os.ReadFile(file)
	if err != nil || own != 0 || caps[0].Effective&needed != needed {
		return []syscall.SysProcIDMap{{HostID: own, Size: 1}}
	}

	var mappings []syscall.SysProcIDMap
	for line := range strings.Lines(string(text)) {
		var first, outside, size int64
		_, _ = fmt.Sscan(line, &first, &outside, &size) // the kernel wrote it
		mappings = append(mappings,
			syscall.SysProcIDMap{ContainerID: int(first), HostID: int(first), Size: int(min(size, math.MaxInt))})
	}
	return mappings
}

// OwnMounts is [OwnUser] for a test that changes mounts, as root.
func OwnMounts(t testing.TB) bool {
	t.Helper()
	return own(t, Root, &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS})
}

// OwnProcess is [OwnUser] for a test that changes its whole process, as [DropSysAdmin] does. The process has a network
// namespace of its own.
func OwnProcess(t testing.TB) bool {
	t.Helper()
	return own(t, NetAdmin, &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET})
}

// DropSysAdmin makes setns(2), unshare(2) and bpf(2) fail for the rest of the process's life, as they do in a container
// without CAP_SYS_ADMIN. A seccomp filter reaches all threads at once, which capset(2) does not.
func DropSysAdmin(t testing.TB) {
	t.Helper()
	const equals = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // the number of the system call
		{Code: equals, K: unix.SYS_BPF, Jt: 3},
		{Code: equals, K: unix.SYS_SETNS, Jt: 2},
		{Code: equals, K: unix.SYS_UNSHARE, Jt: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(unix.EPERM)},
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	_, _, errno := unix.Syscall(unix.SYS_SECCOMP,
		unix.SECCOMP_SET_MODE_FILTER, unix.SECCOMP_FILTER_FLAG_TSYNC, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		Need(t, "seccomp filters", errno)
	}
}

func own(t testing.TB, needs func(testing.TB), attr *syscall.SysProcAttr) bool {
	t.Helper()
	if os.Getenv(ownProcess) == t.Name() {
		return true
	}
	needs(t)
	levels := strings.Split(regexp.QuoteMeta(t.Name()), "/")
	//nolint:gosec // this program
	cmd := exec.CommandContext(t.Context(), "/proc/self/exe", "-test.v", "-test.run=^"+strings.Join(levels, "$/^")+"$")
	cmd.Env = append(os.Environ(), ownProcess+"="+t.Name())
	cmd.SysProcAttr = attr
	out, err := cmd.CombinedOutput()
	if cmd.Process == nil {
		Need(t, "namespaces of its own", err)
		return false
	}
	if err == nil && strings.Contains(string(out), "--- SKIP: "+t.Name()+" (") {
		t.Skipf("in namespaces of its own:\n%s", out)
	}
	if err != nil || !strings.Contains(string(out), "--- PASS: "+t.Name()) {
		t.Fatalf("in namespaces of its own: %v\n%s", err, out)
	}
	return false
}

// ReadOnly makes a path below /proc/sys of the namespace read-only for this process, see [OwnMounts].
func ReadOnly(t testing.TB, ns *netns.NS, path string) {
	t.Helper()
	err := ns.Do(func() error {
		if err := unix.Mount(path, path, "", unix.MS_BIND|unix.MS_REC, ""); err != nil {
			return err
		}
		return unix.Mount("", path, "", unix.MS_BIND|unix.MS_REMOUNT|unix.MS_RDONLY, "")
	})
	if err != nil {
		t.Fatalf("make %s read-only: %v", path, err)
	}
}

// Router sends router advertisements (RFC 4861, section 4.2) from a link of the namespace, ten per second,
// until the test ends: for a default route, and for addresses in the prefix if that is valid. The first advertisement
// is sent when the link has its link-local address.
func Router(t testing.TB, ns *netns.NS, link string, prefix netip.Prefix) {
	t.Helper()
	var fd int
	err := ns.Do(func() (err error) {
		iface, err := net.InterfaceByName(link)
		if err != nil {
			return err
		}
		if fd, err = unix.Socket(unix.AF_INET6, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_ICMPV6); err != nil {
			return err
		}
		if err = unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_MULTICAST_HOPS, 255); err != nil {
			return err
		}
		return unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_MULTICAST_IF, iface.Index)
	})
	if err != nil {
		t.Fatalf("start router on %s: %v", link, err)
	}
	var sending sync.WaitGroup
	t.Cleanup(sending.Wait)
	sending.Go(func() {
		defer func() { _ = unix.Close(fd) }()
		for more := true; more; more = wait.Sleep(t.Context(), 100*time.Millisecond) {
			_ = unix.Sendto(fd, advertisement(prefix), 0, &unix.SockaddrInet6{Addr: netip.IPv6LinkLocalAllNodes().As16()})
		}
	})
}

// advertisement returns a message without the checksum, which the kernel adds.
func advertisement(prefix netip.Prefix) []byte {
	const minutes30 = 1800 >> 8
	message := []byte{134, 0, 0, 0, 64, 0, minutes30, 1800 & 0xff, 0, 0, 0, 0, 0, 0, 0, 0}
	if !prefix.IsValid() {
		return message
	}
	const onLinkAutonomous = 0xc0
	message = append(message, 3, 4, byte(prefix.Bits()), onLinkAutonomous, 0, 1, 0, 0, 0, 0, 64, 0, 0, 0, 0, 0)
	return append(message, prefix.Masked().Addr().AsSlice()...)
}
