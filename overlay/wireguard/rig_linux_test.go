package wireguard_test

import (
	"bytes"
	"context"
	"fmt"
	"hash/crc32"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
	"golang.zx2c4.com/wireguard/wgctrl"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/wireguard"
	"github.com/cnikit/cnikit/reconcile"
)

const patience = time.Minute

// baseConfig selects the kernel's device in a guest, and wireguard-go on any other kernel.
func baseConfig(t testing.TB) wireguard.Config {
	testenv.Root(t)
	if os.Getenv("CNIKIT_GUEST") != "" || os.Getenv("CNIKIT_WIREGUARD") == "kernel" {
		return wireguard.Config{}
	}
	tun, err := os.OpenFile("/dev/net/tun", os.O_RDWR, 0)
	testenv.Need(t, "/dev/net/tun", err)
	require.NoError(t, tun.Close())
	testenv.Need(t, "the directory for the sockets of wireguard-go", os.MkdirAll("/var/run/wireguard", 0o755))
	return wireguard.Config{Userspace: filepath.Join(testenv.Peers(t, "golang.zx2c4.com/wireguard"), "wireguard")}
}

// configFor returns the configuration of a node, and ends its wireguard-go with the test. All nodes share the directory
// of the sockets, so their devices have different names.
func configFor(t testing.TB, c wireguard.Config, netNS, dir string) wireguard.Config {
	c.NetNS, c.KeyFile = netNS, filepath.Join(dir, "keys", "wireguard.key")
	c.Device = fmt.Sprintf("wg%08x", crc32.ChecksumIEEE(fmt.Append(nil, os.Getpid(), t.Name(), netNS)))
	t.Cleanup(func() {
		backend, err := wireguard.New(c)
		require.NoError(t, err)
		assert.NoError(t, backend.Cleanup(context.Background()))
		assert.NoError(t, backend.Close())
	})
	return c
}

func eventually(t testing.TB, what string, try func() error) {
	t.Helper()
	for end := time.Now().Add(patience); ; time.Sleep(10 * time.Millisecond) {
		err := try()
		if err == nil {
			return
		}
		require.True(t, time.Now().Before(end), "%s: %v", what, err)
	}
}

func until(t testing.TB, what string, holds func() bool) {
	t.Helper()
	eventually(t, what, func() error {
		if !holds() {
			return os.ErrDeadlineExceeded
		}
		return nil
	})
}

// A space is a network namespace.
type space struct {
	t    testing.TB
	ns   *cnitest.Namespace
	conn *nl.Conn
}

func newSpace(t testing.TB) *space {
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Remove() })
	handle, err := netns.Open(ns.Path())
	require.NoError(t, err)
	defer func() { _ = handle.Close() }()
	conn, err := nl.OpenIn(handle)
	require.NoError(t, err)
	t.Cleanup(conn.Close)
	s := &space{t, ns, conn}
	s.set("net/ipv6/conf/default/accept_dad", "0")
	s.set("net/ipv4/ip_forward", "1")
	return s
}

func (s *space) set(key, value string) {
	_, err := s.conn.SetSysctl(key, value)
	require.NoError(s.t, err)
}

func (s *space) link(name string) netlink.Link {
	link, err := s.conn.Link(name)
	require.NoError(s.t, err)
	return link
}

func (s *space) address(link string, prefixes ...string) {
	for _, p := range prefixes {
		require.NoError(s.t, s.conn.ReplaceAddr(s.link(link), &netlink.Addr{IPNet: ipNet(p), Flags: unix.IFA_F_NODAD}))
	}
}

func (s *space) gateways(addresses ...string) {
	for _, a := range addresses {
		require.NoError(s.t, s.conn.AddRoute(&netlink.Route{Gw: net.ParseIP(a)}))
	}
}

func (s *space) ping(to string, size int) error {
	_, err := s.ns.Ping(s.t.Context(), cnitest.Ping{
		To: netip.MustParseAddr(to), Size: size, DontFragment: true, Timeout: 200 * time.Millisecond,
	})
	return err
}

// control calls do with a client for WireGuard, as another program would.
func (s *space) control(do func(*wgctrl.Client) error) {
	require.NoError(s.t, s.ns.Do(func() error {
		c, err := wgctrl.New()
		if err != nil {
			return err
		}
		defer func() { _ = c.Close() }()
		return do(c)
	}))
}

func ipNet(text string) *net.IPNet {
	p := netip.MustParsePrefix(text)
	return &net.IPNet{IP: p.Addr().AsSlice(), Mask: net.CIDRMask(p.Bits(), p.Addr().BitLen())}
}

// A cluster has nodes with one dual-stack pod each.
type cluster struct {
	t        testing.TB
	base     wireguard.Config
	underlay *cnitest.Underlay
	nodes    []*node
}

func newCluster(t testing.TB) *cluster {
	base := baseConfig(t)
	return &cluster{t: t, base: base, underlay: newUnderlay(t)}
}

func newUnderlay(t testing.TB) *cnitest.Underlay {
	underlay, err := cnitest.NewUnderlay(newSpace(t).ns, 1500)
	require.NoError(t, err)
	return underlay
}

// pair returns two running nodes that reach each other.
func pair(t testing.TB) (c *cluster, a, b *node) {
	c = newCluster(t)
	a, b = c.add(), c.add()
	c.start(a, b)
	a.reaches(b)
	return c, a, b
}

type node struct {
	*space
	pod    *space
	pods   []string     // the addresses of the pod
	has    []netip.Addr // the addresses of the node
	record overlay.Node
	config wireguard.Config

	filtered bool
	backend  *wireguard.Backend
	agent    *overlay.Agent
	log      lockedBuffer
	stop     func()
}

// add returns a node on the common link. It has default routes, so a packet without a better route leaves in clear.
func (c *cluster) add() *node {
	n := c.addAt(c.underlay, fmt.Sprintf("192.0.2.%d/24", len(c.nodes)+1))
	n.address("eth0", fmt.Sprintf("2001:db8::%d/64", len(c.nodes)))
	for _, router := range []string{"192.0.2.254", "2001:db8::ffff"} {
		require.NoError(c.t, n.conn.SetNeighbor(&netlink.Neigh{
			LinkIndex: n.link("eth0").Attrs().Index, IP: net.ParseIP(router), HardwareAddr: net.HardwareAddr{2, 0, 0, 0, 0, 1},
		}))
		n.gateways(router)
	}
	return n
}

func (c *cluster) addAt(link *cnitest.Underlay, address string) *node {
	t, i, prefix := c.t, len(c.nodes)+1, netip.MustParsePrefix(address)
	v4, v6 := fmt.Sprintf("10.1.%d.", i), fmt.Sprintf("fd00:1:%d::", i)
	n := &node{space: newSpace(t), pod: newSpace(t), pods: []string{v4 + "2", v6 + "2"}, record: overlay.Node{
		Name: fmt.Sprint("node", i), UID: fmt.Sprint("uid", i), Created: time.Unix(int64(i), 0).UTC(),
		Addresses: []string{prefix.Addr().String()}, PodCIDRs: []string{v4 + "0/24", v6 + "/64"},
	}}
	n.has = []netip.Addr{prefix.Addr()}
	n.config = configFor(t, c.base, n.ns.Path(), t.TempDir())
	n.set("net/ipv6/conf/all/forwarding", "1")
	require.NoError(t, link.Join(t.Context(), n.ns, "eth0", prefix))
	attrs := netlink.NewLinkAttrs()
	attrs.Name, attrs.MTU = "pod0", 1500
	require.NoError(t, n.conn.AddLink(&netlink.Veth{
		LinkAttrs: attrs, PeerName: "eth0", PeerNamespace: netlink.NsFd(n.pod.conn.NS().Fd()),
	}))
	n.set("net/ipv6/neigh/pod0/retrans_time_ms", "50")
	n.pod.set("net/ipv6/neigh/eth0/retrans_time_ms", "50")
	require.NoError(t, n.conn.SetUp(n.link("pod0")))
	require.NoError(t, n.pod.conn.SetUp(n.pod.link("eth0")))
	n.address("pod0", v4+"1/24", v6+"1/64")
	n.pod.address("eth0", v4+"2/24", v6+"2/64")
	n.pod.gateways(v4+"1", v6+"1")
	c.nodes = append(c.nodes, n)
	return n
}

// start runs the agents of nodes, and publishes their values.
func (c *cluster) start(nodes ...*node) {
	for _, n := range nodes {
		n.run(reconcile.Options{})
	}
	c.deliver()
	c.publish(nodes...)
}

func (c *cluster) publish(nodes ...*node) {
	for _, n := range nodes {
		tunnel, data := n.backend.Describe().Advertise()
		n.record.Tunnel, n.record.Data = tunnel.String(), data
	}
	c.deliver()
}

func (c *cluster) records() (all []overlay.Node) {
	for _, n := range c.nodes {
		all = append(all, n.record)
	}
	return all
}

// deliver passes all records to the running agents, and waits for them.
func (c *cluster) deliver() {
	for _, n := range c.nodes {
		if n.agent != nil {
			n.agent.Tracker.Replace(c.records())
		}
	}
	for _, n := range c.nodes {
		if n.agent != nil {
			n.wait()
		}
	}
}

// silent is a source for tests that call the tracker themselves.
type silent struct{}

func (silent) Run(ctx context.Context, _ overlay.Sink) error {
	<-ctx.Done()
	return nil
}

// run starts an agent without a resync, so that Watch has to find each drift.
func (n *node) run(o reconcile.Options) {
	var err error
	n.backend, err = wireguard.New(n.config)
	require.NoError(n.t, err)
	o.Resync, o.HoldFor = -1, 100*time.Millisecond
	o.Log = slog.New(slog.NewTextHandler(&n.log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	var whole overlay.Backend = n.backend
	if n.filtered {
		whole, err = filter.New(whole, filter.Config{NetNS: n.config.NetNS})
		require.NoError(n.t, err)
	}
	n.agent, err = overlay.NewAgent(silent{}, whole, overlay.RunOptions{
		Tracker: overlay.TrackerOptions{Local: overlay.Local{NodeName: n.record.Name, Addresses: n.has}},
		Engine:  o,
	})
	require.NoError(n.t, err)
	ctx, cancel := context.WithCancel(context.Background())
	ended, agent, backend := make(chan error), n.agent, n.backend
	go func() { ended <- agent.Run(ctx) }()
	n.stop = sync.OnceFunc(func() {
		cancel()
		assert.NoError(n.t, <-ended)
		assert.NoError(n.t, backend.Close())
		n.agent = nil
	})
	n.t.Cleanup(n.stop)
}

func (n *node) wait() {
	n.t.Helper()
	ctx, cancel := context.WithTimeout(n.t.Context(), patience)
	defer cancel()
	require.NoError(n.t, n.agent.Engine.Wait(ctx))
}

func (n *node) reaches(to *node) {
	n.t.Helper()
	for _, pod := range to.pods {
		eventually(n.t, n.record.Name+" reaches "+pod, func() error { return n.pod.ping(pod, 0) })
	}
}

func (n *node) device() (d *wgtypes.Device) {
	n.control(func(c *wgctrl.Client) (err error) {
		d, err = c.Device(n.config.Device)
		return err
	})
	return d
}

func (n *node) configure(change wgtypes.Config) {
	n.control(func(c *wgctrl.Client) error { return c.ConfigureDevice(n.config.Device, change) })
}

func (n *node) plan() reconcile.Plan {
	plan, err := n.agent.Engine.Plan(n.t.Context())
	require.NoError(n.t, err)
	return plan
}

type lockedBuffer struct {
	mu     sync.Mutex
	buffer bytes.Buffer
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buffer.Write(p)
}

func (b *lockedBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buffer.String()
}

func newKey(t testing.TB) wgtypes.Key {
	key, err := wgtypes.GeneratePrivateKey()
	require.NoError(t, err)
	return key
}
