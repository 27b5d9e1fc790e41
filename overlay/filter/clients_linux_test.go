package filter_test

import (
	"net"
	"net/netip"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// newRoutedSite returns a site whose host outside reaches all pods through node a.
func newRoutedSite(t *testing.T, c filter.Config) *site {
	t.Helper()
	s := newSite(t, c)
	s.outside.IP("route replace 10.244.2.0/24 via 192.0.2.1", "route replace fd00:2::/64 via 2001:db8::1")
	s.a.ns.IP("address add 192.0.2.100/32 dev eth0", "address add 2001:db8::100/128 dev eth0 nodad")
	return s
}

func (n *node) tunnelAddress(family int) string { return n.peer.PodCIDRs[family].Addr().String() }

// seenAs returns the source with which a pod receives a new flow from an address.
func seenAs(t *testing.T, from *rig.Host, addr string, to *node) string {
	t.Helper()
	family := netip.MustParseAddr(addr).BitLen() / 128
	sender := mustExchange(t, listen(t, from, addr, 0), listen(t, to.pod, to.addr(family), 0))
	return sender.Addr().String()
}

// encrypting passes for an encrypted tunnel.
type encrypting struct{ *vxlan.Backend }

func (e encrypting) Describe() overlay.Description {
	d := e.Backend.Describe()
	d.Encrypted = true
	return d
}

func (s *site) restartEncrypting(c filter.Config) {
	s.a.stop()
	tunnel, err := vxlan.New(vxlan.Config{NetNS: s.a.ns.Path()})
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = tunnel.Close() })
	s.a.run(encrypting{tunnel}, c)
	s.setNodes(s.a, s.b)
}

func TestOtherSourcesTakeTheTunnelAddress(t *testing.T) {
	t.Parallel()
	sources := [2][]string{{outside4, "192.0.2.1", "192.0.2.100"}, {outside6, "2001:db8::1", "2001:db8::100"}}
	s := newRoutedSite(t, filter.Config{})
	for _, c := range []filter.Config{{TranslateSources: true}, {}, {TranslateSources: true, SkipMasquerade: true}} {
		s.a.stop()
		s.a.start(c)
		s.setNodes(s.a, s.b)
		for family, addresses := range sources {
			for i, from := range []*rig.Host{s.outside, s.a.ns, s.a.ns} {
				want := addresses[i]
				require.Equal(t, want, seenAs(t, from, addresses[i], s.a), "a pod of the same node")
				if c.TranslateSources {
					want = s.a.tunnelAddress(family)
				}
				require.Equal(t, want, seenAs(t, from, addresses[i], s.b), "%+v", c)
			}
			require.Equal(t, s.a.addr(family), seenAs(t, s.a.pod, s.a.addr(family), s.b))
		}
	}

	saved := s.a.ruleset()
	s.a.stop()
	s.a.ns.Exec("flush ruleset\n"+saved, "nft", "-f", "-")
	require.Equal(t, s.a.tunnelAddress(0), seenAs(t, s.outside, outside4, s.b), "after a reload of the ruleset")

	s.b.peer.Path = overlay.Direct
	s.a.start(filter.Config{TranslateSources: true})
	s.setNodes(s.a, s.b)
	require.Equal(t, "192.0.2.100", seenAs(t, s.a.ns, "192.0.2.100", s.b), "on a direct path")

	_, err := filter.New(describe(0, 0, 0), filter.Config{TranslateSources: true})
	require.ErrorContains(t, err, "translateSources=true: ")
}

func TestConnectionsOfKubeProxySurviveAnotherDeviceAndLoseTheirMark(t *testing.T) {
	t.Parallel()
	s := newRoutedSite(t, filter.Config{TranslateSources: true, Clients: func(netip.Addr) [][2]netip.Addr { return nil }})
	s.a.ns.Exec(`table inet proxy {
		chain pre { type nat hook prerouting priority -100; udp dport 80 meta mark set 0x4001; }
		chain post { type nat hook postrouting priority 100; meta mark & 0x4000 != 0 meta mark set 0 masquerade random; }
		chain outer { type filter hook output priority 0; udp dport 4789 meta mark & 0x4000 != 0 drop; }
	}`, "nft", "-f", "-")
	var clients, servers [2]*net.UDPConn
	var senders [2]netip.AddrPort
	for family := range 2 {
		clients[family], servers[family] = listen(t, s.outside, "", 0), listen(t, s.b.pod, s.b.addr(family), 80)
		senders[family] = mustExchange(t, clients[family], servers[family])
		require.Equal(t, s.a.tunnelAddress(family), senders[family].Addr().String())
	}
	s.a.ns.IP("link del cnikit.5000")
	s.a.settled()
	for family := range 2 {
		sender := mustExchange(t, clients[family], servers[family])
		require.Equal(t, senders[family], sender)
	}
}

// allowedClients is a Clients that a test changes.
type allowedClients struct {
	ranges atomic.Pointer[[][2]netip.Addr]
}

func (c *allowedClients) set(addresses ...string) {
	var all [][2]netip.Addr
	for _, a := range addresses {
		all = append(all, [2]netip.Addr{netip.MustParseAddr(a), netip.MustParseAddr(a)})
	}
	c.ranges.Store(&all)
}

func (c *allowedClients) of(tunnel netip.Addr) [][2]netip.Addr {
	return slices.DeleteFunc(slices.Clone(*c.ranges.Load()), func(r [2]netip.Addr) bool {
		return r[0].Is4() != tunnel.Is4()
	})
}

func TestOnlyAllowedClientsAreTranslated(t *testing.T) {
	t.Parallel()
	var allowed allowedClients
	allowed.set()
	c := filter.Config{TranslateSources: true, Clients: allowed.of}
	s := newRoutedSite(t, c)
	addresses := []string{outside4, outside6}
	var clients, servers []*net.UDPConn
	for family, addr := range addresses {
		require.Equal(t, addr, seenAs(t, s.outside, addr, s.b), "while the clients are unknown")
		clients = append(clients, listen(t, s.outside, addr, 0))
		servers = append(servers, listen(t, s.b.pod, s.b.addr(family), 0))
	}
	require.Equal(t, s.a.tunnelAddress(0), seenAs(t, s.a.ns, "192.0.2.100", s.b), "the node itself")
	drops, err := s.a.backend.Drops()
	require.NoError(t, err)
	require.Equal(t, []netip.Addr{netip.MustParseAddr(outside4), netip.MustParseAddr(outside6)}, drops.Untranslated)

	allowed.set(addresses...)
	s.a.eventually("translation", func() bool { return seenAs(t, s.outside, outside6, s.b) == s.a.tunnelAddress(1) })
	drops, err = s.a.backend.Drops()
	require.NoError(t, err)
	require.Zero(t, len(drops.Untranslated)+int(drops.OfClients))

	allowed.set()
	s.a.stop()
	s.a.start(c)
	s.setNodes(s.a, s.b)
	for family := range addresses {
		sender := mustExchange(t, clients[family], servers[family])
		require.Equal(t, s.a.tunnelAddress(family), sender.Addr().String(), "a restart keeps the last clients")
	}

	allowed.set(beyond4, beyond6)
	for family, addr := range addresses {
		s.a.eventuallyFrom(addr, clients[family], servers[family])
	}

	s.restartEncrypting(filter.Config{Clients: allowed.of})
	for family := range addresses {
		send(t, s.outside, s.b.addr(family), 9, []byte("x"))
	}
	s.a.eventually("drops", func() bool {
		drops, err := s.a.backend.Drops()
		return err == nil && drops.OfClients == 2 && drops.OfPods == 0
	})
	require.Equal(t, s.a.tunnelAddress(0), seenAs(t, s.outside, beyond4, s.b))
}

// An agent may end between the write of fewer clients and the removal of their flows.
func TestFlowsOfFormerClientsEndAfterARestart(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	var allowed allowedClients
	allowed.set(outside4, outside6)
	c := filter.Config{TranslateSources: true, Clients: allowed.of}
	s := newRoutedSite(t, c)
	s.a.eventually("translation", func() bool { return seenAs(t, s.outside, outside4, s.b) == s.a.tunnelAddress(0) })
	client, server := listen(t, s.outside, outside4, 0), listen(t, s.b.pod, s.b.addr(0), 0)
	require.Equal(t, s.a.tunnelAddress(0), mustExchange(t, client, server).Addr().String())

	s.a.stop()
	_, _, err := s.a.backend.WriteClients(t.Context(), netip.MustParsePrefix(beyond4+"/32"),
		netip.MustParsePrefix(beyond6+"/128"))
	require.NoError(t, err)
	allowed.set()
	s.a.start(c)
	s.setNodes(s.a, s.b)
	s.a.eventually("a removal without clients", func() bool { return !s.a.backend.RemovalPending() })

	allowed.set(beyond4, beyond6)
	s.a.eventuallyFrom(outside4, client, server)
}

// A tenant can change the clients with a policy, and each removal reads all flows.
func TestNewClientsWaitForTheRestOfTheLastRemoval(t *testing.T) {
	t.Parallel()
	s := newSite(t, filter.Config{TranslateSources: true})
	s.a.stop()
	atOnce, afterRest, err := s.a.backend.WriteClients(t.Context(), netip.MustParsePrefix("192.0.2.0/24"))
	require.NoError(t, err)
	require.False(t, atOnce)
	require.True(t, afterRest)
}

func TestOlderConnectionsKeepTheirSourceUntilTheTunnelEncrypts(t *testing.T) {
	t.Parallel()
	s := newRoutedSite(t, filter.Config{})
	var clients, servers, local []*net.UDPConn
	addresses := []string{"192.0.2.100", "2001:db8::100"}
	requireKept := func(to []*net.UDPConn) {
		for family, addr := range addresses {
			sender := mustExchange(t, clients[family], to[family])
			require.Equal(t, addr, sender.Addr().String())
		}
	}
	for family, addr := range addresses {
		clients = append(clients, listen(t, s.a.ns, addr, 0))
		servers = append(servers, listen(t, s.b.pod, s.b.addr(family), 0))
		local = append(local, listen(t, s.a.pod, s.a.addr(family), 0))
	}
	requireKept(servers)
	requireKept(local)

	// The removal of this flow shows that the agent has looked at all.
	s.a.stop()
	s.a.ns.Exec("", "nft", "flush chain inet cnikit_overlay_cnikit last_postrouting")
	pod, outside := listen(t, s.a.pod, "", 0), listen(t, s.outside, outside4, 0)
	exchange(t, pod, outside, []byte("x"))
	s.a.start(filter.Config{TranslateSources: true})
	s.setNodes(s.a, s.b)
	s.a.eventuallyFrom("192.0.2.1", pod, outside)
	requireKept(servers)

	s.restartEncrypting(filter.Config{SkipMasquerade: true})
	for family := range addresses {
		s.a.eventuallyFrom(s.a.tunnelAddress(family), clients[family], servers[family])
	}
	requireKept(local)
}
