package agent_test

import (
	"net/netip"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

// Network managers change unknown interfaces, which cuts off all pods of a node.
func TestTheBridgeIsKept(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	// without a resync: only events start a repair
	h.startReady(t, h.pluginFlags(t)...)
	p := h.addPod(t, "pod")

	outside := netip.MustParseAddr("192.0.2.1")
	gateways := []netip.Addr{netip.MustParseAddr("10.244.1.1"), netip.MustParseAddr("fd00:1::1")}
	for _, harm := range []string{
		"ip addr flush dev cni0", "ip -4 addr flush dev cni0", "ip link set cni0 down",
		"sysctl -w net.ipv4.conf.cni0.forwarding=0", "sysctl -w net.ipv6.conf.cni0.disable_ipv6=1",
		"ip link del cni0",
	} {
		h.runLocked(t, func() { h.do(t, harm) }) // a flush fails if the addresses keep coming back
		for _, to := range append(gateways, outside) {
			p.reach(t, to)
		}
		h.runLocked(t, func() {}) // a port passes packets before it has its options
		require.NoError(t, p.check(t), harm)
	}

	port, _, _ := strings.Cut(strings.Fields(h.do(t, "ip -o link show master cni0"))[1], "@")
	for _, harm := range []string{"nomaster", "down"} {
		h.do(t, "ip link set "+port+" "+harm)
		p.reach(t, outside)
	}

	// also its link-local address, which it needs to find pods
	h.runLocked(t, func() { h.do(t, "ip -6 addr flush dev cni0") })
	require.Eventually(t, func() bool {
		return strings.Contains(h.do(t, "ip -6 addr show dev cni0"), "inet6 fe80::")
	}, patience, step)
	h.awaitNoFindings(t)

	h.do(t, "ip link set cni0 alias cnikit:bridge:new") // the mark of a bridge that an ADD is making
	h.do(t, "ip addr flush dev cni0")
	h.do(t, "ip link set cni0 alias cnikit:bridge")
	p.reach(t, gateways[0])
}

func TestARecreatedBridgeHasAllItsSettings(t *testing.T) {
	long(t)
	c := newCluster(t, 1)
	h := c.hosts[0]
	h.put(t, "template", strings.Replace(templateWith(portmapPlugin),
		`"hairpinMode"`, `"promiscMode"`, 1))
	h.do(t, "ip link add former up type bridge") // the plugin then adds a route to each pod
	h.do(t, "ip addr add 10.244.1.1/24 dev former")
	c.start(t, "-conflist-template", h.path("template"))
	web := h.addWebPod(t)

	settings := func() []string {
		link := regexp.MustCompile(`(mtu|promiscuity|nf_call_\w+|alias) \S+`)
		sysctls := h.do(t, "sysctl -a -r conf.cni0.[^sk]") // stable_secret is unreadable; repairs add keep_addr_on_down
		routes := strings.ReplaceAll(h.do(t, "ip route show dev cni0"), "linkdown ", "")
		return append(link.FindAllString(h.do(t, "ip -d link show cni0"), -1), sysctls, routes)
	}
	before := settings()

	for _, alsoFlush := range []bool{false, true} {
		h.runLocked(t, func() {
			h.do(t, "ip link del cni0")
			if alsoFlush {
				h.do(t, "nft flush ruleset")
			}
		})
		h.awaitOutput(t, "sysctl -a -r cni0.route_localnet", "= 1", 1)
		h.runLocked(t, func() { require.Equal(t, before, settings()) })
		require.NoError(t, web.check(t))
		connect(t, &pod{ns: h.ns}, web, "127.0.0.1:80").roundTrip(t, 1)
	}
}

// A VM's tap device may have a lower MTU than the pods.
func TestABridgeThatFailsStatusIsReported(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.startReady(t, h.pluginFlags(t)...)
	h.addPod(t, "pod")

	h.do(t, "ip link add narrow mtu 1400 master cni0 type vxlan id 1 dstport 1")
	require.Error(t, h.runtimeStatus(t))
	unavailable := finding{Code: codes.PluginUnavailable, Subject: combinedBridge, Text: []string{"narrow", "1400"}}
	h.awaitOnlyFindings(t, unavailable)
	h.awaitSocket(t)
	h.check(t, exitFindings).require(t, "fail", "bridge", unavailable)

	// The conflist of a new agent may be the cause, so the rollout must not go on.
	h.stop(t)
	h.do(t, "rm "+h.statusFile())
	h.startReady(t, h.pluginFlags(t)...)
	h.awaitStatus(t, func(r report) bool { return unavailable.in(findingsAt(r.Findings, "blocker")) })

	h.do(t, "ip link set narrow mtu 1500")
	h.awaitNoFindings(t)
	require.NoError(t, h.runtimeStatus(t))
}

// A bridge of the reference plugin does not have our mark.
func TestABridgeOfAnotherPluginIsReported(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.startReady(t, "-resync", "50ms")

	h.do(t,
		"ip link add cni0 type bridge", "ip addr add 10.244.1.1/24 dev cni0", "ip addr add fd00:1::1/64 dev cni0 nodad",
		"ip link set cni0 up", "ip link add pod0 type veth peer name pod1", "ip link set pod0 master cni0 up",
	)
	h.awaitNoFindings(t)

	h.do(t, "ip addr del 10.244.1.1/24 dev cni0")
	h.awaitOnlyFindings(t, finding{Code: codes.ForeignBridgeDamaged, Subject: "cni0", Text: []string{"[10.244.1.1/24]"}})
	h.do(t, "ip addr add 10.244.1.1/24 dev cni0")
	h.awaitNoFindings(t)

	h.do(t, "sysctl net.bridge.bridge-nf-call-iptables=0")
	unfiltered := finding{Code: codes.ForeignBridgeNetfilter, Subject: "cni0", Text: []string{"nf_call_iptables 1"}}
	h.awaitOnlyFindings(t, unfiltered)

	h.do(t, "ip link set cni0 down")
	h.awaitOnlyFindings(t, finding{Code: codes.ForeignBridgeDamaged, Subject: "cni0", Text: []string{"down"}})
}
