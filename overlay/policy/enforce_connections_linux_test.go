package policy

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// These are the ends of a udpFlow.
const (
	client = iota
	server
)

// A udpFlow is a UDP connection on which each end can send first.
type udpFlow struct {
	name  string
	fds   [2]int
	peers [2]unix.Sockaddr
	mark  byte
}

// udpFlow opens a connection to a server, through front if that differs. The server must not have another socket
// for the client.
func (r *testNode) udpFlow(from netip.Addr, front, to netip.AddrPort) *udpFlow {
	r.Helper()
	r.port++
	t := &udpFlow{name: fmt.Sprint(from, " > ", to)}
	t.fds = [2]int{r.socket(r.at[from], UDP, from, r.port), r.socket(r.at[to.Addr()], UDP, to.Addr(), to.Port())}
	t.peers = [2]unix.Sockaddr{sockaddr(front.Addr(), front.Port()), sockaddr(from, r.port)}
	for _, fd := range t.fds {
		r.must(unix.SetNonblock(fd, true))
		r.Cleanup(func() { _ = unix.Close(fd) })
	}
	r.requireFlows([]*udpFlow{t}, true)
	return t
}

func (r *testNode) udpFlows(from, to []netip.Addr, port uint16) (all []*udpFlow) {
	r.Helper()
	for i, a := range to {
		all = append(all, r.udpFlow(from[i], netip.AddrPortFrom(a, port), netip.AddrPortFrom(a, port)))
	}
	return all
}

// passes reports whether a datagram of one end arrives, from the address that the other end expects.
func (t *udpFlow) passes(from int, within time.Duration) bool {
	t.mark++
	data := make([]byte, 1)
	for began := time.Now(); ; {
		_ = unix.Sendto(t.fds[from], []byte{t.mark}, 0, t.peers[from])
		awaitInput(t.fds[1-from], time.Millisecond)
		for {
			_, sender, err := unix.Recvfrom(t.fds[1-from], data, 0)
			if err != nil {
				break
			}
			if data[0] == t.mark && sender.(*unix.SockaddrInet6).Addr == t.peers[1-from].(*unix.SockaddrInet6).Addr {
				return true
			}
		}
		if time.Since(began) >= within {
			return false
		}
	}
}

func waitFor(arrival bool) time.Duration {
	if arrival {
		return patience
	}
	return silence
}

// requireFlows requires an outcome for the packets of both ends.
func (r *testNode) requireFlows(udpFlows []*udpFlow, open bool) {
	r.Helper()
	for _, t := range udpFlows {
		require.Equal(r, open, t.passes(client, waitFor(open)), "%s, from the client", t.name)
		require.Equal(r, open, t.passes(server, waitFor(open)), "%s, from the server", t.name)
	}
}

// The policy is for ingress alone, so the server may connect to the client.
func TestOpenConnectionsFollowTheRules(t *testing.T) {
	r, c := newTestNode(t).wire(), shop()
	c.Policies[0].Egress, c.Policies[0].Ingress.Allow[0].Ports = nil, []Port{{Protocol: UDP, Number: 300, End: 301}}
	r.enforce(c)
	udpFlows := slices.Concat(r.udpFlows(addressesOf(web), addressesOf(db), 300),
		r.udpFlows(addressesOf(farWeb), addressesOf(db), 301))
	terminating := slices.Clone(c.Pods)
	terminating[web].Terminating, terminating[farWeb].Terminating = true, true
	r.Sink().Pods.Set(terminating...)
	r.settle()
	r.requireFlows(udpFlows, true)

	r.Sink().Pods.Set(podAt(web, "other"), podAt(farWeb, "other")) // only the peers change
	r.settle()
	r.requireFlows(udpFlows, false)
	r.enforce(c)
	for _, udpFlow := range udpFlows {
		require.True(t, udpFlow.passes(server, patience), udpFlow.name)
	}
}

// The Service is gone at the end, so only the entries of connection tracking can translate the packets.
func TestDeniedConnectionsKeepTheirTranslation(t *testing.T) {
	r, c := newTestNode(t).wire(), shop()
	r.run("nft", `table inet proxy {
		chain pre {
			type nat hook prerouting priority -100;
			udp dport 80 dnat ip to 10.0.1.2:255; udp dport 80 dnat ip6 to [fd00:1::2]:255;
		}
		chain post { type nat hook postrouting priority 100; }
	}`)
	r.enforce(c)
	var udpFlows []*udpFlow
	for i, front := range []string{"10.96.0.1:80", "[fd00:96::1]:80"} {
		udpFlows = append(udpFlows,
			r.udpFlow(addressesOf(web)[i], netip.MustParseAddrPort(front), netip.AddrPortFrom(addressesOf(db)[i], dbPort)))
	}
	r.run("nft", "flush chain inet proxy pre")
	r.Sink().Policies.Replace([]Policy{{Namespace: "x", Ingress: &Isolation{}}})
	r.settle()
	r.requireFlows(udpFlows, false)
	r.enforce(c)
	r.requireFlows(udpFlows, true)
}

func TestARevokedFlowDoesNotBlockTheOppositeDirection(t *testing.T) {
	t.Parallel()
	denyIngress, denyEgress := Policy{Namespace: "x", Ingress: &Isolation{}}, Policy{Namespace: "x", Egress: &Isolation{}}
	for name, test := range map[string]struct {
		option         func(*Config)
		client, server []netip.Addr
		policy         Policy
	}{
		"ingress":  {func(*Config) {}, addressesOf(outside), addressesOf(db), denyIngress},
		"egress":   {routed, addressesOf(db), addressesOf(outside), denyEgress},
		"own node": {ownNode, addressesOf(db), gatewaysOf(db), denyEgress},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newTestNode(t, test.option).wire(TCP, UDP)
			r.enforce(Cluster{Pods: shop().Pods})
			flows := r.udpFlows(test.client, test.server, 300)

			r.Sink().Policies.Set(test.policy)
			r.settle()
			r.requireFlows(flows, false)

			for _, flow := range flows {
				require.True(t, flow.passes(server, patience+revokedTimeout), flow.name)
			}
			r.requireFlows(flows, true) // the former client now replies
			r.reach(false, test.client, test.server, dbPort)
		})
	}
}

func TestOnlyRevokedFlowsLoseTheirEntries(t *testing.T) {
	r := newTestNode(t).wire(TCP)
	r.enforce(Cluster{Pods: shop().Pods})
	peer, pod, node := addressesOf(outside)[:1], addressesOf(db)[:1], gatewaysOf(db)[:1]
	const allowedPort, revokedPort, nodePort = 300, 301, 302
	r.udpFlows(peer, pod, allowedPort)
	r.udpFlows(node, pod, nodePort)
	revoked := r.udpFlows(peer, pod, revokedPort)[0]
	stream := r.dial(connection{TCP, peer[0], netip.AddrPortFrom(pod[0], dbPort)})
	defer unix.Close(stream.fd)
	require.True(t, stream.answered(patience))

	allow := Rule{Ports: []Port{{Protocol: UDP, Number: allowedPort}}}
	r.Sink().Policies.Set(Policy{Namespace: "x", Ingress: &Isolation{Allow: []Rule{allow}}})
	r.settle()
	require.False(t, revoked.passes(client, silence))
	require.Empty(t, r.kernel.readRevoked(), "a denied client cannot cause a scan")

	require.False(t, revoked.passes(server, silence))
	r.must(r.kernel.deleteRevoked(r.kernel.readRevoked()))

	var left []uint16
	r.must(r.node.Do(func() error {
		return conntrack.Delete(nil, func(f conntrack.Flow) bool {
			if f.To.Addr() == pod[0] {
				left = append(left, f.To.Port())
			}
			return false
		})
	}))
	require.ElementsMatch(t, []uint16{allowedPort, nodePort, dbPort}, left)
}

// receives reports whether a datagram for a group arrives at a host.
func (r *testNode) receives(from, at netip.Addr, group string, want bool) {
	r.Helper()
	r.port++
	receiver := r.socket(r.at[at], UDP, netip.IPv6Unspecified(), r.port)
	defer unix.Close(receiver)
	r.must(unix.SetNonblock(receiver, true), unix.SetsockoptInt(receiver, unix.SOL_IP, unix.IP_MULTICAST_ALL, 1))
	p := r.dial(connection{UDP, from, netip.AddrPortFrom(netip.MustParseAddr(group), r.port)})
	defer unix.Close(p.fd)
	arrived := false
	for began := time.Now(); !arrived && time.Since(began) < waitFor(want); p.send() {
		arrived = probe{fd: receiver}.answered(time.Millisecond)
	}
	require.Equal(r, want, arrived, "%v > %s at %v", from, group, at)
}

// requireLinkTrafficPasses requires that broadcast, multicast and link-local packets get from one host to another.
// None of these packets carries the pod IPs of both.
func (r *testNode) requireLinkTrafficPasses(from, to int) {
	r.Helper()
	r.requireLinkTraffic(from, to, true)
}

// requireLinkTrafficDropped requires that no broadcast, multicast or link-local packet gets from one host to another.
func (r *testNode) requireLinkTrafficDropped(from, to int) {
	r.Helper()
	r.requireLinkTraffic(from, to, false)
}

func (r *testNode) requireLinkTraffic(from, to int, want bool) {
	r.Helper()
	v4, v6 := addressesOf(from)[0], addressesOf(from)[1]
	for _, group := range []string{"10.0.1.255", "255.255.255.255", "224.0.0.1"} {
		r.receives(v4, addressesOf(to)[0], group, want)
	}
	for _, source := range []netip.Addr{v6, linkLocalOf(from)} {
		r.receives(source, addressesOf(to)[0], "ff02::1", want)
		r.receives(source, addressesOf(to)[0], linkLocalOf(to).String(), want)
	}
	r.receives(linkLocalOf(from), addressesOf(to)[0], addressesOf(to)[1].String(), want)
}

func TestOnlyIsolatedPodsLoseMulticast(t *testing.T) {
	r, c := newTestNode(t).wire(), shop()
	gone := podAt(db, "db") // its address is not behind any port
	gone.Name, gone.Addresses = "gone", []netip.Addr{netip.MustParseAddr("10.0.1.99")}
	c.Pods = append(c.Pods, gone)
	r.enforce(c)
	r.requireLinkTrafficPasses(web, other)
	r.requireLinkTrafficDropped(other, db)
	r.requireLinkTrafficDropped(db, other)

	c.Policies[0].Egress, c.Policies[0].Ingress = nil, &Isolation{}
	r.enforce(c)
	r.requireLinkTrafficPasses(db, other)
	c.Policies[0].Ingress = &Isolation{[]Rule{{}}}
	r.enforce(c)
	r.receives(addressesOf(other)[0], addressesOf(db)[0], "224.0.0.1", true)
}

func TestPortsAreRepaired(t *testing.T) {
	r := newTestNode(t).wire()
	r.enforce(shop())
	saved := r.run("nft", "--stateless", "list table bridge cnikit_policy_cnikit")
	r.run("nft", "delete table bridge cnikit_policy_cnikit")
	require.Eventually(t, func() bool {
		return strings.Contains(r.run("nft", "list tables"), "bridge")
	}, patience, silence)
	require.Len(t, r.run("nft", "--stateless", "list table bridge cnikit_policy_cnikit"), len(saved))

	node, port := r.node.Conn, r.node.Link("port0") // a new sandbox has another port, and the same rules
	r.must(node.SetDown(port), node.SetName(port, "next"))
	r.Attach(attachmentOf(podAt(db, "db")))
	r.must(r.Wait(t.Context(), attachmentOf(podAt(db, "db"))))
	require.Contains(t, r.run("nft", "list set bridge cnikit_policy_cnikit ingress_ports"), `{ "next" }`)

	r.enforce(Cluster{})
	require.NotContains(t, r.run("nft", "list tables"), "bridge")
}

// The enforcer remembers what is behind each link. An address may move all the same, without an event on the node.
func TestPortsFollowAMovedAddress(t *testing.T) {
	r := newTestNode(t).wire()
	r.enforce(shop())
	r.at[addressesOf(other)[0]].Up("eth0", addressesOf(db)[0].String()+"/24")
	r.run("ip", "link", "delete", "port0")

	moved := attachmentOf(podAt(db, "db"))
	moved.Addresses = moved.Addresses[:1]
	r.Attach(moved)
	r.must(r.Wait(t.Context(), moved))
	require.Contains(t, r.run("nft", "list set bridge cnikit_policy_cnikit ingress_ports"), `{ "port2" }`)
}

func TestOpaquePortsCloseOnlyForALostAddress(t *testing.T) {
	config, rules := Config{Bridge: "br0"}, Compile("here", shop())
	ends := []nl.FarEnd{
		{Name: "tap", Port: true, Opaque: true}, {Name: "web", Port: true, Addrs: addressesOf(web)},
		{Name: "new", Port: true},
	}
	require.Equal(t, isolatedPorts{ports: [directions][]string{{"tap"}, {"tap"}}, links: []string{"br0"}},
		config.portsOf(rules, ends))
	ends = append(ends, nl.FarEnd{Name: "db", Port: true, Addrs: addressesOf(db), MAC: []byte("abcdef")})
	require.Equal(t, isolatedPorts{ports: [directions][]string{{"db"}, {"db"}}, macs: []string{"abcdef"}},
		config.portsOf(rules, ends))
}

// These are the rules for a kernel without the family bridge.
func TestWholeBridgeCanBeClosed(t *testing.T) {
	r := newTestNode(t).wire(TCP, UDP)
	r.enforce(shop())
	r.stop()
	r.must(r.kernel.withTable(func(w *nft.Conn) error {
		r.must(r.kernel.bridgeTable.Do((*nft.Conn).Remove))
		return w.Update(nft.Table{}, withSets(r.want.Table, r.kernel.withoutPorts(r.kernel.isolatedPorts).sets()))
	}))
	r.requireLinkTrafficDropped(other, db)
	r.reach(true, addressesOf(web), addressesOf(db), dbPort)
	r.reach(false, addressesOf(other), addressesOf(db), dbPort)
}

func TestOwnNode(t *testing.T) {
	for name, options := range map[string][]func(*Config){"bridge": {ownNode}, "routed": {ownNode, routed}} {
		t.Run(name, func(t *testing.T) {
			r, c := newTestNode(t, options...).wire(TCP, UDP), shop()
			r.enforce(Cluster{})
			open := r.udpFlows(addressesOf(db), gatewaysOf(db), 300)
			probes := r.udpFlows(gatewaysOf(db), addressesOf(db), 300)
			r.enforce(c)
			r.requireFlows(open, false)
			r.requireFlows(probes, true)
			r.reach(true, gatewaysOf(db), addressesOf(db), closedPort)
			for host, allowed := range map[int]bool{db: false, web: true} {
				v4, v6, local := addressesOf(host)[0], addressesOf(host)[1], linkLocalOf(host)
				r.reach(allowed, addressesOf(host), gatewaysOf(host), dbPort)
				for _, pair := range [][2]string{
					{v4.String(), gatewaysOf(outside)[0].String()}, {v6.String(), gatewaysOf(outside)[1].String()},
					{v4.String(), "10.0.1.255"}, {v4.String(), "224.0.0.1"}, {v6.String(), "ff02::1"}, {v6.String(), "fe80::1"},
					{local.String(), "ff02::1"}, {local.String(), "fe80::1"}, {local.String(), gatewaysOf(host)[1].String()},
				} {
					r.receives(netip.MustParseAddr(pair[0]), gatewaysOf(host)[0], pair[1], allowed)
				}
			}
			c.Policies[0].Egress.Allow = []Rule{{Ports: []Port{{Protocol: UDP, Number: 300}}}}
			r.enforce(c)
			r.requireFlows(open, true)
		})
	}
}

func TestOwnNodeSeesThroughSNAT(t *testing.T) {
	r, c := newTestNode(t, ownNode).wire(TCP, UDP), shop()
	r.run("nft", `table inet host { chain input { type nat hook input priority 100
		meta l4proto { tcp, udp } snat ip to `+addressesOf(other)[0].String()+`
		meta l4proto { tcp, udp } snat ip6 to `+addressesOf(other)[1].String()+`
	}; }`)
	ports := []Port{{Protocol: TCP, Number: dbPort}, {Protocol: UDP, Number: dbPort}}
	c.Policies[0].Egress = &Isolation{Allow: []Rule{{Ports: ports}}}
	r.enforce(c)

	r.reach(true, addressesOf(web), gatewaysOf(web), closedPort)
	r.reach(true, addressesOf(db), gatewaysOf(db), dbPort)
	r.reach(false, addressesOf(db), gatewaysOf(db), closedPort)
}

// translatedFlows opens flows from the database to its node, which sees them come from another address.
func (r *testNode) translatedFlows() (flows []*udpFlow) {
	seenAs := addressesOf(outside)
	r.run("nft", fmt.Sprintf(`table inet host { chain input { type nat hook input priority 100
		udp dport 300 snat ip to %v; udp dport 300 snat ip6 to %v
	}; }`, seenAs[0], seenAs[1]))

	for i, pod := range addressesOf(db) {
		r.port++
		node := gatewaysOf(db)[i]
		flow := &udpFlow{
			name:  pod.String(),
			fds:   [2]int{r.socket(r.at[pod], UDP, pod, r.port), r.socket(r.node, UDP, node, 300)},
			peers: [2]unix.Sockaddr{sockaddr(node, 300), sockaddr(seenAs[i], r.port)},
		}
		for _, fd := range flow.fds {
			r.must(unix.SetNonblock(fd, true))
			r.Cleanup(func() { _ = unix.Close(fd) })
		}
		flows = append(flows, flow)
	}

	r.requireFlows(flows, true)
	return flows
}

func TestTheNodesRepliesFollowTheRulesDespiteSNAT(t *testing.T) {
	r, c := newTestNode(t, ownNode).wire(), shop()
	r.enforce(Cluster{})
	flows := r.translatedFlows()

	r.enforce(c)
	r.requireFlows(flows, false)

	c.Policies[0].Egress.Allow = []Rule{{Ports: []Port{{Protocol: UDP, Number: 300}}}}
	r.enforce(c)
	r.requireFlows(flows, true)
}

func TestAuditModeSeesThroughSNAT(t *testing.T) {
	r := newTestNode(t, ownNode, withTiers, func(c *Config) { c.Audit = &Audit{All: true} }).wire()
	c := guarded()
	r.enforce(c)
	flows := r.translatedFlows()

	c.ClusterPolicies[0].Egress = []ClusterRule{{Action: Deny, Peers: networks("0.0.0.0/0", "::/0")}}
	r.enforce(c)
	require.Contains(t, r.hooked(), "from_node")
	r.requireFlows(flows, true)
}

func TestOwnNodeBehindAService(t *testing.T) {
	r, c := newTestNode(t, ownNode).wire(TCP, UDP), shop()
	r.run("nft", `table inet proxy { chain pre { type nat hook prerouting priority -100
		meta l4proto { tcp, udp } th dport 80 dnat ip to 10.0.1.1:255
		meta l4proto { tcp, udp } th dport 80 dnat ip6 to [fd00:1::1]:255
	}; }`)
	front := []netip.Addr{netip.MustParseAddr("10.96.0.1"), netip.MustParseAddr("fd00:96::1")}
	for port, allowed := range map[uint16]bool{80: false, dbPort: true} {
		c.Policies[0].Egress = &Isolation{[]Rule{{
			Ports: []Port{{Protocol: TCP, Number: port}, {Protocol: UDP, Number: port}},
		}}}
		r.enforce(c)
		r.reach(allowed, addressesOf(db), front, 80)
	}
}

// Administrators save the ruleset, and a firewall loads it while no agent runs.
func TestSavedRulesMeanTheSame(t *testing.T) {
	for seed, options := range [][]func(*Config){{ownNode}, {}, {ownNode, routed}} {
		r := newTestNode(t, options...).wire(TCP, UDP)
		m := newModel(seed, r.Sink())
		for range min(rounds(t, 2, 8), 20) {
			for range 6 {
				m.step(r.Sink())
			}
			r.settle()
			r.stop()
			saved, file := r.run("nft", "--stateless", "list ruleset"), filepath.Join(t.TempDir(), "ruleset")
			r.must(os.WriteFile(file, []byte("flush ruleset\n"+saved), 0o600))
			before := r.read()
			r.run("nft", "-f", file)
			require.Equal(t, saved, r.run("nft", "--stateless", "list ruleset"))
			for name, keys := range r.read().Sets {
				require.True(t, keys.Type.Ranges || slices.Equal(keys.Keys, before.Sets[name].Keys), name)
			}
			if r.config.Bridge != "" {
				r.require(connections(TCP, UDP), m.allows)
			}
			r.require(connectionsToNode(TCP, UDP), func(c connection) bool { return r.config.SkipOwnNode || m.allows(c) })
			r.start()
			r.enforce(m.cluster())
		}
	}
}

func TestSavedPortRulesMeanTheSame(t *testing.T) {
	r := newTestNode(t, ownNode).wire()
	r.enforce(shop())
	r.stop()
	r.run("nft", "flush ruleset\n"+r.run("nft", "list ruleset"))
	r.requireLinkTrafficPasses(web, other)
	r.requireLinkTrafficDropped(other, db)
	for host, allowed := range map[int]bool{db: false, web: true} {
		r.receives(linkLocalOf(host), gatewaysOf(host)[0], "fe80::1", allowed)
	}
}
