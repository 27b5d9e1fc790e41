package vxlan_test

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

// A largeCluster is a node with a tracker, a filter, one real peer, and many peers that one namespace impersonates.
// That responder answers a datagram only if its outer address, its MAC address and its inner address belong to one
// peer, and its source is the pod.
type largeCluster struct {
	*node
	real    *node
	tracker *overlay.Tracker
	peers   []overlay.Peer
	alive   sync.Map // peers by underlay address
	client  *net.UDPConn
	probes  uint32
	misses  uint16
	deletes atomic.Int64
}

func nodeOf(p overlay.Peer) overlay.Node {
	return overlay.Node{
		Name: p.Name, UID: p.UID, Created: time.Unix(1, 0), Addresses: []string{p.Underlay.String()},
		PodCIDRs: []string{p.PodCIDRs[0].String(), p.PodCIDRs[1].String()},
	}
}

// track starts a tracker, and returns it with the nodes of the peers and of n.
func (n *node) track(peers []overlay.Peer) (*overlay.Tracker, []overlay.Node) {
	nodes := []overlay.Node{nodeOf(n.peer)}
	for _, p := range peers {
		nodes = append(nodes, nodeOf(p))
	}
	return overlay.NewTracker(n.whole, overlay.TrackerOptions{
		Local: overlay.Local{NodeName: n.peer.Name}, OnError: func(err error) { n.T.Error(err) },
	}), nodes
}

func newLargeCluster(t *testing.T, size int) *largeCluster {
	f := newFabric(t, 2, filtered)
	c := &largeCluster{node: f.nodes[0], real: f.nodes[1], peers: manyPeers(size)}
	c.options.OnRound = func(r reconcile.Round) { c.deletes.Add(int64(r.Deleted)) }
	f.start(vxlan.Config{})
	responder := &node{Host: rig.NewHost(t), peer: peerNumber(9)}
	f.join(responder)
	responder.IP("route add local 198.18.0.0/15 dev lo")
	c.Run("ip route add 198.18.0.0/15 via 192.0.2.9")
	server := listenUDP(t, responder.Namespace, "udp4", 4789)
	raw, err := server.SyscallConn()
	require.NoError(t, err)
	require.NoError(t, raw.Control(func(fd uintptr) {
		require.NoError(t, unix.SetsockoptInt(int(fd), unix.SOL_IP, unix.IP_PKTINFO, 1))
	}))
	go c.respond(server)
	c.client = listenUDP(t, c.pod.Namespace, "udp", 0)
	for _, p := range c.peers {
		c.alive.Store(p.Underlay, p)
	}
	var nodes []overlay.Node
	c.tracker, nodes = c.track(c.peers)
	c.tracker.Replace(append(nodes, nodeOf(c.real.peer)))
	c.eventually("convergence", c.converged)
	return c
}

func listenUDP(t *testing.T, ns *cnitest.Namespace, network string, port int) (conn *net.UDPConn) {
	require.NoError(t, ns.Do(func() (err error) {
		conn, err = net.ListenUDP(network, &net.UDPAddr{Port: port})
		return err
	}))
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func (c *largeCluster) respond(server *net.UDPConn) {
	packet, control := make([]byte, 2000), make([]byte, 64)
	for {
		n, _, _, from, err := server.ReadMsgUDPAddrPort(packet, control)
		if err != nil {
			return
		}
		to := [4]byte(control[unix.CmsgLen(8):]) // ipi_addr
		if p, ok := c.alive.Load(netip.AddrFrom4(to)); ok && c.reverse(packet[8:n], p.(overlay.Peer)) {
			_, _, _ = server.WriteMsgUDPAddrPort(packet[:n], unix.PktInfo4(&unix.Inet4Pktinfo{Spec_dst: to}),
				netip.AddrPortFrom(from.Addr(), 4789))
		}
	}
}

// reverse turns an Ethernet frame with a datagram into its answer, and reports whether the frame was for the peer.
func (c *largeCluster) reverse(frame []byte, p overlay.Peer) bool {
	family, at, size := 0, 14+12, 4
	if frame[14]>>4 == 6 {
		family, at, size = 1, 14+8, 16
	}
	src, _ := netip.AddrFromSlice(frame[at:][:size])
	dst, _ := netip.AddrFromSlice(frame[at+size:][:size])
	right := overlay.MAC(frame) == p.MAC && p.PodCIDRs[family].Contains(dst) &&
		src == c.peer.PodCIDRs[family].Addr().Next().Next()
	swap := func(b []byte, n int) { copy(b, slices.Concat(b[n:2*n], b[:n])) }
	udp := frame[at+2*size:]
	swap(frame, 6)
	swap(frame[at:], size)
	swap(udp, 2)
	clear(udp[6:8]) // the sender left the checksum to a NIC
	sum := unix.IPPROTO_UDP + len(udp)
	for i, b := range frame[at:] {
		sum += int(b) << (8 - i%2*8)
	}
	binary.BigEndian.PutUint16(udp[6:], uint16(0xffff-sum%0xffff))
	return right
}

// answers reports whether pods of the peer answer in both families.
func (c *largeCluster) answers(p overlay.Peer, within time.Duration) bool {
	_ = c.client.SetReadDeadline(time.Now().Add(within))
	for _, cidr := range p.PodCIDRs {
		c.probes++
		pod, sent, got := cidr.Addr().Next().Next(), binary.BigEndian.AppendUint32(nil, c.probes), make([]byte, 4)
		// A flow that began before the filter had the peer stays masqueraded, so each attempt has another port.
		_, err := c.client.WriteToUDPAddrPort(sent, netip.AddrPortFrom(pod, 7+c.misses))
		for from := (netip.AddrPort{}); err == nil && (from.Addr().Unmap() != pod || !bytes.Equal(sent, got)); {
			_, from, err = c.client.ReadFromUDPAddrPort(got)
		}
		if err != nil {
			c.misses = (c.misses + 1) % 4000
			return false
		}
	}
	return true
}

func (c *largeCluster) allAnswer() {
	c.T.Helper()
	for _, p := range c.peers {
		require.True(c.T, c.answers(p, time.Minute), p.Name)
	}
}

func TestEveryPeerAnswers(t *testing.T) {
	c := newLargeCluster(t, min(testenv.Scale(t, 1000), 10000))
	c.allAnswer()
	t.Logf("%d peers answered in both families", len(c.peers))
	c.stop()
	c.Run(fmt.Sprintf("bridge fdb replace %v dev cnikit.5000 dst %v", c.peers[0].MAC, c.peers[1].Underlay))
	assert.False(t, c.answers(c.peers[0], 50*time.Millisecond), "the responder must notice a wrong entry")
}

// replace changes a peer, for the responder and for the tracker.
func (c *largeCluster) replace(i int, p overlay.Peer) {
	old := c.peers[i]
	c.alive.Delete(old.Underlay)
	c.alive.Store(p.Underlay, p)
	c.peers[i] = p
	if old.Name != p.Name {
		c.tracker.Delete(old.Name)
	}
	c.tracker.Upsert(nodeOf(p))
}

// churn runs events, each of which changes some nodes and returns a peer that must answer afterwards.
// most limits the writes of one.
func (c *largeCluster) churn(name string, events, most int, event func(i int) overlay.Peer) {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	writes, deletes, cpu := c.backend.Writes(), c.deletes.Load(), cpuTime(c.T)
	var delays []time.Duration
	for i := range events {
		started, p, wait := time.Now(), event(i), time.Duration(0)
		c.eventually("answer of "+p.Name, func() bool { wait += time.Millisecond; return c.answers(p, wait) })
		delays = append(delays, time.Since(started))
	}
	cpu = cpuTime(c.T) - cpu
	runtime.ReadMemStats(&after)
	c.settled()
	writes = c.backend.Writes() - writes
	assert.LessOrEqual(c.T, int(writes), events*most, name)
	var usage unix.Rusage
	require.NoError(c.T, unix.Getrusage(unix.RUSAGE_SELF, &usage))
	c.T.Logf("%s: %d events, first echo p50 %v p99 %v, %d writes, %d deleted keys; "+
		"whole test process: CPU %v, %d allocations, peak RSS %d MB",
		name, events, percentile(delays, 50), percentile(delays, 99), writes, c.deletes.Load()-deletes, cpu,
		after.Mallocs-before.Mallocs, usage.Maxrss>>10)
	c.allAnswer()
}

func percentile[T cmp.Ordered](values []T, p int) T {
	return slices.Sorted(slices.Values(values))[len(values)*p/100]
}

func TestChurn(t *testing.T) {
	for _, size := range some(t, 1, []int{50, 1000, 5000, 10000}) {
		if size > testenv.Scale(t, 1000) {
			break
		}
		t.Run(strconv.Itoa(size), func(t *testing.T) {
			c, spare := newLargeCluster(t, size), manyPeers(3 * size)[size:]
			defer echo(c.node, c.real)()
			c.churn("rolling replacement", size/10, 10, func(i int) overlay.Peer {
				c.replace(i, spare[size+i])
				return c.peers[i]
			})
			c.churn("mass reboot", 1, 4*size, func(int) overlay.Peer {
				for i, p := range c.peers {
					p.UID, p.MAC, p.Underlay = spare[i].UID, spare[i].MAC, spare[i].Underlay
					c.replace(i, p)
				}
				return c.peers[size-1]
			})
			c.churn("flapping Pod CIDR", min(size/10, 100), 8, func(i int) overlay.Peer {
				p := c.peers[0]
				p.PodCIDRs = spare[i%3].PodCIDRs
				c.replace(0, p)
				return p
			})
			c.churn("duplicate Pod CIDR", min(size/10, 100), 0, func(i int) overlay.Peer {
				twin := nodeOf(spare[2*size-1])
				twin.Created, twin.PodCIDRs = time.Now(), nodeOf(c.peers[i]).PodCIDRs
				c.tracker.Upsert(twin)
				return c.peers[i]
			})
		})
	}
}
