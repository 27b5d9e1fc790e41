package bridge_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestParallelAdds covers the first ADDs on a node, all of which need the bridge; a
// failed ADD must not remove it from the other containers.
func TestParallelAdds(t *testing.T) {
	count := size(t, 9, 24)
	n := newNode(t)
	pods := make([]*space, count)
	for i := range pods {
		pods[i] = newSpace(t, fmt.Sprint("c", i))
		if i%3 == 0 {
			n.ipam.spoil(pods[i])
		}
	}
	results, errs := make([]*cni.Result, count), make([]error, count)
	var all sync.WaitGroup
	start := time.Now()
	for i := range pods {
		all.Go(func() { results[i], errs[i] = n.add(pods[i], "eth0", config()) })
	}
	all.Wait()
	t.Logf("%d parallel ADDs, a third failing: %v", count, time.Since(start).Round(time.Millisecond))
	for i, pod := range pods {
		if i%3 == 0 {
			requireCode(t, errs[i], cni.CodeInvalidConfig, "has host bits set")
			require.Nil(t, pod.link(t, "eth0"))
			continue
		}
		require.NoError(t, errs[i])
		pod.requireAnswers(t, "eth0", address(t, results[i], true))
		for _, gateway := range []string{"10.1.0.1", "fd00:1::1"} {
			requireReach(t, pod, netip.MustParseAddr(gateway), 10)
		}
	}
	require.Equal(t, count-count/3, n.ipam.held())
	links, err := n.Conn.Links()
	require.NoError(t, err)
	var names []string
	for _, link := range links {
		names = append(names, link.Attrs().Name)
	}
	require.Len(t, testenv.WithoutFallbackTunnels(names), 2+count-count/3, "lo, the bridge and a port for each")
}

// TestFailureBesideSuccess lets one ADD remove the bridge and its addresses while another
// looks for them: the other starts at the first event of the removal.
func TestFailureBesideSuccess(t *testing.T) {
	t.Parallel()
	for round := range size(t, 3, 20) {
		n, failing, good := newNode(t), newSpace(t, "failing"), newSpace(t, "good")
		n.ipam.spoil(failing)
		events, err := nl.Subscribe(failing.Conn.NS(), nl.LinkEvent) // the interface goes first
		if round%3 > 0 {
			events, err = nl.Subscribe(n.Conn.NS(), nl.AddrEvent)
		}
		require.NoError(t, err)
		n.ipam.before = func(a cni.Attachment) {
			if a.ContainerID == "good" {
				awaitGone(t, events)
			}
		}
		var both sync.WaitGroup
		var failed, succeeded error
		both.Go(func() { _, failed = n.add(failing, "eth0", config()) })
		both.Go(func() { _, succeeded = n.add(good, "eth0", config()) })
		both.Wait()
		require.NoError(t, events.Close())
		require.Error(t, failed)
		require.NoError(t, succeeded)
		for _, gateway := range []string{"10.1.0.1", "fd00:1::1"} {
			requireReach(t, good, netip.MustParseAddr(gateway), 10)
		}
	}
}

// awaitGone waits until an interface is deleted.
func awaitGone(t *testing.T, events *nl.Subscription) {
	ctx, cancel := context.WithTimeout(t.Context(), trafficTimeout)
	defer cancel()
	for {
		batch, err := events.Receive(ctx)
		if err != nil {
			t.Error(err)
			return
		}
		for _, event := range batch {
			if event.Gone {
				return
			}
		}
	}
}

// TestReusedAddress assigns a new container an address for which the node has an entry
// with another MAC address.
func TestReusedAddress(t *testing.T) {
	n, pod := newNode(t), newSpace(t, "c1")
	n.mustAdd(t, newSpace(t, "first"), "eth0", config())
	index := n.link(t, "cni0").Attrs().Index
	addrs := []string{"10.1.0.3", "fd00:1::3"}
	for _, addr := range addrs {
		require.NoError(t, n.Conn.SetNeighbor(&netlink.Neigh{LinkIndex: index, IP: net.ParseIP(addr),
			HardwareAddr: net.HardwareAddr{2, 9, 9, 9, 9, 9}, State: unix.NUD_REACHABLE}))
	}
	events, err := nl.Subscribe(n.Conn.NS(), nl.NeighEvent)
	require.NoError(t, err)
	defer func() { _ = events.Close() }()
	mac := n.mustAdd(t, pod, "eth0", config()).Interfaces[2].MAC
	ctx, cancel := context.WithTimeout(t.Context(), trafficTimeout)
	defer cancel()
	for _, addr := range addrs {
		for n.neighbour(t, index, addr) != mac {
			_, err := events.Receive(ctx)
			require.NoError(t, err, "%s is still known at the old MAC address", addr)
		}
	}
}

func (n *node) neighbour(t *testing.T, index int, addr string) string {
	t.Helper()
	entries, err := n.Conn.Neighbors(index, unix.AF_UNSPEC)
	require.NoError(t, err)
	for _, entry := range entries {
		if entry.IP.Equal(net.ParseIP(addr)) {
			return entry.HardwareAddr.String()
		}
	}
	return ""
}

// TestParallelFailures covers first ADDs that all fail, in any order.
func TestParallelFailures(t *testing.T) {
	t.Parallel()
	for range size(t, 1, 8) {
		n := newNode(t)
		before := n.state(t)
		var all sync.WaitGroup
		for i := range 8 {
			pod := newSpace(t, fmt.Sprint("c", i))
			n.ipam.spoil(pod)
			all.Go(func() {
				if _, err := n.add(pod, "eth0", config()); err == nil {
					t.Error("the ADD succeeded")
				}
			})
		}
		all.Wait()
		require.Equal(t, before, n.state(t))
		require.Zero(t, n.ipam.held())
	}
}

// TestFailureAfterSuccess keeps the bridge of an attachment that no longer exists.
func TestFailureAfterSuccess(t *testing.T) {
	n, first, failing := newNode(t), newSpace(t, "first"), newSpace(t, "failing")
	n.mustAdd(t, first, "eth0", config())
	require.Equal(t, "cnikit:bridge", n.link(t, "cni0").Attrs().Alias)
	require.NoError(t, n.del(first, "eth0", config()))
	before := n.state(t)
	n.ipam.spoil(failing)
	_, err := n.add(failing, "eth0", config())
	require.Error(t, err)
	require.Equal(t, before, n.state(t))
}

// TestKilledFirstAdd leaves a bridge without a completed ADD.
func TestKilledFirstAdd(t *testing.T) {
	for rule, fails := range map[string]bool{"the next ADD succeeds": false, "the next ADD fails": true} {
		t.Run(rule, func(t *testing.T) {
			n, pod := newNode(t), newSpace(t, "c1")
			require.NoError(t, n.Conn.SetAlias(n.addBridge(t, "cni0"), "cnikit:bridge:new"))
			if fails {
				n.ipam.spoil(pod)
				_, err := n.add(pod, "eth0", config())
				require.Error(t, err)
				require.Nil(t, n.link(t, "cni0"))
				return
			}
			n.mustAdd(t, pod, "eth0", config("mtu", 9000)) // as for a bridge of its own
			require.Equal(t, "cnikit:bridge", n.link(t, "cni0").Attrs().Alias)
		})
	}
}

// TestMACStays adds and deletes containers at random. A bridge without a fixed address would
// take the lowest address of its ports, and lose it with the last port.
func TestMACStays(t *testing.T) {
	t.Parallel()
	steps := size(t, 12, 1000)
	for name, foreign := range map[string]bool{"own bridge": false, "bridge of another program": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n, c := newNode(t), config()
			n.ipam.subnets = parse("10.1.0.0/16")
			if foreign {
				n.addBridge(t, "cni0")
				c = config("isDefaultGateway", nil, "ipam", nil)
			}
			pods := []*space{newSpace(t, "a"), newSpace(t, "b"), newSpace(t, "c"), newSpace(t, "d")}
			mac := n.mustAdd(t, pods[0], "eth0", c).Interfaces[0].MAC
			random := rand.New(rand.NewPCG(1, 0))
			for step := range steps {
				if pod := pods[random.IntN(len(pods))]; pod.link(t, "eth0") == nil {
					require.Equal(t, mac, n.mustAdd(t, pod, "eth0", c).Interfaces[0].MAC)
				} else {
					require.NoError(t, n.del(pod, "eth0", c))
				}
				require.Equal(t, mac, n.link(t, "cni0").Attrs().HardwareAddr.String(), "step %d", step)
			}
		})
	}
}
