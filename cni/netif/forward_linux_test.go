package netif_test

import (
	"net/netip"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// advertised returns the interfaces with a default route from an advertisement.
func (s space) advertised(t *testing.T) map[string]bool {
	t.Helper()
	routes, err := s.nl.Routes(nil, 0, netlink.FAMILY_V6)
	require.NoError(t, err)
	found := map[string]bool{}
	for _, r := range routes {
		if r.Protocol == unix.RTPROT_RA && (r.Dst == nil || r.Dst.IP.IsUnspecified()) {
			link, err := s.LinkByIndex(r.LinkIndex)
			require.NoError(t, err)
			found[link.Name] = true
		}
	}
	return found
}

// uplink connects the node to a router of its own.
func (s space) uplink(t *testing.T, name string) {
	t.Helper()
	router := newSpace(t)
	_, _, err := s.CreateVeth(netif.Veth{Name: name, Peer: "eth0"}, router.Namespace)
	require.NoError(t, err)
	require.NoError(t, router.Named("eth0").SetUp())
	require.NoError(t, s.Named(name).SetUp())
	testenv.Router(t, router.nl.NS(), "eth0", netip.Prefix{})
}

func (s space) eventually(t *testing.T, uplink string) {
	t.Helper()
	require.Eventually(t, func() bool { return s.advertised(t)[uplink] }, 20*time.Second, 50*time.Millisecond,
		"no default route through %s", uplink)
}

// TestForwardingKeepsAdvertisedRoutes has a link that depends on advertisements, two links
// whose advertisements the node's administrator has disabled, and existing and later ends
// of containers, which must not become routers of the node.
func TestForwardingKeepsAdvertisedRoutes(t *testing.T) {
	t.Parallel()
	node := newSpace(t)
	node.uplink(t, "up0")
	node.addLink(t, "static0")
	node.addLink(t, "router0")
	node.addLink(t, "pod0")
	_, err := node.Named("static0").SetSetting("ipv6/conf/accept_ra", "0")
	require.NoError(t, err)
	_, err = node.Named("router0").SetSetting("ipv6/conf/forwarding", "1")
	require.NoError(t, err)
	node.eventually(t, "up0")

	require.NoError(t, node.EnableForwarding(t.Context(), netip.MustParsePrefix("fd00::1/64")))
	assert.True(t, node.advertised(t)["up0"], "the default route must not go for a moment")
	on, err := node.nl.Sysctl("net/ipv6/conf/all/forwarding")
	require.NoError(t, err)
	assert.Equal(t, "1", on)
	node.addLink(t, "pod1")
	for name, want := range map[string]string{"up0": "2", "static0": "0", "router0": "1", "pod0": "1", "pod1": "1"} {
		got, err := node.Named(name).Setting("ipv6/conf/accept_ra")
		require.NoError(t, err)
		assert.Equal(t, want, got, name)
	}
}

// TestForwardingStaysOff covers a node whose routes cannot be preserved.
func TestForwardingStaysOff(t *testing.T) {
	if !testenv.OwnMounts(t) {
		return
	}
	node := newSpace(t)
	node.uplink(t, "up0")
	node.eventually(t, "up0")
	testenv.ReadOnly(t, node.nl.NS(), "/proc/sys/net/ipv6/conf/up0/accept_ra")
	err := node.EnableForwarding(t.Context(), netip.MustParsePrefix("10.0.0.1/24"), netip.MustParsePrefix("fd00::1/64"))
	require.ErrorIs(t, err, unix.EROFS)
	require.ErrorContains(t, err, "up0")
	for key, want := range map[string]string{"net/ipv4/ip_forward": "1", "net/ipv6/conf/all/forwarding": "0"} {
		got, err := node.nl.Sysctl(key)
		require.NoError(t, err)
		assert.Equal(t, want, got, key)
	}
}

// The kernel finishes a new address in the background. If forwarding begins before that, the link joins the anycast
// address of the subnet twice, and keeps it when the address is removed.
func TestForwardingRightAfterNewAddressesLeavesNoAnycastAddress(t *testing.T) {
	t.Parallel()
	gateway := netip.MustParsePrefix("fd00:1::1/64")
	for i := range 8 { // the kernel falls behind when namespaces compete for its lock
		t.Run(strconv.Itoa(i), func(t *testing.T) {
			t.Parallel()
			node := newSpace(t)
			node.addLink(t, "gateway0")
			link := node.Named("gateway0")
			require.NoError(t, link.SetUp())

			for range 100 {
				_, err := node.SetSysctl("net/ipv6/conf/all/forwarding", "0")
				require.NoError(t, err)
				require.NoError(t, link.AddAddresses(gateway))
				require.NoError(t, node.EnableForwarding(t.Context(), gateway))
				require.NoError(t, link.WaitAnswering(t.Context(), gateway.Addr()))
				require.NoError(t, link.DeleteAddresses(gateway))
				require.NotContains(t, node.anycastAddresses(t), " fd00")
			}
		})
	}
}

func (s space) anycastAddresses(t *testing.T) string {
	var table []byte
	require.NoError(t, s.nl.NS().Do(func() (err error) {
		table, err = os.ReadFile("/proc/thread-self/net/anycast6")
		return err
	}))
	return string(table)
}
