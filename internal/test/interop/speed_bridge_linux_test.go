package interop_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// scenario is the state and the configuration of a node.
type scenario struct {
	name       string
	fs         string // of the leases
	masquerade string // the reference plugin's backend, which it would otherwise probe for; "": no masquerading
	dualStack  bool
	pods       int // that are attached already
}

// BenchmarkBesideBridge attaches and deletes containers in four ways, on one bridge for each scenario:
// with the reference plugins bridge and host-local, with this project's plugin, whose IPAM plugin is built in,
// and with the bare netlink requests, from a running process and from a minimal executable.
//
// It reports medians in milliseconds, and the ratios of this project's plugin to the reference.
// CPU is the time of the processes of an ADD and its DEL; start is the time in which this project's plugin answers
// VERSION, and announce the time in which the kernel floods one gratuitous ARP.
func BenchmarkBesideBridge(b *testing.B) {
	paths, minimal := bridgePaths(b), cacheDir(b, "minimal")
	command(b, "go", "build", "-o", filepath.Join(minimal, "bridge"), "./testdata/minimal")
	minimal = installed(b, minimal)
	scenarios := []scenario{
		{name: "plain", fs: "tmpfs"},
		{name: "disk", fs: "disk"},
		{name: "ipMasq", fs: "tmpfs", masquerade: "iptables"},
		{name: "ipMasq-nftables", fs: "tmpfs", masquerade: "nftables"},
		{name: "500-pods", fs: "tmpfs", pods: 500},
	}
	var all []measurement
	for _, s := range scenarios {
		ours, reference := s.node(b, paths, "ours"), s.node(b, paths, "reference")
		ours.fill(b, s.pods)
		reference.ns = ours.ns
		require.NoError(b, os.CopyFS(reference.leases, os.DirFS(ours.leases)))
		for name, way := range map[string]attacher{
			"reference": reference, "ours": ours, "netlink": newBareNode(b, ours.ns),
			"minimal": pluginNode{ns: ours.ns, path: minimal},
		} {
			all = append(all, measurement{s.name, func(times samples) { times.attach(b, name, way) }})
		}
		all = append(all, measurement{s.name, func(times samples) {
			_, start, err := ours.exec("VERSION", &timedPod{ns: ours.ns})
			require.NoError(b, err)
			times.add("start", start.wall)
		}})
	}
	times := interleave(42, all)
	for _, s := range scenarios {
		b.Run(s.name, times[s.name].report)
	}
}

// BenchmarkDeleteBesideConnections reports the CPU time of a dual-stack DEL on a node with 100,000 conntrack entries.
func BenchmarkDeleteBesideConnections(b *testing.B) {
	paths, s := bridgePaths(b), scenario{name: "connections", fs: "tmpfs", dualStack: true}
	host := newNS(b)
	trackConnections(b, host, 50_000)

	var all []measurement
	for name := range paths {
		n := s.node(b, paths, name)
		n.ns = host
		all = append(all, measurement{s.name, func(times samples) {
			pod := &timedPod{ns: newNS(b)}
			_, err := n.add(pod)
			require.NoError(b, err)

			del, err := n.del(pod)
			require.NoError(b, err)
			times.add(name+"-CPU", del.cpu)
		}})
	}
	interleave(11, all)[s.name].report(b)
}

// trackConnections creates conntrack entries in both IP families.
func trackConnections(b *testing.B, ns *netns.NS, perFamily int) {
	const setUp = `ip link set lo up &&
		nft 'table inet t { chain c { type filter hook output priority 0; ct state new; }; }' &&
		echo 600 >/proc/sys/net/netfilter/nf_conntrack_udp_timeout`
	require.NoError(b, ns.Do(exec.Command("sh", "-c", setUp).Run))

	for _, ip := range []net.IP{{127, 0, 0, 1}, net.IPv6loopback} {
		require.NoError(b, ns.Do(func() error {
			socket, err := net.ListenUDP("udp", &net.UDPAddr{IP: ip})
			if err != nil {
				return err
			}
			defer socket.Close()

			for port := 1; port <= perFamily && err == nil; port++ {
				_, err = socket.WriteTo([]byte{0}, &net.UDPAddr{IP: ip, Port: port})
			}
			return err
		}))
	}
}

// attach measures one ADD and its DEL.
func (s samples) attach(b *testing.B, name string, way attacher) {
	// The kernel's waits end at a tick of its clock. Without a random pause, each command would start at the same
	// distance from one.
	pause := func() { time.Sleep(rand.N(10 * time.Millisecond)) }
	pod := &timedPod{ns: newNS(b)}
	pause()
	add, err := way.add(pod)
	require.NoError(b, err)
	pause()
	del, err := way.del(pod)
	require.NoError(b, err)
	s.add(name+"-ADD", add.wall)
	s.add(name+"-DEL", del.wall)
	if add.cpu > 0 {
		s.add(name+"-CPU", add.cpu+del.cpu)
	} else {
		s.add(name+"-announce", add.announce)
	}
}

func (s samples) report(b *testing.B) {
	b.ReportMetric(0, "ns/op") // of all rounds
	for name, times := range s {
		b.ReportMetric(milliseconds(median(times)), name+"-ms")
		if what, ok := strings.CutPrefix(name, "ours-"); ok {
			b.ReportMetric(float64(median(times))/float64(median(s["reference-"+what])), what+"-ratio")
		}
	}
}

// attacher is a way to attach containers to a node.
type attacher interface {
	add(*timedPod) (cost, error)
	del(*timedPod) (cost, error)
}

type cost struct{ wall, cpu, announce time.Duration }

type timedPod struct {
	number int
	ns     *netns.NS
	result []byte       // of a plugin
	link   netlink.Link // without a plugin
}

// newNS returns a namespace that lasts to the end: its removal would disturb the next measurement.
func newNS(b *testing.B) *netns.NS {
	ns, err := netns.New()
	require.NoError(b, err)
	b.Cleanup(func() { _ = ns.Close() })
	return ns
}

func bridgePaths(b *testing.B) map[string]string {
	testenv.Root(b)
	const plugins = "github.com/containernetworking/plugins/plugins/"
	reference := testenv.Peers(b, plugins+"ipam/host-local", plugins+"main/bridge")
	return map[string]string{"reference": installed(b, reference), "ours": installed(b, buildOurs(b))}
}

// installed copies the executables of a directory, as an installer does. A file that the linker has just written starts
// half a millisecond more slowly than its copy, which would count against the program that was built last.
func installed(b *testing.B, dir string) string {
	to := b.TempDir()
	require.NoError(b, os.CopyFS(to, os.DirFS(dir)))
	syscall.Sync()
	return to
}

// pluginNode executes the plugin bridge of a directory.
type pluginNode struct {
	ns                 *netns.NS
	path, leases, keys string
}

func (s scenario) node(b *testing.B, paths map[string]string, name string) pluginNode {
	parent := parentOn(b, s.fs)
	require.NotEmpty(b, parent, "no directory is on %s", s.fs)
	ipam := map[string]string{"reference": "host-local", "ours": "cnikit-ipam"}[name]
	leases := dataDir(b, parent)
	ranges := `"subnet":"10.1.0.0/16"`
	if s.dualStack {
		ranges = `"ranges":[[{` + ranges + `}],[{"subnet":"fd00:1::/64"}]]`
	}

	keys := fmt.Sprintf(`"cniVersion":"1.0.0","name":"pods","type":"bridge","isGateway":true,
		"ipam":{"type":%q,"dataDir":%q,%s}`, ipam, leases, ranges)
	if s.masquerade != "" {
		keys += fmt.Sprintf(`,"ipMasq":true,"ipMasqBackend":%q`, s.masquerade)
	}
	return pluginNode{ns: newNS(b), path: paths[name], leases: leases, keys: keys}
}

// fill creates the bridge, and attaches containers that stay.
func (n pluginNode) fill(b *testing.B, pods int) {
	var last *timedPod
	for i := range pods + 1 {
		last = &timedPod{number: 1 + i, ns: newNS(b)}
		_, err := n.add(last)
		require.NoError(b, err)
	}
	_, err := n.del(last)
	require.NoError(b, err)
	if pods > 0 {
		time.Sleep(3 * time.Second) // new containers flood the bridge with IPv6 multicast
	}
}

func (n pluginNode) add(pod *timedPod) (c cost, err error) {
	pod.result, c, err = n.exec("ADD", pod)
	return c, err
}

func (n pluginNode) del(pod *timedPod) (cost, error) {
	n.keys += `,"prevResult":` + string(pod.result)
	_, c, err := n.exec("DEL", pod)
	return c, err
}

func (n pluginNode) exec(command string, pod *timedPod) (out []byte, c cost, err error) {
	cmd := exec.Command(filepath.Join(n.path, "bridge"))
	cmd.Env = []string{"CNI_COMMAND=" + command, fmt.Sprint("CNI_CONTAINERID=c", pod.number), "CNI_IFNAME=eth0",
		"CNI_NETNS=" + pod.ns.Path(), "CNI_PATH=" + n.path, "PATH=" + os.Getenv("PATH")}
	cmd.Stdin = strings.NewReader("{" + n.keys + "}")
	err = n.ns.Do(func() (err error) {
		c.wall = took(func() { out, err = cmd.Output() })
		return err
	})
	if err != nil {
		return nil, c, fmt.Errorf("%s: %w: %s", command, err, out)
	}
	c.cpu = cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime() // with its children
	return out, c, nil
}

// bareNode sends only the requests that create a running port with an address, through open sockets.
type bareNode struct {
	conn   *nl.Conn
	bridge netlink.Link
}

func newBareNode(b *testing.B, ns *netns.NS) bareNode {
	conn, err := nl.OpenIn(ns)
	require.NoError(b, err)
	b.Cleanup(conn.Close)
	bridge, err := conn.Link("cni0")
	require.NoError(b, err)
	return bareNode{conn, bridge}
}

func (n bareNode) add(pod *timedPod) (cost, error) {
	inside, err := nl.OpenIn(pod.ns)
	if err != nil {
		return cost{}, err
	}
	defer inside.Close()
	attrs := netlink.LinkAttrs{Name: fmt.Sprint("veth", pod.number), MasterIndex: n.bridge.Attrs().Index}
	pod.link = &netlink.Veth{LinkAttrs: attrs, PeerName: "eth0", PeerNamespace: netlink.NsFd(pod.ns.Fd())}
	eth0 := &netlink.Device{LinkAttrs: netlink.LinkAttrs{Name: "eth0"}}
	addr := &netlink.Addr{IPNet: &net.IPNet{IP: net.IP{10, 1, 255, 250}, Mask: net.CIDRMask(16, 32)}}
	start := time.Now()
	err = n.conn.AddLink(pod.link)
	if err == nil {
		err = inside.AddAddr(eth0, addr)
	}
	if err == nil {
		err = inside.SetUp(eth0)
	}
	if err == nil {
		err = n.conn.SetUp(pod.link)
	}
	for port := (nl.BridgePort{}); err == nil && port.State != nl.PortForwarding; {
		port, err = n.conn.BridgePort(pod.link)
	}
	c := cost{wall: time.Since(start)}
	if err == nil {
		err = inside.SetARPNotify(eth0)
	}
	c.announce = took(func() { err = errors.Join(err, inside.SetMAC(eth0, net.HardwareAddr{2, 0, 0, 0, 0, 1})) })
	return c, err
}

func (n bareNode) del(pod *timedPod) (c cost, err error) {
	c.wall = took(func() { err = n.conn.DelLink(pod.link) })
	return c, err
}
