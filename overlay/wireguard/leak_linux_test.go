package wireguard_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/overlay/wireguard"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	agentVariable = "CNIKIT_TEST_AGENT"
	payload       = "the secret of a pod"
)

// An order makes the test binary an agent.
type order struct {
	Node, Topology, Ready string
	VXLAN                 bool
	Config                wireguard.Config
}

func TestMain(m *testing.M) {
	if text := os.Getenv(agentVariable); text != "" {
		fmt.Fprintln(os.Stderr, serve(text))
		os.Exit(1)
	}
	os.Exit(m.Run())
}

// serve creates the file Ready when pods may start.
func serve(text string) error {
	var o order
	if err := json.Unmarshal([]byte(text), &o); err != nil {
		return err
	}
	var backend overlay.Backend
	backend, err := wireguard.New(o.Config)
	if o.VXLAN {
		backend, err = vxlan.New(vxlan.Config{Device: o.Config.Device})
	}
	if err != nil {
		return err
	}
	agent, err := overlay.NewAgent(file.New(o.Topology, file.Options{}), backend, overlay.RunOptions{
		Tracker: overlay.TrackerOptions{Local: overlay.Local{NodeName: o.Node}},
		Engine:  reconcile.Options{HoldFor: 100 * time.Millisecond},
	})
	if err != nil {
		return err
	}
	go func() {
		if agent.Engine.Wait(context.Background()) == nil {
			_ = os.WriteFile(o.Ready, nil, 0o600)
		}
	}()
	return agent.Run(context.Background())
}

// A wiretap counts the packets with the payload on the underlay, and at the sending pod's node.
type wiretap struct {
	t              *testing.T
	offered, clear atomic.Int64
}

func (w *wiretap) listen(n *node, link string, count *atomic.Int64) {
	var socket int
	require.NoError(w.t, n.Do(func() (err error) {
		socket, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
		return err
	}))
	all := binary.NativeEndian.Uint16([]byte{0, unix.ETH_P_ALL}) // in network byte order
	require.NoError(w.t, unix.Bind(socket, &unix.SockaddrLinklayer{Protocol: all, Ifindex: n.Link(link).Attrs().Index}))
	f := os.NewFile(uintptr(socket), link)
	var reading sync.WaitGroup
	reading.Go(func() {
		for buf := make([]byte, 1<<16); ; {
			length, err := f.Read(buf)
			if err != nil {
				assert.ErrorIs(w.t, err, os.ErrClosed)
				return
			}
			if bytes.Contains(buf[:length], []byte(payload)) {
				count.Add(1)
			}
		}
	})
	w.t.Cleanup(func() { _ = f.Close(); reading.Wait() })
}

// send lets the pod of a node send the payload to each address of another pod, until the test ends.
func (w *wiretap) send(from, to *node) {
	var socket *net.UDPConn
	require.NoError(w.t, from.pod.Do(func() (err error) {
		socket, err = net.ListenUDP("udp", nil)
		return err
	}))
	var sending sync.WaitGroup
	pause := 3 * time.Millisecond
	if os.Getenv("CNIKIT_GUEST") != "" { // which would do nothing else
		pause *= 10
	}
	sending.Go(func() {
		for ; w.t.Context().Err() == nil; time.Sleep(pause) {
			for _, pod := range to.pods {
				_, _ = socket.WriteToUDPAddrPort([]byte(payload), netip.AddrPortFrom(netip.MustParseAddr(pod), 9))
			}
		}
	})
	w.t.Cleanup(func() { sending.Wait(); _ = socket.Close() })
}

// linger returns when the pods have sent some more packets.
func (w *wiretap) linger() {
	before := w.offered.Load()
	rig.Await(w.t, "pods send", func() bool { return w.offered.Load() > before+40 })
}

// A stage has two nodes whose agents are processes with the file source.
type stage struct {
	*cluster
	*wiretap
	order order
	kills map[*node]func()
}

func (s *stage) write() { require.NoError(s.cluster.t, file.Write(s.order.Topology, s.records())) }

func (s *stage) launch(n *node) {
	t, o := s.wiretap.t, s.order
	o.Node, o.Config, o.Ready = n.record.Name, n.config, filepath.Join(t.TempDir(), "ready")
	text, err := json.Marshal(o)
	require.NoError(t, err)
	executable, err := os.Executable()
	require.NoError(t, err)
	cmd := n.Command(context.Background(), executable)
	cmd.Env, cmd.Stderr = append(os.Environ(), agentVariable+"="+string(text)), os.Stderr
	require.NoError(t, cmd.Start())
	s.kills[n] = sync.OnceFunc(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
	t.Cleanup(s.kills[n])
	rig.Retry(t, "the agent converges", func() error { _, err := os.Stat(o.Ready); return err })
}

// announce publishes the key of a node. With VXLAN nodes only have the file.
func (s *stage) announce(n *node, keys func(string) (wireguard.Keys, error)) {
	k, err := keys(n.config.KeyFile)
	require.NoError(n.T, err)
	n.record.Data = map[string]string{wireguard.PublicKeyData: k.Published()}
	s.write()
	rig.Await(n.T, "the node uses its key", func() bool {
		now, _ := wireguard.ReadKeys(n.config.KeyFile)
		return now.Current == k.Published() || s.order.VXLAN
	})
}

func (n *node) deleteRoutes() {
	routes, err := n.Conn.Routes(&netlink.Route{}, 0, netlink.FAMILY_ALL)
	require.NoError(n.T, err)
	for _, r := range routes {
		if r.Protocol >= 155 {
			require.NoError(n.T, n.Conn.DelRoute(&netlink.Route{
				Dst: r.Dst, Priority: r.Priority, Protocol: r.Protocol, Scope: netlink.SCOPE_NOWHERE, Type: r.Type,
			}))
		}
	}
}

// eavesdrop returns the number of unencrypted packets for each step, while two pods send all the time.
func eavesdrop(t *testing.T, withVXLAN bool) map[string]int64 {
	s := &stage{cluster: newCluster(t), wiretap: &wiretap{t: t}, kills: map[*node]func(){}}
	s.order = order{Topology: filepath.Join(t.TempDir(), "nodes.json"), VXLAN: withVXLAN}
	a, b := s.add(), s.add()
	s.write()
	s.listen(a, "pod0", &s.offered)
	s.listen(a, "eth0", &s.clear)
	s.listen(b, "eth0", &s.clear)
	both := func() { a.reaches(b); b.reaches(a) }
	whole := func() { // the state after each repair
		both()
		rig.Await(t, "the guard is back", func() bool {
			objects, err := nft.Objects(a.Conn.NS())
			return withVXLAN || err == nil && len(objects) > 0
		})
		rig.Await(t, "the blackholes are back", func() bool {
			routes, err := a.Conn.Routes(&netlink.Route{Type: unix.RTN_BLACKHOLE}, netlink.RT_FILTER_TYPE, netlink.FAMILY_ALL)
			return withVXLAN || err == nil && len(routes) >= 2
		})
	}
	deleteDevice := func() { require.NoError(t, a.Conn.DelLink(a.Link(a.config.Device))) }
	flush := func() { require.NoError(t, nft.Flush(a.Conn.NS())) }
	dead := func(damages ...func()) func() {
		return func() {
			s.kills[a]()
			for _, damage := range damages {
				damage()
			}
			s.linger()
			s.launch(a)
			whole()
		}
	}
	conflicting := &netlink.Route{Dst: ipNet(b.pods[0] + "/32"), Gw: net.ParseIP("192.0.2.254")}
	found := map[string]int64{}
	for _, step := range []struct {
		name string
		do   func()
	}{
		{"the peer does not have a key", func() { s.launch(a); s.send(a, b) }},
		{"the peer starts", func() { s.launch(b); s.send(b, a) }},
		{"the keys are published", func() { s.announce(a, wireguard.MakeKey); s.announce(b, wireguard.MakeKey); both() }},
		{"a key rotates", func() { s.announce(a, wireguard.Rotate); both() }},
		{"a key is invalid", func() {
			b.record.Data = map[string]string{wireguard.PublicKeyData: "invalid"}
			s.write()
			rig.Await(t, "the peer is removed", func() bool { return withVXLAN || len(a.device().Peers) == 0 })
		}},
		{"the key is valid again", func() { s.announce(b, wireguard.ReadKeys); both() }},
		{"the device is deleted", func() { deleteDevice(); whole() }},
		{"the device is set down", func() { require.NoError(t, a.Conn.SetDown(a.Link(a.config.Device))); whole() }},
		{"the routes are deleted", func() { a.deleteRoutes(); whole() }},
		{"nftables is flushed", func() { flush(); whole() }},
		{"a foreign route wins", func() {
			require.NoError(t, a.Conn.AddRoute(conflicting))
			s.linger()
			require.NoError(t, a.Conn.DelRoute(conflicting))
		}},
		{"the agent is killed", dead(both)},
		{"no agent, no device, no routes", dead(deleteDevice, a.deleteRoutes)},
		{"no agent, no device, no nftables", dead(deleteDevice, flush)},
	} {
		before := s.clear.Load()
		step.do()
		s.linger()
		found[step.name] = s.clear.Load() - before
	}
	return found
}

func TestNeverInClear(t *testing.T) {
	for step, packets := range eavesdrop(t, false) {
		assert.Zero(t, packets, "unencrypted packets while %s", step)
	}
}

// The test above would notice.
func TestVXLANIsInClear(t *testing.T) {
	testenv.Kernel(t, testenv.VXLAN)
	for step, packets := range eavesdrop(t, true) {
		assert.NotZero(t, packets, "unencrypted packets while %s", step)
	}
}

func TestPodRangesCoverUnknownNodes(t *testing.T) {
	unknown := &node{pods: []string{"10.1.99.2", "fd00:1:99::2"}}
	outside := &node{pods: []string{"10.2.99.2", "fd00:2:99::2"}}

	for name, to := range map[string]*node{"in the ranges": unknown, "outside": outside} {
		t.Run(name, func(t *testing.T) {
			c, w := newCluster(t), &wiretap{t: t}
			c.base.PodRanges = append(c.base.PodRanges, netip.MustParsePrefix("192.0.0.0/8"))
			a, b := c.add(), c.add()
			c.start(a, b)
			a.reaches(b)
			w.listen(a, "pod0", &w.offered)
			w.listen(a, "eth0", &w.clear)
			w.send(a, to)
			w.linger()
			if to == outside {
				assert.NotZero(t, w.clear.Load())
				return
			}
			a.reports("unguarded-pod-range 192.0.0.0/8")
			a.stop()
			a.deleteRoutes()
			w.linger()
			assert.Zero(t, w.clear.Load())
			rig.Retry(t, "the node reaches its own pod", func() error { return ping(a.Host, a.pods[0], 0) })
		})
	}
}

// Without a route to its own pod, a node would pass the decrypted packets on to its default gateway.
func TestPacketsForALocalPodStayOnTheNode(t *testing.T) {
	c, w := newCluster(t), &wiretap{t: t}
	a, b := c.add(), c.add()
	c.start(a, b)
	a.reaches(b)

	require.NoError(t, b.Conn.DelLink(b.Link("pod0")))
	w.listen(b, b.config.Device, &w.offered)
	w.listen(b, "eth0", &w.clear)
	w.send(a, b)
	w.linger()
	assert.Zero(t, w.clear.Load())
}

func TestATenantMayUseTheAddressesOfPodsInItsSegment(t *testing.T) {
	_, a, b := pair(t)
	for _, text := range b.record.PodCIDRs {
		cidr := netip.MustParsePrefix(text)
		client, server := cidr.Addr().Next().Next(), cidr.Addr().Next().Next().Next()
		tenants := a.Segment(fmt.Sprint(client, "/", cidr.Bits()), fmt.Sprint(server, "/", cidr.Bits()))
		tenants[0].Reach(server)
	}
}
