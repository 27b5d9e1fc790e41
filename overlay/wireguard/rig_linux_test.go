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
	"golang.zx2c4.com/wireguard/wgctrl"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/wireguard"
	"github.com/cnikit/cnikit/reconcile"
)

// baseConfig selects the kernel's device if there is one, and wireguard-go otherwise.
func baseConfig(t testing.TB) wireguard.Config {
	testenv.Root(t)
	c := wireguard.Config{PodRanges: wireguard.SampleRanges()}
	if testenv.Probe(testenv.WireGuard) != nil {
		c.Userspace = testenv.WireGuardGo(t)
	}
	return c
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

func ping(from *rig.Host, to string, size int) error {
	_, err := from.Ping(from.T.Context(), cnitest.Ping{
		To: netip.MustParseAddr(to), Size: size, DontFragment: true, Timeout: 200 * time.Millisecond,
	})
	return err
}

// control calls do with a client for WireGuard, as another program would.
func (n *node) control(do func(*wgctrl.Client) error) {
	n.In(func() error {
		c, err := wgctrl.New()
		if err != nil {
			return err
		}
		defer func() { _ = c.Close() }()
		return do(c)
	})
}

func ipNet(text string) *net.IPNet { return inet.IPNet(netip.MustParsePrefix(text)) }

// A cluster has nodes with one dual-stack pod each.
type cluster struct {
	t        testing.TB
	base     wireguard.Config
	underlay *cnitest.Underlay
	nodes    []*node
}

func newCluster(t testing.TB) *cluster {
	base := baseConfig(t)
	underlay, _ := rig.NewUnderlay(t, 1500)
	return &cluster{t: t, base: base, underlay: underlay}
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
	*rig.Host
	pod    *rig.Host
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

// add returns a node on the common link. It has default routes, so a packet without a better route leaves unencrypted.
func (c *cluster) add() *node {
	n := c.addAt(c.underlay, fmt.Sprintf("192.0.2.%d/24", len(c.nodes)+1))
	n.Up("eth0", fmt.Sprintf("2001:db8::%d/64", len(c.nodes)))
	for _, router := range []string{"192.0.2.254", "2001:db8::ffff"} {
		require.NoError(c.t, n.Conn.SetNeighbor(&netlink.Neigh{
			LinkIndex: n.Link("eth0").Attrs().Index, IP: net.ParseIP(router), HardwareAddr: net.HardwareAddr{2, 0, 0, 0, 0, 1},
		}))
		n.Gateways(router)
	}
	return n
}

func (c *cluster) addAt(link *cnitest.Underlay, address string) *node {
	t, i, prefix := c.t, len(c.nodes)+1, netip.MustParsePrefix(address)
	v4, v6 := fmt.Sprintf("10.1.%d.", i), fmt.Sprintf("fd00:1:%d::", i)
	n := &node{Host: rig.NewHost(t), pod: rig.NewHost(t), pods: []string{v4 + "2", v6 + "2"}, record: overlay.Node{
		Name: fmt.Sprint("node", i), UID: fmt.Sprint("uid", i), Created: time.Unix(int64(i), 0).UTC(),
		Addresses: []string{prefix.Addr().String()}, PodCIDRs: []string{v4 + "0/24", v6 + "/64"},
	}}
	n.has = []netip.Addr{prefix.Addr()}
	n.config = configFor(t, c.base, n.Path(), t.TempDir())
	n.Forward()
	n.Join(link, address)
	n.Veth("pod0", n.pod, "eth0")
	n.Sysctl("net/ipv6/neigh/pod0/retrans_time_ms", "50")
	n.pod.Sysctl("net/ipv6/neigh/eth0/retrans_time_ms", "50")
	n.Up("pod0", v4+"1/24", v6+"1/64")
	n.pod.Up("eth0", v4+"2/24", v6+"2/64")
	n.pod.Gateways(v4+"1", v6+"1")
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
	require.NoError(n.T, err)
	o.Resync, o.HoldFor = -1, 100*time.Millisecond
	o.Log = slog.New(slog.NewTextHandler(&n.log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	var whole overlay.Backend = n.backend
	if n.filtered {
		whole, err = filter.New(whole, filter.Config{NetNS: n.config.NetNS})
		require.NoError(n.T, err)
	}
	n.agent, err = overlay.NewAgent(silent{}, whole, overlay.RunOptions{
		Tracker: overlay.TrackerOptions{Local: overlay.Local{NodeName: n.record.Name, Addresses: n.has}},
		Engine:  o,
	})
	require.NoError(n.T, err)
	stop, backend := rig.Background(n.T, n.agent.Run), n.backend
	n.stop = sync.OnceFunc(func() {
		stop()
		assert.NoError(n.T, backend.Close())
		n.agent = nil
	})
	n.T.Cleanup(n.stop)
}

func (n *node) wait() {
	n.T.Helper()
	rig.Settle(n.T, n.agent.Engine)
}

func (n *node) reaches(to *node) {
	n.T.Helper()
	for _, pod := range to.pods {
		rig.Retry(n.T, n.record.Name+" reaches "+pod, func() error { return ping(n.pod, pod, 0) })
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
	plan, err := n.agent.Engine.Plan(n.T.Context())
	require.NoError(n.T, err)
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
