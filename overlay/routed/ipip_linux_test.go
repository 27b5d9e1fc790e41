package routed_test

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/overlaytest"
	"github.com/cnikit/cnikit/reconcile"
)

// TestInGuests does not depend on this machine's kernel, which may lack IPIP.
func TestInGuests(t *testing.T) {
	guest.Test(t, "^TestIPIP", guest.Options{
		Timeout: 20 * time.Minute, // the whole suite takes more than six on a busy machine
		Kernel:  guest.Usual,      // its nf_tables needs the first module, but modules.dep omits it
		Modules: []string{
			"crc32c_generic", "veth", "bridge", "ipip", "nft_chain_nat", "nft_masq", "nft_nat", "nft_ct", "nft_fib_inet",
		},
	})
}

func ipip(t *testing.T) overlay.Backend {
	b, err := newIPIP()
	require.NoError(t, err)
	return b
}

func TestIPIPConformance(t *testing.T) {
	testenv.InGuest(t)
	options := overlaytest.BackendOptions{OnlyIPv4: true}
	overlaytest.Backend(t, options, func(t *testing.T, _ overlaytest.Host) overlay.Backend { return ipip(t) })
}

// datagram returns an IPv4 packet from the pod of node1 to port 7 of the pod of node2.
func datagram(text string) []byte {
	p := []byte{0x45, 0, 0, byte(28 + len(text)), 0, 0, 0, 0, 64, 17, 0, 0, 10, 1, 1, 2, 10, 1, 2, 2}
	var sum uint32
	for i := 0; i < len(p); i += 2 {
		sum += uint32(binary.BigEndian.Uint16(p[i:]))
	}
	binary.BigEndian.PutUint16(p[10:], ^uint16(sum+sum>>16))
	return append(append(p, 0, 7, 0, 7, 0, byte(8+len(text)), 0, 0), text...)
}

// sendIPIP sends a datagram to the tunnel of node2.
func sendIPIP(from *rig.Host, text string) {
	from.In(func() error {
		conn, err := net.Dial("ip4:4", "192.0.2.2")
		if err != nil {
			return err
		}
		_, err = conn.Write(datagram(text))
		return errors.Join(err, conn.Close())
	})
}

// An ipipNode has a pod, and runs the backend with the filter.
type ipipNode struct {
	host, pod *rig.Host
	filter    *filter.Backend
}

func startIPIP(t *testing.T, underlay *cnitest.Underlay, number int) ipipNode {
	n := ipipNode{host: rig.NewHost(t)}
	n.host.Join(underlay, fmt.Sprintf("192.0.2.%d/24", number))
	n.host.Bridge("pods", fmt.Sprintf("10.1.%d.1/24", number))
	n.pod = n.host.Pod("pod", "pods", fmt.Sprintf("10.1.%d.2/24", number))
	tunnel := ipip(t)
	t.Cleanup(func() { assert.NoError(t, tunnel.(io.Closer).Close()) })
	n.host.In(func() error { return tunnel.Cleanup(t.Context()) }) // the first use chooses the namespace
	var err error
	n.filter, err = filter.New(tunnel, filter.Config{NetNS: n.host.Path()})
	require.NoError(t, err)
	engine, _ := rig.Start(t, reconcile.Options{Targets: n.filter.Targets()}, n.filter.Watch)
	nodes := []overlay.Node{member(1), member(2)}
	for i := range nodes {
		nodes[i].PodCIDRs = nodes[i].PodCIDRs[:1]
	}
	own := overlay.Local{NodeName: fmt.Sprint("node", number)}
	require.NoError(t, n.filter.SetTopology(overlay.Plan(nodes, own, overlay.Policy{})))
	host{T: t}.converge(engine)
	return n
}

func (n ipipNode) drops(t *testing.T, ofUnknownSources, ofPods uint64) {
	t.Helper()
	host{T: t}.eventually(func(c *assert.CollectT) {
		d, err := n.filter.Drops()
		assert.NoError(c, err)
		assert.Equal(c, []uint64{ofUnknownSources, ofPods}, []uint64{d.OfUnknownSources, d.OfPods})
	})
}

func TestIPIPAcceptsOnlyNodes(t *testing.T) {
	testenv.InGuest(t)
	underlay, _ := rig.NewUnderlay(t, 1500)
	a, b, outside := startIPIP(t, underlay, 1), startIPIP(t, underlay, 2), rig.NewHost(t)
	outside.Join(underlay, "192.0.2.9/24")
	node2 := netip.MustParseAddr("192.0.2.2")
	a.pod.Reach(netip.MustParseAddr("10.1.2.2"), node2)
	outside.Reach(node2)
	var there *net.UDPConn
	b.pod.In(func() (err error) {
		there, err = net.ListenUDP("udp4", &net.UDPAddr{Port: 7})
		return err
	})
	defer func() { assert.NoError(t, there.Close()) }()

	sendIPIP(outside, "not a node")
	b.drops(t, 1, 0)
	sendIPIP(a.pod, "a pod that would be masqueraded")
	a.drops(t, 0, 1)
	sendIPIP(b.pod, "a pod of that node")
	b.drops(t, 1, 1)

	sendIPIP(a.host, "a node")
	require.NoError(t, there.SetDeadline(time.Now().Add(rig.Patience)))
	first := make([]byte, 100)
	length, err := there.Read(first)
	require.NoError(t, err)
	require.Equal(t, "a node", string(first[:length]))
}
