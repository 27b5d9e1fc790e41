package agent_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestTraffic crosses each kind of traffic with each stage of a cluster, and with the moments in which only one node
// has reached the next stage. Clients are on or behind node a, and the serving pod is on node b.
func TestTraffic(t *testing.T) {
	long(t)
	var (
		vxlan      = stage{name: "VXLAN", mtu: 1450}
		translated = stage{name: "translating VXLAN", flags: "-translate-sources", mtu: 1450, translates: true}
		receive    = stage{name: "receive WireGuard", flags: "-also-receive=wireguard", mtu: 1440, translates: true}
		send       = stage{
			name: "send WireGuard", flags: "-backend=wireguard -also-receive=vxlan", mtu: 1440, translates: true, encrypts: true,
		}
		wireguard = stage{name: "WireGuard", flags: "-backend=wireguard", mtu: 1440, translates: true, encrypts: true}

		flannel = stage{name: "flannel", byFlannel: true, translates: true}
		beside  = stage{name: "beside", flags: "-flannel=beside", check: nextBypass, byFlannel: true, translates: true}
		bypass  = stage{name: "bypass", flags: "-flannel=bypass", check: nextRemove, translates: true}
		remove  = stage{name: "remove", flags: "-flannel=remove", check: podsLeft, translates: true}
	)
	thereAndBack := []stage{
		vxlan, receive.with(publishNewKey), send.with(requirePlannedRemoval), wireguard.with(awaitNoVXLAN), send, receive,
		vxlan.with(awaitNoWireGuard),
	}
	fromFlannel := []stage{flannel, beside, bypass, remove}
	for _, j := range []journey{
		{name: "wireguard/and back", stages: thereAndBack, sample: true},
		{name: "wireguard/and back, server first", stages: thereAndBack, serverFirst: true},
		{name: "wireguard/and back, with ptp", stages: thereAndBack, flags: "-plugin=ptp"},
		{name: "wireguard/from translating VXLAN", stages: []stage{translated, receive, send, wireguard}, keyed: true},
		{name: "wireguard/installed", stages: []stage{wireguard, wireguard}, keyed: true},
		{name: "flannel/removed", stages: fromFlannel, sample: true},
		{name: "flannel/removed, server first", stages: append(fromFlannel, translated), serverFirst: true},
		{name: "flannel/and back", stages: []stage{flannel, beside, bypass, beside, bypass}},
	} {
		t.Run(j.name, func(t *testing.T) {
			if !j.sample {
				testenv.Soak(t, "agent")
			}
			t.Parallel()
			j.run(t)
		})
	}
}

// The clients and destinations. Each pair is tried in both families, with TCP and UDP, with small and large messages,
// on a new connection and on the established ones of earlier stages.
const (
	fromPod    = "pod"
	fromNode   = "node"
	fromSecond = "second address" // of node a
	fromRouted = "routed client"  // which reaches pods and Services through node a

	toPod          = "pod"
	toService      = "Service"
	toPlainService = "Service without clusterCIDR" // kube-proxy masquerades none of its clients
	toNodePort     = "NodePort of a"
	toFarNodePort  = "NodePort of b"
	toHostPort     = "hostPort"
	toOutside      = "outside"
)

// A limit describes cells that cannot work. The user's page must state it.
type limit struct {
	reason, page, statement string
	// applies gets the stages of node a. For a new connection, opened is nil.
	applies func(c cell, opened *stage, now stage) bool
}

func limits() []limit {
	return []limit{
		{
			"node a sees only one direction, so kube-proxy cannot undo its translation",
			"configure.md", "a routed client needs `translateSources`",
			func(c cell, opened *stage, now stage) bool {
				oneWay := c.from == fromRouted && c.to == toPlainService
				return oneWay && !now.translates && (opened == nil || c.network == "udp")
			},
		},
		{
			"conntrack has seen only the SYN, and will take the stream for a new connection, which it translates",
			"configure.md", "can break when translation begins",
			func(c cell, opened *stage, now stage) bool {
				oneWay := c.from == fromRouted && c.to == toPod && c.network == "tcp"
				return oneWay && opened != nil && !opened.translates && now.translates
			},
		},
		{
			"the kernel translates a connection only at its first packet, and untranslated replies would be unencrypted",
			"encrypt-traffic.md", "opened before step 1 are reset in step 2",
			func(c cell, opened *stage, now stage) bool {
				return opened != nil && !opened.translates && now.encrypts && c.network == "tcp" && c.takesTunnelAddress()
			},
		},
		{
			"the stream keeps its segment size, and the kernel learns no path MTU for its own address",
			"encrypt-traffic.md", "connections to its own NodePorts can stall",
			func(c cell, opened *stage, now stage) bool {
				return opened != nil && opened.serverMTU > now.serverMTU && c.network == "tcp" && c.to == toNodePort &&
					(c.from == fromNode || c.from == fromSecond)
			},
		},
		{
			"the kernel ends masqueraded connections when their interface changes",
			"migrate-from-flannel.md", "from before step 1 to another node's pod break once",
			func(c cell, opened *stage, now stage) bool {
				return opened != nil && opened.byFlannel && opened.flags == "" && !now.byFlannel && c.network == "tcp" &&
					c.takesTunnelAddress()
			},
		},
	}
}

func TestTheLimitsOfTrafficAreDocumented(t *testing.T) {
	for _, l := range limits() {
		page := strings.Join(strings.Fields(readText(t, "../../docs/run/"+l.page)), " ")
		assert.True(t, strings.Contains(page, l.statement), "%s lacks %q: %s", l.page, l.statement, l.reason)
	}
}

// A stage is a configuration of a node.
type stage struct {
	name, flags string
	mtu         int    // of all pods when all nodes are there; 0: flannel's pods keep theirs
	serverMTU   int    // the mtu of node b, in a stage of node a
	check       string // the line of check on flannel

	translates bool // sources that are not pods take the tunnel address
	encrypts   bool
	byFlannel  bool

	// then runs after a node has reached the stage.
	then func(t *testing.T, m *matrix, node int, last bool)
}

func (s stage) with(then func(*testing.T, *matrix, int, bool)) stage {
	s.then = then
	return s
}

func publishNewKey(t *testing.T, m *matrix, node int, last bool) {
	h, other := m.hosts[node], 1-node
	if !last {
		h.check(t, exitFindings).require(t, "fail", "options",
			finding{Code: codes.WireGuardPeerWithoutKey, Subject: m.nodes[other].Name, Text: []string{"1 of 1"}})
		require.Empty(t, m.hosts[other].check(t, exitFindings, "-also-receive=wireguard").of("fail", "sysctls"))
		for _, routes := range []string{"ip -4 route", "ip -6 route"} {
			m.hosts[other].awaitOutput(t, routes, fmt.Sprint("mtu lock ", m.stages[node].mtu), 1)
		}
		requireTooLarge(t, m.pods[other], m.pods[node], 1450)
	}
	m.publishKey(t, node, h.runKeyCommand(t, "public-key"))
	if last {
		h.awaitCleanCheck(t)
		m.hosts[other].awaitCleanCheck(t)
	}
}

func requirePlannedRemoval(t *testing.T, m *matrix, node int, _ bool) {
	plan := m.hosts[node].runCommand(t, exitFindings, "plan", "-also-receive=")
	require.Contains(t, plan, "~ vxlan is set up => vxlan is removed")
}

func awaitNoVXLAN(t *testing.T, m *matrix, node int, _ bool) {
	h := m.hosts[node]
	h.awaitOutput(t, "ip link show type vxlan", "vxlan", 0)
	h.awaitOutput(t, "ss -Huln", ":4789", 0)
	h.awaitNoFindings(t)
}

func awaitNoWireGuard(t *testing.T, m *matrix, node int, _ bool) {
	h := m.hosts[node]
	awaitText(t, 5*step, func() string { return h.inventory(t) }, func(now string) bool {
		return strings.Count(now, "\n") == strings.Count(m.inventories[node], "\n")
	}, m.inventories[node])
	awaitNoFile(t, h.keyFile())
	h.awaitNoFindings(t)
}

// A journey takes both nodes through stages, one node after the other.
type journey struct {
	name        string
	stages      []stage
	flags       string // in all stages
	keyed       bool   // the nodes have their keys from the start
	serverFirst bool
	sample      bool // it also runs outside of soak
}

func (j journey) run(t *testing.T) {
	m := j.newMatrix(t)
	m.try(t)
	order := []int{0, 1}
	if j.serverFirst {
		slices.Reverse(order)
	}
	for _, s := range j.stages[1:] {
		for i, node := range order {
			last := i == len(order)-1
			requireNoLoss(t, m.pods[0], m.pods[1], func() { m.enter(t, node, s, last) })
			if m.stages[0].check != "" && m.stages[1].check != "" && len(m.servers) == 1 { // flannel's pods get company
				m.addPods(t, "young")
			}
			m.try(t)
		}
	}
}

// A cell is a kind of traffic.
type cell struct {
	from, to, network string
	pods              string // the name of client and server

	ns          *cnitest.Namespace
	source      netip.Addr
	destination netip.AddrPort
}

func (c cell) String() string {
	return fmt.Sprintf("[%s to %s, %s to %v, %s pods]", c.from, c.to, c.network, c.destination, c.pods)
}

// tunneled reports whether node a sends the cell to the address of the pod.
func (c cell) tunneled() bool {
	return slices.Contains([]string{toPod, toService, toPlainService, toNodePort}, c.to)
}

// takesTunnelAddress reports whether a node that translates sources does so for the cell.
func (c cell) takesTunnelAddress() bool {
	return c.tunneled() && (c.from != fromPod || c.to == toNodePort)
}

// seenAs returns the source that the server must see on a new connection, or the zero value if kube-proxy decides.
func (c cell) seenAs(a stage) netip.Addr {
	switch {
	case c.to == toOutside && c.from == fromPod:
		return inFamily(c.source, "192.0.2.1", "2001:db8::1")
	case c.to == toOutside, c.tunneled() && !c.takesTunnelAddress():
		return c.source
	case c.to != toPod && c.to != toPlainService:
		return netip.Addr{}
	case a.translates:
		return inFamily(c.source, "10.244.1.0", "fd00:1::")
	}
	return c.source
}
