package packetcost

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const patience = 2 * time.Minute

// These are the places of the server. The client is on the first node.
const (
	across  = "across"  // on the other node
	service = "service" // likewise, behind a ClusterIP
	local   = "local"   // on the same node
)

// The policy allows these ports between pods and to nodes.
const firstPort, lastPort = 7000, 7099

// A cluster has the two nodes of a row.
type cluster struct {
	t     testing.TB
	row   string
	nodes [2]*node
	port  int // the last one in use

	isolated    bool   // a policy selects all pods
	direct      bool   // packets between the nodes bypass the tunnel
	offloads    bool   // to a flowtable
	unsupported string // the reason why this kernel cannot run the row
}

type node struct {
	host
	number int
	addr   netip.Addr
	cidr   netip.Prefix
	pods   []host

	tenants []host // These are the pods of a layer 2 segment.
}

// A host is a node or a pod.
type host struct {
	t  testing.TB
	ns *cnitest.Namespace
}

func newHost(t testing.TB) host {
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Close() })
	h := host{t, ns}
	// A stream rests while the other rows have their turn. With a new slow start, it would send more packets.
	require.NoError(t, h.set("ipv4/tcp_slow_start_after_idle", "0"))
	return h
}

// feed runs a tool with lines as its input.
func (h host) feed(lines []string, tool string, args ...string) string {
	h.t.Helper()
	command := h.ns.Command(h.t.Context(), testenv.Tool(h.t, tool), args...)
	command.Stdin = strings.NewReader(strings.Join(lines, "\n") + "\n")
	out, err := command.CombinedOutput()
	require.NoError(h.t, err, "%s: %s", tool, out)
	return string(out)
}

func (h host) ip(commands ...string) {
	h.t.Helper()
	h.feed(commands, "ip", "-batch", "-")
}

func (h host) iptables(lines []string) {
	h.t.Helper()
	h.feed(lines, "iptables-nft-restore", "--noflush")
}

func (h host) set(sysctl, value string) error {
	return h.ns.Do(func() error { return os.WriteFile("/proc/sys/net/"+sysctl, []byte(value), 0) })
}

// newCluster returns two nodes of Kubernetes on a link, without a network for pods.
func newCluster(t testing.TB, row string) *cluster {
	testenv.Root(t)
	testenv.Kernel(t, testenv.Veth, testenv.Bridge, testenv.VXLAN)
	c := &cluster{t: t, row: row, port: firstPort}
	for i := range c.nodes {
		c.nodes[i] = &node{
			host: newHost(t), number: i + 1, addr: netip.AddrFrom4([4]byte{192, 0, 2, byte(i + 1)}),
			cidr: netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 244, byte(i + 1), 0}), 24),
		}
	}
	// The kernel reports the carrier of a pair a second later if both ends have the same index.
	c.nodes[0].ip("link add eth0 index 100 type veth peer name eth0 index 101 netns " + c.nodes[1].ns.Path())
	for _, n := range c.nodes {
		n.ip("link set eth0 up", fmt.Sprintf("address add %v/24 dev eth0", n.addr))
		testenv.Need(t, "the module br_netfilter", n.set("bridge/bridge-nf-call-iptables", "1"))
		require.NoError(t, n.set("ipv4/ip_forward", "1"))
		n.iptables(kubeProxyRules(c.nodes[1].address(firstPod)))
	}
	return c
}

// These are the last bytes of addresses in a Pod CIDR.
const (
	gateway  = 1
	firstPod = 2
)

func (n *node) address(last int) netip.Addr {
	bytes := n.cidr.Addr().As4()
	bytes[3] = byte(last)
	return netip.AddrFrom4(bytes)
}

// podCount returns 2 for the first node, and 1 for the other.
func (n *node) podCount() int { return 3 - n.number }

// paths waits until the network does its work, and returns a path for each place.
func (c *cluster) paths() []*path {
	a, b := c.nodes[0], c.nodes[1]
	if len(a.pods) == 0 {
		return []*path{{c.t, across, c.row, a.ns, b.ns, b.addr, &c.port}}
	}
	client, near, far := a.pods[0], a.pods[1], b.pods[0]
	own, nearAddr, farAddr := a.address(firstPod), a.address(firstPod+1), b.address(firstPod)
	c.await("a pod reaches the other node's", func() bool { return client.seenBy(far, farAddr, firstPort) == own })
	c.await("a pod reaches its neighbour", func() bool { return client.seenBy(near, nearAddr, firstPort) == own })
	c.await("a Service works", func() bool { return client.seenBy(far, serviceAddress(usedService), firstPort) == own })
	c.await("masquerading works", func() bool { return client.seenBy(b.host, b.addr, firstPort) == a.addr })
	for n, remote := range map[*node]netip.Addr{a: farAddr, b: own} {
		route := n.feed(nil, "ip", "route", "get", remote.String())
		require.Equal(c.t, c.direct, strings.Contains(route, " dev eth0 "), "row %s: %s", c.row, route)
	}
	if c.isolated {
		c.await("the first node denies", func() bool { return !client.seenBy(near, nearAddr, lastPort+1).IsValid() })
		c.await("the second node denies", func() bool { return !a.seenBy(far, farAddr, firstPort).IsValid() })
	}
	all := []*path{
		{c.t, across, c.row, client.ns, far.ns, farAddr, &c.port},
		{c.t, service, c.row, client.ns, far.ns, serviceAddress(usedService), &c.port},
		{c.t, local, c.row, client.ns, near.ns, nearAddr, &c.port},
	}
	if c.offloads {
		c.awaitOffload(all[0])
	}
	return append(all, c.segmentPaths()...)
}

// awaitOffload waits until both nodes route less than half of the packets of a connection.
func (c *cluster) awaitOffload(p *path) {
	conn, err := p.establish(unix.SOCK_STREAM)
	require.NoError(c.t, err)
	routed := func() (sum uint64) {
		for _, n := range c.nodes {
			counters, err := n.ns.Counters()
			require.NoError(c.t, err)
			require.Contains(c.t, counters, "IpForwDatagrams")
			sum += counters["IpForwDatagrams"]
		}
		return sum
	}
	c.await(p.place+" is offloaded", func() bool {
		before := routed()
		for range settling {
			require.NoError(c.t, conn.trip())
		}
		return routed()-before < settling // of two packets for each trip and node
	})
}

func (c *cluster) await(what string, done func() bool) {
	c.t.Helper()
	for deadline := time.Now().Add(patience); !done(); time.Sleep(50 * time.Millisecond) {
		require.True(c.t, time.Now().Before(deadline), "row %s: waited in vain until %s", c.row, what)
	}
}

// seenBy returns the source with which a datagram arrives at a server, or an invalid address if it does not at once.
func (h host) seenBy(server host, at netip.Addr, port uint16) netip.Addr {
	open := func(on host, port uint16) (conn *net.UDPConn) {
		require.NoError(h.t, on.ns.Do(func() (err error) {
			conn, err = net.ListenUDP("udp4", &net.UDPAddr{Port: int(port)})
			return err
		}))
		return conn
	}
	from, to := open(h, 0), open(server, port)
	defer from.Close()
	defer to.Close()
	if _, err := from.WriteToUDPAddrPort([]byte{0}, netip.AddrPortFrom(at, port)); err != nil {
		return netip.Addr{} // the route is missing
	}
	require.NoError(h.t, to.SetDeadline(time.Now().Add(100*time.Millisecond)))
	_, sender, err := to.ReadFromUDPAddrPort(make([]byte, 1))
	require.True(h.t, err == nil || errors.Is(err, os.ErrDeadlineExceeded), "receive: %v", err)
	return sender.Addr()
}
