package attach_test

import (
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// childRole is the environment variable that makes the test binary a child process of a test.
const childRole = "CNIKIT_ATTACH_CHILD"

func TestMain(m *testing.M) {
	var err error
	switch role := os.Getenv(childRole); role {
	case "":
		os.Exit(m.Run())
	case "socket":
		err = sendSocket()
	default:
		err = runAgent(role)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func child(role string) *exec.Cmd {
	cmd := exec.Command("/proc/self/exe")
	// A signal for preemption would restart a step, which then counts twice.
	cmd.Env = append(os.Environ(), childRole+"="+role, "GORACE=atexit_sleep_ms=0", "GODEBUG=asyncpreemptoff=1")
	return cmd
}

// must returns a function that ends the test if the call has failed, and otherwise returns its result.
func must[T any](value T, err error) func(testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		require.NoError(t, err)
		return value
	}
}

func failure[T any](_ T, err error) error { return err }

// wire is a pair of interfaces in two namespaces, with a bpffs. The far end sends, and the near end has the programs.
type wire struct {
	paths
	near, far        *netns.NS
	sender, receiver net.Conn
}

// paths are the parts of a wire that another process needs.
type paths struct {
	Index                      int
	NetNS, Root, Cgroup, Array string
}

func needTCX(t testing.TB) {
	t.Helper()
	testenv.Since(t, 6, 6, "TCX")
}

// newWire returns a wire that has the hook points of the kinds, and of a veth.
func newWire(t testing.TB, kinds ...kind) *wire {
	t.Helper()
	if slices.Contains(kinds, tcx) {
		needTCX(t)
	}
	w := &wire{paths: paths{Root: bpffs(t) + "/acme"}, near: newNamespace(t), far: newNamespace(t)}
	w.NetNS = w.near.Path()
	attrs := netlink.NewLinkAttrs()
	attrs.Name = "eth0"
	var pair netlink.Link = &netlink.Veth{LinkAttrs: attrs, PeerName: "eth1", PeerNamespace: netlink.NsFd(w.far.Fd())}
	if slices.Contains(kinds, netkit) {
		peer := netlink.NewLinkAttrs()
		peer.Name, peer.Namespace = "eth1", netlink.NsFd(w.far.Fd())
		kit := &netlink.Netkit{LinkAttrs: attrs, Mode: netlink.NETKIT_MODE_L2}
		kit.SetPeerAttrs(&peer)
		pair = kit
	}
	configure(t, w.near, func(c *nl.Conn) error { return c.AddLink(pair) })
	w.Index = pair.Attrs().Index
	for i, ns := range []*netns.NS{w.near, w.far} {
		configure(t, ns, func(c *nl.Conn) error {
			end := must(c.Link(fmt.Sprint("eth", i)))(t)
			if err := c.AddAddr(end, must(netlink.ParseAddr(fmt.Sprintf("192.0.2.%d/24", i+1)))(t)); err != nil {
				return err
			}
			return c.SetUp(end)
		})
	}
	if slices.Contains(kinds, cgroup) {
		w.Cgroup = newCgroup(t)
	}
	if slices.Contains(kinds, tailCall) {
		w.addCaller(t)
	}
	w.connect(t)
	return w
}

func configure(t testing.TB, ns *netns.NS, fn func(*nl.Conn) error) {
	t.Helper()
	conn := must(nl.OpenIn(ns))(t)
	defer conn.Close()
	require.NoError(t, fn(conn))
}

func newNamespace(t testing.TB) *netns.NS {
	ns := must(netns.Create(filepath.Join(t.TempDir(), "netns")))(t)
	t.Cleanup(func() { removeNamespace(t, ns) })
	return ns
}

func removeNamespace(t testing.TB, ns *netns.NS) {
	ns.Close()
	assert.NoError(t, netns.Remove(ns.Path()))
}

func bpffs(t testing.TB) string {
	testenv.BPF(t)
	testenv.Root(t)
	dir := t.TempDir()
	require.NoError(t, unix.Mount("none", dir, "bpf", 0, ""))
	t.Cleanup(func() { assert.NoError(t, unix.Unmount(dir, unix.MNT_DETACH)) })
	return dir
}

// newCgroup creates an empty cgroup.
func newCgroup(t testing.TB) string {
	dir, err := "", errors.New("not mounted")
	for line := range strings.Lines(string(must(os.ReadFile("/proc/self/mounts"))(t))) {
		if fields := strings.Fields(line); fields[2] == "cgroup2" && err != nil {
			dir, err = os.MkdirTemp(fields[1], "cnikit-test-")
		}
	}
	testenv.Need(t, "a writable cgroup2 file system", err)
	t.Cleanup(func() { os.Remove(dir) })
	return dir
}

// addCaller pins an array, and attaches a program that continues in its first entry.
func (w *wire) addCaller(t testing.TB) {
	spec := single(ebpf.SchedCLS, "caller", append(jump("array"), exit(-1)...))
	spec.Maps = map[string]*ebpf.MapSpec{"array": {Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 2}}
	g := must(temporary(t).Apply(bare(t, spec),
		attach.Points{attach.Clsact{Interface: w.Index, NetNS: w.NetNS, Priority: 99}: "caller"}))(t)
	w.Array = filepath.Dir(w.Root) + "/array"
	require.NoError(t, g.Collection.Maps["array"].Pin(w.Array))
}

func dial() (*net.UDPConn, error) {
	return net.DialUDP("udp4", nil, &net.UDPAddr{IP: net.IP{192, 0, 2, 1}, Port: 9})
}

func (w *wire) connect(t testing.TB) {
	require.NoError(t, w.near.Do(func() (err error) {
		w.receiver, err = net.ListenUDP("udp4", &net.UDPAddr{Port: 9})
		return err
	}))
	require.NoError(t, w.far.Do(func() (err error) {
		if w.Cgroup == "" {
			w.sender, err = dial()
		} else {
			w.sender = socketIn(t, w.Cgroup)
		}
		return err
	}))
	t.Cleanup(func() {
		w.sender.Close()
		w.receiver.Close()
	})
	require.Eventually(t, func() bool { // the kernel starts the queues of a new link later
		_, _ = w.sender.Write([]byte{0})
		_ = w.receiver.SetReadDeadline(time.Now().Add(100 * time.Millisecond))
		return failure(w.receiver.Read(make([]byte, 1))) == nil
	}, time.Minute, time.Millisecond)
}

// socketIn returns a socket of a cgroup. A socket stays in the cgroup of its creator, so the test process
// does not move.
func socketIn(t testing.TB, cgroup string) net.Conn {
	dir := must(os.Open(cgroup))(t)
	defer dir.Close()
	pair := must(unix.Socketpair(unix.AF_UNIX, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0))(t)
	defer unix.Close(pair[0])
	cmd := child("socket")
	cmd.ExtraFiles, cmd.Stderr = []*os.File{os.NewFile(uintptr(pair[1]), "")}, os.Stderr
	defer cmd.ExtraFiles[0].Close()
	cmd.SysProcAttr = &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(dir.Fd())}
	require.NoError(t, cmd.Run())
	rights := make([]byte, unix.CmsgSpace(4))
	_, _, _, _, err := unix.Recvmsg(pair[0], make([]byte, 1), rights, unix.MSG_CMSG_CLOEXEC)
	require.NoError(t, err)
	file := os.NewFile(uintptr(must(unix.ParseUnixRights(&must(unix.ParseSocketControlMessage(rights))(t)[0]))(t)[0]), "")
	defer file.Close()
	return must(net.FileConn(file))(t)
}

func sendSocket() error {
	socket, err := dial()
	if err != nil {
		return err
	}
	file, err := socket.File()
	if err != nil {
		return err
	}
	defer file.Close()
	return unix.Sendmsg(3, []byte{0}, unix.UnixRights(int(file.Fd())), nil, 0)
}

// run runs commands, separated by "; ", and returns the standard output of the last one. On standard error,
// "ip link show" reports the files in /run/netns that other processes are creating or removing.
func run(t testing.TB, ns *netns.NS, lines string) string {
	t.Helper()
	var out []byte
	for line := range strings.SplitSeq(lines, "; ") {
		words := strings.Fields(line)
		cmd := exec.Command(testenv.Tool(t, words[0]), words[1:]...)
		var stderr strings.Builder
		cmd.Stderr = &stderr
		err := ns.Do(func() (err error) {
			out, err = cmd.Output()
			return err
		})
		require.NoError(t, err, "%s: %s", line, &stderr)
	}
	return string(out)
}

func (w *wire) open(t testing.TB, name string) *attach.Attachment {
	t.Helper()
	a := must(attach.Open(t.Context(), w.Root, name))(t)
	t.Cleanup(func() { a.Close() })
	return a
}

func temporary(t testing.TB) *attach.Attachment {
	t.Helper()
	testenv.BPF(t)
	a := must(attach.OpenTemporary())(t)
	t.Cleanup(func() { a.Close() })
	return a
}

// names returns the names of the programs at a point.
func names(t testing.TB, point attach.Point) string {
	t.Helper()
	var all []string
	for _, p := range must(attach.Programs(point))(t) {
		all = append(all, p.Name)
	}
	return strings.Join(all, " ")
}

func files(t testing.TB, dir string) (all []string) {
	t.Helper()
	for _, file := range must(os.ReadDir(dir))(t) {
		all = append(all, file.Name())
	}
	return all
}

func idOf(t testing.TB, p *ebpf.Program) ebpf.ProgramID {
	id, _ := must(p.Info())(t).ID()
	return id
}

// requireRuns checks that exactly these points run the programs of the generation, by the status and by the
// kernel's lists.
func requireRuns(t testing.TB, a *attach.Attachment, g *attach.Generation, points attach.Points) {
	t.Helper()
	var want []attach.PointStatus
	for point, name := range points {
		id := idOf(t, g.Collection.Programs[name])
		want = append(want, attach.PointStatus{Point: point, Program: name, ID: id, Generation: g.Number})
		same := slices.DeleteFunc(must(attach.Programs(point))(t), func(p attach.Program) bool { return p.Name != name })
		require.Equal(t, []attach.Program{{ID: id, Name: name}}, same, "%v", point)
	}
	status := must(a.Status())(t)
	require.Equal(t, g.Number, status.Generation)
	require.ElementsMatch(t, want, status.Points)
}
