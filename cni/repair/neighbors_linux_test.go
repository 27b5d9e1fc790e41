package repair_test

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/repair"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/reconcile"
)

const neighborsTable = "bridge cnikit_neighbors_pods"

// onAgentsBridge runs a test on a node whose conflist has a ready file, as that of an agent does.
func onAgentsBridge(t *testing.T, test func(*testing.T, *node)) {
	onNode(t, func(t *testing.T, n *node) {
		n.network.ReadyFile = "/run/status.json"
		n.configure("10.1.0.0/24", "fd00:1::/64")
		test(t, n)
	}, "bridge")
}

func (n *node) run(tool string, args ...string) string {
	n.t.Helper()
	out, err := exec.CommandContext(n.t.Context(), testenv.Tool(n.t, tool), args...).CombinedOutput()
	require.NoError(n.t, err, "%s", out)
	return string(out)
}

func (n *node) detach(p *pod) {
	n.t.Helper()
	runner, list := n.runtime()
	require.NoError(n.t, runner.Del(n.t.Context(), list, p.attachment()))
}

// age makes the bridge forget what it has learned, as after ten quiet minutes.
func (n *node) age() { n.ip("link set cni0 type bridge fdb_flush") }

// tryDeletingEntries fails if the kernel does not let the test's user namespace delete forwarding entries.
func (n *node) tryDeletingEntries() error {
	conn, err := nl.Open()
	require.NoError(n.t, err)
	defer conn.Close()

	const absentLink = 4711
	return conn.DelFDB(&netlink.Neigh{LinkIndex: absentLink, HardwareAddr: net.HardwareAddr{2, 0, 0, 0, 0, 1}})
}

// awaitPin waits until a port has a static entry for a MAC address.
func (n *node) awaitPin(port string, mac net.HardwareAddr) {
	n.t.Helper()
	rig.Await(n.t, mac.String()+" is pinned", func() bool {
		return slices.ContainsFunc(strings.Split(n.run("bridge", "fdb", "show", "brport", port), "\n"), func(s string) bool {
			return strings.HasPrefix(s, mac.String()) && strings.HasSuffix(strings.TrimSpace(s), "static")
		})
	})
	n.settle()
}

// plug connects a namespace to the bridge by a pair without an alias.
func (n *node) plug(id, port string, addrs ...string) *pod {
	p := n.newPod(id)
	p.port = port
	n.ip("link add "+port+" type veth peer name eth0 netns "+id, "link set "+port+" master cni0 up")
	p.Up("eth0", addrs...)
	require.NoError(n.t, n.host.Named(port).WaitForwarding(n.t.Context()))
	return p
}

// claimsTo returns each kind of frame by which a pod can tell others that it has an address.
func claimsTo(addr netip.Addr) map[string][]byte {
	sender := netip.MustParseAddr("fe80::99")
	plain := map[string][]byte{"ARP": arp(addr)}
	if addr.Is6() {
		plain = map[string][]byte{
			"advertisement":       icmp6(sender, 136, addr),
			"solicitation":        icmp6(addr, 135, sender),
			"router solicitation": icmp6(addr, 133, sender),
			"advertisement behind options": ipv6(sender, unix.IPPROTO_DSTOPTS,
				options(unix.IPPROTO_ICMPV6), icmpHeader(136), addr.AsSlice()),
		}
	}

	all := map[string][]byte{}
	for name, rest := range plain {
		all[name] = rest
		all[name+" with a VLAN tag"] = append([]byte(priorityTag), rest...)
		all[name+" with a service tag"] = append([]byte(serviceTag), rest...)
	}
	return all
}

// requireClaims requires that all claims of a pod to these addresses pass, or none.
func (n *node) requireClaims(pass bool, from, witness *pod, addrs ...netip.Addr) {
	n.t.Helper()
	for _, addr := range addrs {
		for name, rest := range claimsTo(addr) {
			require.Equal(n.t, pass, n.passes(from, witness, rest), "%s of %s for %s", name, from.id, addr)
		}
	}
}

func addrsOf(texts ...string) (addrs []netip.Addr) {
	for _, text := range texts {
		addrs = append(addrs, netip.MustParseAddr(text))
	}
	return addrs
}

// requireProtected tries each way to take a victim's traffic.
func (n *node) requireProtected(thief, victim, client *pod) {
	n.t.Helper()
	gatewayMAC := n.link("cni0").MAC
	n.requireClaims(false, thief, client, append(victim.Addrs, linkLocalOf(victim.mac()))...)
	n.requireClaims(false, thief, client, addrsOf("10.1.0.1", "fd00:1::1", "10.1.0.200", "fd00:1::200")...)
	n.requireClaims(true, thief, client, append(thief.Addrs, linkLocalOf(thief.mac()))...)

	n.speakAs(thief, client, victim.mac())
	require.Equal(n.t, []string{victim.id}, n.receivers(client, victim.mac(), thief, victim))
	n.speakAs(thief, client, gatewayMAC)
	require.Empty(n.t, n.receivers(client, gatewayMAC, thief, victim))

	n.age()
	require.Equal(n.t, []string{victim.id}, n.receivers(client, victim.mac(), thief, victim))
	require.Empty(n.t, n.receivers(client, net.HardwareAddr{2, 0, 0, 0, 0, 0x99}, thief, victim))

	client.IP("neigh flush all") // the claims that passed have a made-up MAC address
	n.reach(client, victim, thief, n.far)
}

func TestPodsThatRanBeforeTheKeeperAreProtected(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		thief, victim, client := n.attach("thief"), n.attach("victim"), n.attach("client")

		// Without a keeper the plugin is like the reference.
		n.requireClaims(true, thief, client, netip.MustParseAddr("10.1.0.200"))
		n.age()
		require.Len(t, n.receivers(client, net.HardwareAddr{2, 0, 0, 0, 0, 0x99}, thief, victim), 2)
		require.Empty(t, n.run("nft", "list tables"))

		// The thief has started already, and the victim is a sandbox that has taken its IPs away.
		thief.IP(fmt.Sprintf("addr add %s/32 dev lo", victim.Addrs[0]))
		n.speakAs(thief, client, victim.mac())
		victim.IP("addr flush dev eth0 scope global")
		n.keep()

		n.requireClaims(true, victim, client, victim.Addrs...)
		n.requireClaims(false, thief, client, victim.Addrs...)
		thief.IP("addr flush dev lo")
		victim.Up("eth0", victim.Addrs[0].String()+"/24", victim.Addrs[1].String()+"/64")
		n.requireProtected(thief, victim, client)
	})
}

func TestNewPodsAreProtectedWhileTheKeeperIsDown(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		n.keep()()
		thief, victim, client := n.attach("thief"), n.attach("victim"), n.attach("client")
		n.requireProtected(thief, victim, client)

		// The same link name gets other IPs, and the old ones are no longer its own.
		former := thief.Addrs
		n.detach(thief)
		require.NoError(t, thief.Remove())
		thief = n.attach("thief")
		n.requireClaims(false, thief, client, former...)
		n.requireProtected(thief, victim, client)
	})
}

func TestAPodCanRouteAndHaveFloatingAddresses(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		n.keep()
		a, b, client := n.attach("a"), n.attach("b"), n.attach("client")
		floating := addrsOf("198.51.100.7", "2001:db8:7::7", "fe80::7")
		n.requireClaims(true, a, client, floating...)
		n.requireClaims(true, b, client, floating...)

		for name, rest := range map[string][]byte{
			"an ARP probe":                arp(netip.IPv4Unspecified()),
			"duplicate address detection": icmp6(netip.IPv6Unspecified(), 135, a.Addrs[1]),
			"a solicitation":              icmp6(a.Addrs[1], 135, b.Addrs[1]),
			"a routed ping":               icmp4(b.Addrs[0], 8),
			"a routed IPv6 ping":          icmp6(b.Addrs[1], 128, a.Addrs[1]),
			"VRRP":                        ipv6(floating[2], 112),
			"another protocol":            data(),
		} {
			assert.True(t, n.passes(a, client, rest), name)
		}

		virtual := net.HardwareAddr{0, 0, 0x5e, 0, 1, 51}
		for _, master := range []*pod{a, b, a} {
			n.speakAs(master, client, virtual)
			n.awaitPin(master.port, virtual)
			n.age()
			require.Equal(t, []string{master.id}, n.receivers(client, virtual, a, b))
		}
		require.Empty(t, n.findings())
	})
}

func TestAPodCannotPoseAsTheGateway(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		thief, client := n.attach("thief"), n.attach("client")
		n.ip("addr add 198.51.100.1/32 dev cni0")
		own, gateway := linkLocalOf(thief.mac()), linkLocalOf(n.link("cni0").MAC)
		attempts := map[string][]byte{
			"a router advertisement": icmp6(own, 134, own),
			"a redirect":             icmp6(gateway, 137, own),
			"an IPv4 redirect":       icmp4(netip.MustParseAddr("10.1.0.1"), 5),
			"two VLAN tags":          append([]byte(priorityTag+priorityTag), arp(client.Addrs[0])...),
			"mixed tags":             append([]byte(serviceTag+priorityTag), icmp6(own, 136, client.Addrs[1])...),
			"two service tags":       append([]byte(serviceTag+serviceTag), arp(client.Addrs[0])...),
			"a fragment without the target": ipv6(own, unix.IPPROTO_FRAGMENT,
				firstFragment(unix.IPPROTO_ICMPV6), icmpHeader(136)),
			"a fragment without the protocol": ipv6(own, unix.IPPROTO_FRAGMENT,
				firstFragment(unix.IPPROTO_DSTOPTS), []byte{unix.IPPROTO_DSTOPTS, 1, 1, 12, 0, 0, 0, 0}),
		}
		for name, rest := range attempts {
			require.True(t, n.passes(thief, client, rest), name)
		}

		n.keep()
		for name, rest := range attempts {
			assert.False(t, n.passes(thief, client, rest), name)
		}
		n.requireClaims(false, thief, client, gateway, netip.MustParseAddr("198.51.100.1"))

		require.Equal(t, []string{codes.ClaimRefused + " " + thief.port}, n.findings())
		n.detach(thief)
		rig.Await(t, "the finding ends with the pod", func() bool { return len(n.findings()) == 0 })
	})
}

func TestFurtherMACAddressesStayWithTheirPod(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		n.keep()
		thief, vm, client := n.attach("thief"), n.attach("vm"), n.attach("client")
		first, guest, tuned := vm.mac(), net.HardwareAddr{2, 0, 0, 0, 0, 1}, net.HardwareAddr{2, 0, 0, 0, 0, 2}
		n.speakAs(vm, client, guest)
		vm.IP("link set eth0 address " + tuned.String()) // as a chained plugin does
		n.awaitPin(vm.port, guest)
		n.awaitPin(vm.port, tuned)

		for _, mac := range []net.HardwareAddr{first, guest, tuned} {
			n.age()
			n.speakAs(thief, client, mac)
			require.Equal(t, []string{"vm"}, n.receivers(client, mac, thief, vm), mac)
			n.requireClaims(true, vm, client, linkLocalOf(mac))
			n.requireClaims(false, thief, client, linkLocalOf(mac))
		}
		n.reach(client, vm)

		n.detach(vm)
		require.Empty(t, n.receivers(client, tuned, thief))
		rig.Await(t, "the table forgets the pod", func() bool {
			return !strings.Contains(n.run("nft", "list table "+neighborsTable), vm.port)
		})
		require.Zero(t, rig.Repairs(t, n.engine))
	})
}

func TestAPodCannotPinEndlessMACAddresses(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		greedy, client := n.attach("greedy"), n.attach("client")
		for i := range 300 {
			n.speakAs(greedy, client, net.HardwareAddr{2, 0, 0, 0, byte(i >> 8), byte(i)})
		}
		n.keep()

		pinned := map[string]bool{}
		for line := range strings.Lines(n.run("bridge", "fdb", "show", "brport", greedy.port)) {
			if strings.Contains(line, "static") {
				pinned[strings.Fields(line)[0]] = true
			}
		}
		require.True(t, pinned[greedy.mac().String()])
		require.Len(t, pinned, 256)
	})
}

func TestTheNodeFindsAMACAddressThatWasQuietBeforeTheKeeper(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		n.attach("vm")
		n.ip("neigh add 10.1.0.77 lladdr 02:00:00:00:00:01 nud stale dev cni0")
		n.keep()
		require.Empty(t, n.ip("neigh show 10.1.0.77"))
	})
}

func TestARequestedMACAddressIsNotTakenFromItsUser(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		stop := n.keep()
		client := n.attach("client")
		request := func(id string, mac net.HardwareAddr) *pod {
			n.withKeys(fmt.Sprintf(`"args": {"cni": {"mac": "%s"}}`, mac))
			return n.attach(id)
		}

		stop()
		fixed := net.HardwareAddr{2, 0, 0, 0, 0, 1}
		n.speakAs(client, n.attach("witness"), fixed) // what is only learned gives way
		old, successor, impostor := request("old", fixed), request("successor", fixed), request("gw", n.link("cni0").MAC)
		require.Equal(t, []string{"old"}, n.receivers(client, fixed, old, successor))

		n.keep()
		require.Equal(t, []string{"old"}, n.receivers(client, fixed, old, successor))
		require.Empty(t, n.receivers(client, impostor.mac(), impostor))
		n.reach(client, n.far)

		n.detach(old)
		n.awaitPin(successor.port, fixed)
		n.reach(client, successor)
	})
}

func TestAnUplinkWorksAsBefore(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		a, client := n.attach("a"), n.attach("client")
		uplink := n.plug("switch", "vethuplink", "10.1.0.200/24")
		n.keep()

		behind := net.HardwareAddr{2, 0, 0, 0, 0, 1}
		require.Equal(t, []string{"switch"}, n.receivers(client, behind, a, uplink))
		n.requireClaims(true, uplink, client, addrsOf("10.1.0.201", "fd00:1::201")...)
		require.True(t, n.passes(uplink, client, icmp6(linkLocalOf(behind), 134, linkLocalOf(behind))))
		client.Reach(netip.MustParseAddr("10.1.0.200"))

		// A host gets its address back from a pod that has used it.
		n.speakAs(a, client, behind)
		n.awaitPin(a.port, behind)
		n.speakAs(uplink, client, behind)
		require.Equal(t, []string{"switch"}, n.receivers(client, behind, a, uplink))
		require.NotContains(t, n.run("bridge", "fdb", "show", "brport", uplink.port), "sticky")
	})
}

// The reference plugin sets no alias, and shares the directory of the leases.
func TestPodsOfAnotherPluginAreProtected(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		n.keep()
		own, client := n.attach("own"), n.attach("client")
		for _, ip := range []string{"10.1.0.50", "fd00:1::50"} {
			require.NoError(t, os.WriteFile("/run/leases/pods/"+ip, []byte("other\r\neth0"), 0o600))
		}
		other := n.plug("other", "veth0a1b2c3d", "10.1.0.50/24", "fd00:1::50/64")
		other.Addrs = addrsOf("10.1.0.50", "fd00:1::50")

		n.awaitPin(other.port, other.mac())
		rig.Await(t, "both IPs are known", func() bool {
			return strings.Contains(n.run("nft", "list table "+neighborsTable), "fd00:1::50")
		})
		n.requireProtected(other, own, client)
		n.requireProtected(own, other, client)
	})
}

func TestAPodWithTwoLinksAnswersOnBoth(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		a, client := n.attach("a"), n.attach("client")
		second := a.attachment()
		second.IfName = "eth1"
		runner, list := n.runtime()
		addrs, err := rig.Attach(t, runner, list, second)
		require.NoError(t, err)

		n.keep()
		n.requireClaims(true, a, client, addrs...)
		n.requireClaims(false, client, a, addrs...)
	})
}

// The pair is that of the key "vlan", which this test leaves out because not every kernel can filter VLANs.
func TestTheGatewayOfAVLANIsProtected(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		thief, client := n.attach("thief"), n.attach("client")
		n.ip("link add cni0.5 type veth peer name port5", "link set cni0.5 alias "+bridge.Mark+" up",
			"link set port5 alias "+bridge.Mark+" master cni0 up", "addr add fe80::5/64 dev cni0.5 nodad")
		n.keep()

		gateway := n.link("cni0.5").MAC
		n.speakAs(thief, client, gateway)
		require.Empty(t, n.receivers(client, gateway, thief))
		n.requireClaims(false, thief, client, netip.MustParseAddr("fe80::5"))
	})
}

func TestTheProtectionIsRepaired(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		n.keep()
		thief, client := n.attach("thief"), n.attach("client")
		n.settle()
		saved := n.saveRuleset()
		victim := n.attach("victim")

		loseEntry := func() { n.run("bridge", "fdb", "del", victim.mac().String(), "dev", victim.port, "master") }
		if n.tryDeletingEntries() != nil { // but an entry can expire
			loseEntry = func() {
				n.run("bridge", "fdb", "replace", victim.mac().String(), "dev", victim.port, "master", "dynamic")
				n.age()
			}
		}

		for name, damage := range map[string]func(){
			"a flush":          func() { n.run("nft", "flush ruleset") },
			"a saved ruleset":  func() { n.run("nft", "-f", saved) },
			"a lost element":   func() { n.run("nft", "flush set "+neighborsTable+" ports") },
			"another group":    func() { n.ip("link set " + thief.port + " group default") },
			"flooding":         func() { n.run("bridge", "link", "set", "dev", thief.port, "flood", "on") },
			"a lost entry":     loseEntry,
			"a deleted bridge": func() { n.ip("link del cni0") },
		} {
			t.Log(name)
			damage()
			// A look at a new port may restore its elements before the next poll finds the changed rules.
			require.Eventually(t, n.keeper.HasPortRules, repair.RecheckAfter/2, 10*time.Millisecond, "the rules are back")
			rig.Await(t, "the ports are protected again", func() bool { return n.isProtected(thief, victim, client) })
			n.settle()
			n.requireProtected(thief, victim, client)
		}
	})
}

func TestOnlyLostElementsAreDrift(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		n.attach("stays")
		n.keep()
		ports := func() int { return strings.Count(n.run("nft", "list set "+neighborsTable+" ports"), "veth") }

		for i := range 6 {
			n.detach(n.attach(fmt.Sprint("job", i)))
			rig.Await(t, "the deleted pod's elements are gone", func() bool { return ports() == 1 })
		}
		require.Zero(t, rig.Repairs(t, n.engine))

		n.run("nft", "flush set "+neighborsTable+" ports")
		rig.Await(t, "the lost element is back", func() bool { return ports() == 1 })
		require.EqualValues(t, 1, rig.Repairs(t, n.engine))
	})
}

// The target that protects ports comes later in the round, and pods send as soon as their ports are up.
func TestPortsRejoinABridgeWithTheirProtection(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		thief, victim, client := n.attach("thief"), n.attach("victim"), n.attach("client")
		n.keep()()
		n.ip("link del cni0")

		keeper := repair.NewKeeper(repair.Config{Network: "pods", Bridge: "cni0"})
		keeper.SetConflist(n.conflist, n.podCIDRs)
		targets := slices.DeleteFunc(keeper.Targets(), func(t reconcile.Target) bool { return t.Name() == "bridge ports" })
		engine, err := reconcile.New(reconcile.Options{Targets: targets, Resync: -1})
		require.NoError(t, err)
		keeper.SetPodCIDRs(n.podCIDRs, engine.Trigger)
		rig.Background(t, engine.Run)

		rig.Await(t, "the ports are protected", func() bool { return n.isProtected(thief, victim, client) })
		rig.Settle(t, engine)
		n.reach(client, thief, victim, n.far)
	})
}

// While the agent is down, no keeper corrects what nft(8) has read back.
func TestASavedRulesetWorksWithoutTheKeeper(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		thief, victim, client := n.attach("thief"), n.attach("victim"), n.attach("client")
		n.keep()()
		n.run("nft", "-f", n.saveRuleset())

		n.reach(client, thief, victim, n.far)
		assert.False(t, n.passes(thief, client, arp(victim.Addrs[0])))
		for _, addr := range []netip.Addr{victim.Addrs[1], linkLocalOf(victim.mac())} {
			assert.False(t, n.passes(thief, client, icmp6(thief.Addrs[1], 136, addr)))
			assert.True(t, n.passes(victim, client, icmp6(addr, 136, addr)))
		}
	})
}

func TestWithoutTheBridgeFamilyPodsStartAndKeepTheirMACAddresses(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		keeper := repair.NewKeeper(repair.Config{Network: "pods", Bridge: "cni0"})
		keeper.UseFamily(unix.NFPROTO_DECNET) // which no kernel has
		n.start(keeper)
		require.Equal(t, []string{codes.ClaimsUnchecked + " cni0"}, n.findings())

		thief, victim, client := n.attach("thief"), n.attach("victim"), n.attach("client")
		n.awaitPin(client.port, client.mac())
		n.speakAs(thief, client, victim.mac())
		n.age()
		require.Equal(t, []string{"victim"}, n.receivers(client, victim.mac(), thief, victim))
		require.Empty(t, n.receivers(client, net.HardwareAddr{2, 0, 0, 0, 0, 0x99}, thief, victim))
		n.reach(client, victim)
	})
}

// saveRuleset returns the path of a file that restores the present ruleset.
func (n *node) saveRuleset() string {
	const path = "/run/nftables.conf"
	require.NoError(n.t, os.WriteFile(path, []byte("flush ruleset\n"+n.run("nft", "list ruleset")), 0o600))
	return path
}

// isProtected reports whether the kernel shows all protections for these pods.
func (n *node) isProtected(pods ...*pod) bool {
	nft := testenv.Tool(n.t, "nft")
	ports, _ := exec.CommandContext(n.t.Context(), nft, "list set "+neighborsTable+" ports").Output()
	entries := n.run("bridge", "fdb", "show")
	return !slices.ContainsFunc(pods, func(p *pod) bool {
		link := n.run("ip", "-d", "link", "show", p.port)
		return !strings.Contains(string(ports), p.port) ||
			!strings.Contains(entries, fmt.Sprintf("%s dev %s sticky", p.mac(), p.port)) ||
			!strings.Contains(link, " flood off") || !strings.Contains(link, "state forwarding") ||
			strings.Contains(link, "group default")
	})
}

func TestTheProtectionEndsWithTheNetworkOrItsBridge(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		testenv.Probed(t, 6, 18, "RTM_DELNEIGH for a bridge in a user namespace", n.tryDeletingEntries())
		stop := n.keep()
		keeper := n.keeper
		stop()
		a, b, client := n.attach("a"), n.attach("b"), n.attach("client")
		n.detach(n.attach("gone"))

		require.NoError(t, keeper.Cleanup(t.Context()))
		require.Empty(t, n.run("nft", "list tables"))
		require.Contains(t, n.ip("link show "+a.port), "group default")
		require.Len(t, n.receivers(client, net.HardwareAddr{2, 0, 0, 0, 0, 0x99}, a, b), 2)
		require.NotContains(t, n.run("bridge", "fdb", "show"), "static")

		n.keep()()
		n.kind, n.network.Bridge = "ptp", ""
		n.configure("10.1.0.0/24")
		n.keep()
		require.Empty(t, n.run("nft", "list tables"))
	})
}

// Another plugin sets the link up first, and then adds the IPs one by one.
func TestAPodThatIsSeenBetweenItsTwoIPsGetsBoth(t *testing.T) {
	onAgentsBridge(t, func(t *testing.T, n *node) {
		n.keep()
		own, client := n.attach("own"), n.attach("client")
		for _, ip := range []string{"10.1.0.50", "fd00:1::50"} {
			require.NoError(t, os.WriteFile("/run/leases/pods/"+ip, []byte("other\r\neth0"), 0o600))
		}
		other := n.plug("other", "veth0a1b2c3d", "fd00:1::50/64")
		other.Addrs = addrsOf("10.1.0.50", "fd00:1::50")
		rig.Await(t, "the first IP is known", func() bool {
			return strings.Contains(n.run("nft", "list table "+neighborsTable), "fd00:1::50")
		})

		other.Up("eth0", "10.1.0.50/24")
		n.awaitPin(other.port, other.mac())
		n.requireProtected(other, own, client)
		n.requireProtected(own, other, client)
	})
}
