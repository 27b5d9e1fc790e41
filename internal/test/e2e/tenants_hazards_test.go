package e2e

import (
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
)

// Each of these steps first shows that its listener hears a permitted packet, so that silence proves something.

const (
	segmentPort = 4799
	textPort    = 9000
	forbidden   = "forbidden: " // This begins the text of a packet that must not leave its segment.
	intruder    = "intruder: "  // This begins the text of a frame that must not enter one.
)

var anySource netip.Addr

// testOneSubnet has two tenants whose pods have the same IP and MAC addresses.
func (c *tenancy) testOneSubnet(t *testing.T) {
	for _, tenant := range [][]*member{c.shop, c.bank} {
		requireAllPairs(t, podsOf(tenant...)...)
		from := tenant[0]
		for _, to := range tenant[1:] {
			to.frames.awaitText(t, "for "+to.space+", to all", func(text string) { from.broadcast(t, text) })
			for _, ip := range to.ips {
				_, err := from.ns.Ping(t.Context(), cnitest.Ping{To: ip, Size: 3 * podMTU})
				require.NoError(t, err, "fragments from %s to %v", from.name, ip)
				to.frames.awaitText(t, fmt.Sprint("for ", to.space, ", to ", ip), func(text string) {
					sendUDP(t, from.ns, anySource, netip.AddrPortFrom(ip, textPort), text)
				})
			}
		}
	}

	for i := range c.nodes {
		c.shop[i].frames.requireNone(t, "for bank")
		c.bank[i].frames.requireNone(t, "for shop")
	}
}

func (c *tenancy) testConntrack(t *testing.T) {
	requireAllPairs(t, podsOf(c.shop[:2]...)...)
	requireStreams(t, c.steady[:2])

	for _, n := range c.nodes[:2] {
		require.Equal(t, "1\n", shellOn(t, n, "sysctl -n net.bridge.bridge-nf-call-iptables"))
		table := shellOn(t, n, "conntrack -L -f ipv4; conntrack -L -f ipv6")
		require.Contains(t, table, "src="+c.steady[0].ips[0].String()+" ")
		assert.NotRegexp(t, `src=(10\.0\.0\.|fd00::)`, table, n.Name())
	}
}

// createService creates a Service for UDP whose only endpoint is given, and returns its address and its node port.
func (c *tenancy) createService(t *testing.T, name string, endpoint netip.AddrPort) (netip.AddrPort, uint16) {
	service := object(t, fmt.Sprintf(`{apiVersion: v1, kind: Service, metadata: {name: %s, namespace: default},
  spec: {type: NodePort, ports: [{protocol: UDP, port: %d}]}}`, name, textPort))
	endpoints := object(t, fmt.Sprintf(`{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4,
  metadata: {name: %[1]s, namespace: default, labels: {kubernetes.io/service-name: %[1]s}},
  ports: [{protocol: UDP, port: %d, name: ""}], endpoints: [{addresses: [%v]}]}`,
		name, endpoint.Port(), endpoint.Addr()))
	c.apply(t, service, endpoints)
	t.Cleanup(func() { c.remove(t, service, endpoints) })

	for _, n := range c.nodes {
		await(t, n.Name()+" has the Service "+name, func() string {
			rules := shellOn(t, n, "iptables-save; nft list ruleset")
			if !strings.Contains(rules, " "+endpoint.String()) {
				return "its rules lack the endpoint"
			}
			return ""
		})
	}
	created, err := c.core.Services(user).Get(t.Context(), name, metav1.GetOptions{})
	require.NoError(t, err)
	address := netip.AddrPortFrom(netip.MustParseAddr(created.Spec.ClusterIP), textPort)
	return address, uint16(created.Spec.Ports[0].NodePort)
}

// testService gives a tenant's pod the address of a Service.
func (c *tenancy) testService(t *testing.T) {
	client, server := c.shop[0], c.shop[1]
	backend := listenUDP(t, c.steady[1].ns, textPort)
	service, _ := c.createService(t, "text", netip.AddrPortFrom(c.steady[1].ips[0], textPort))
	send := func(text string) { sendUDP(t, client.ns, anySource, service, text) }
	backend.awaitText(t, "by the primary network", send)

	address := fmt.Sprint(service.Addr(), "/32 dev ", segmentLink)
	shellIn(t, server.pod, "ip addr add "+address)
	defer shellIn(t, server.pod, "ip addr del "+address)
	shellIn(t, client.pod, "ip route add "+address)
	defer shellIn(t, client.pod, "ip route del "+address)
	listenUDP(t, server.ns, textPort).awaitText(t, "by the segment", send)
	backend.requireNone(t, "by the segment")

	sendToNode(t, client, service)
	backend.requireNone(t, forbidden)
}

// sendToNode sends datagrams through a member's segment, to each MAC address that its node has there.
func sendToNode(t *testing.T, m *member, to netip.AddrPort) {
	t.Helper()
	_, bridge := portOf(t, m)
	macs := shellOn(t, m.node, fmt.Sprintf(
		"(ip -br link show %[1]s; ip -br link show master %[1]s) | awk '{print $3}' | sort -u", bridge))

	target := fmt.Sprint(to.Addr(), " dev ", segmentLink)
	shellIn(t, m.pod, "ip route add "+target+" metric 7")
	defer shellIn(t, m.pod, "ip route del "+target+" metric 7; ip neigh del "+target)
	for _, mac := range append(strings.Fields(macs), everyone.String()) {
		shellIn(t, m.pod, "ip neigh replace "+target+" lladdr "+mac)

		// The node has a route back to the primary address, so a reverse path filter in loose mode accepts that one.
		for _, source := range slices.Concat(m.ips, m.primary.ips) {
			if source.Is4() == to.Addr().Is4() {
				sendUDP(t, m.ns, source, to, fmt.Sprint(forbidden, source, " to ", to, " at ", mac))
			}
		}
	}
}

// addressesOf returns the global addresses of a node, on all its links.
func addressesOf(t *testing.T, n *cluster.Node) (all []netip.Addr) {
	for text := range strings.FieldsSeq(shellOn(t, n, "ip -o addr show scope global | awk '{print $4}'")) {
		all = append(all, netip.MustParsePrefix(text).Addr())
	}
	return all
}

func (c *tenancy) testProcesses(t *testing.T) {
	m := c.shop[1]
	process := listenUDP(t, m.node.Namespace(), textPort)
	process.awaitText(t, "by the primary network", func(text string) {
		sendUDP(t, m.ns, anySource, netip.AddrPortFrom(m.node.Addr(), textPort), text)
	})

	for _, address := range addressesOf(t, m.node) {
		sendToNode(t, m, netip.AddrPortFrom(address, textPort))
	}

	// Package net remembers the names of links across namespaces, so the zone is an index.
	allNodes := netip.IPv6LinkLocalAllNodes().WithZone(find(t, `^(\d+):`, shellIn(t, m.pod, "ip link show "+segmentLink)))
	sendUDP(t, m.ns, m.ips[0], netip.AddrPortFrom(netip.MustParseAddr("255.255.255.255"), textPort), forbidden+"to all")
	sendUDP(t, m.ns, m.ips[0], netip.AddrPortFrom(netip.MustParseAddr("224.0.0.1"), textPort), forbidden+"to a group")
	sendUDP(t, m.ns, m.ips[1], netip.AddrPortFrom(allNodes, textPort), forbidden+"to an IPv6 group")
	process.requireNone(t, forbidden)
}

// testRoutes tries to reach another node, and the primary network's pods.
func (c *tenancy) testRoutes(t *testing.T) {
	m := c.shop[1]
	otherNode := &pod{ns: c.nodes[2].Namespace(), ips: []netip.Addr{c.nodes[2].Addr()}}
	for _, target := range []*pod{otherNode, c.steady[1], c.steady[2]} {
		in := listenUDP(t, target.ns, textPort)
		for _, ip := range target.ips {
			to := netip.AddrPortFrom(ip, textPort)
			in.awaitText(t, "by the primary network to "+ip.String(), func(text string) {
				sendUDP(t, m.ns, anySource, to, text)
			})
			sendToNode(t, m, to)
		}
		in.requireNone(t, forbidden)
	}
}

// testNodeIsSilent provokes frames of the nodes, and then looks at all that the pods have received since their start.
func (c *tenancy) testNodeIsSilent(t *testing.T) {
	m := c.shop[1]
	_, bridge := portOf(t, m)
	shellOn(t, m.node, fmt.Sprintf(`ping -c 1 -w 1 -I %[1]s %v || true
		ping -c 1 -w 1 -I %[1]s ff02::1 || true`, bridge, m.ips[0]))
	shellIn(t, m.pod, fmt.Sprintf(`ping -c 1 -w 1 -I %[1]s %v || true
		ping -c 1 -w 1 -I %[1]s ff02::2 || true`, segmentLink, m.node.Addr()))

	for _, m := range slices.Concat(c.shop, c.bank) {
		frames := m.frames.all()
		require.NotEmpty(t, frames, m.name)
		for _, f := range frames {
			source := net.HardwareAddr(f[6:12])
			require.Contains(t, c.macs, source.String(), "%s has received a frame that no pod has sent: %x", m.name, f)
		}
	}
}

// testForwardDrop changes the policy under traffic. The first node has had it from the start.
func (c *tenancy) testForwardDrop(t *testing.T) {
	n := c.nodes[1]
	defer shellOn(t, n, forwardPolicy("ACCEPT"))
	shellOn(t, n, forwardPolicy("DROP"))

	neighbors := c.join(t, "shop", 10, c.nodes[0], n)
	requireAllPairs(t, podsOf(slices.Concat(c.shop[:2], neighbors)...)...)
	c.requireCleanChecks(t)
	c.shell(t, "kubectl -n shop delete pods host10 host11")
}

func forwardPolicy(policy string) string {
	return fmt.Sprintf("iptables -P FORWARD %[1]s; ip6tables -P FORWARD %[1]s", policy)
}

// testOnlyNodesSend has a pod of the primary network, and a host that is no node, wrap frames in VXLAN.
func (c *tenancy) testOnlyNodesSend(t *testing.T) {
	outsider := c.steady[0]
	own, other := c.nodes[0], c.nodes[1]
	wrap := func(text string) string { return inVXLAN(shopVNI, frame(everyone, c.shop[2].mac, text)) }
	tunnelOf := func(n *cluster.Node) netip.AddrPort { return netip.AddrPortFrom(n.Addr(), segmentPort) }
	for _, m := range c.shop[:2] {
		m.frames.awaitText(t, "from a node", func(text string) {
			sendUDP(t, c.nodes[2].Namespace(), anySource, tunnelOf(m.node), wrap(text))
		})
	}

	var targets []netip.AddrPort
	for _, n := range []*cluster.Node{own, other} {
		for _, address := range addressesOf(t, n) {
			targets = append(targets, netip.AddrPortFrom(address, segmentPort))
		}
		service, nodePort := c.createService(t, "tunnel-"+n.Name(), tunnelOf(n))
		targets = append(targets, service)
		for _, via := range c.nodes {
			targets = append(targets, netip.AddrPortFrom(via.Addr(), nodePort))
		}
	}

	forged := c.nodes[2].Addr()
	shellIn(t, outsider, fmt.Sprint("ip addr add ", forged, "/32 dev lo"))
	for _, to := range targets {
		if to.Addr().Is4() {
			sendUDP(t, outsider.ns, forged, to, wrap(fmt.Sprint(intruder, "a pod as ", forged, " to ", to)))
		}
	}
	shellIn(t, outsider, fmt.Sprint("ip addr del ", forged, "/32 dev lo"))

	for _, to := range targets {
		sendUDP(t, outsider.ns, anySource, to, wrap(fmt.Sprint(intruder, "a pod to ", to)))

		host := c.cluster.Command(t.Context(), "bash", "-c", fmt.Sprintf("cat >/dev/udp/%v/%d", to.Addr(), to.Port()))
		host.Stdin = strings.NewReader(wrap(fmt.Sprint(intruder, "a host to ", to)))
		if to.Addr() == own.Addr() || to.Addr() == other.Addr() {
			require.NoError(t, host.Run())
		}
	}
	for _, m := range c.shop {
		m.frames.requireNone(t, intruder)
	}
}

// testHostPort has a pod ask for the segments' port of its node.
func (c *tenancy) testHostPort(t *testing.T) {
	receiver := c.runWithHostPorts(t)
	defer c.deletePods(t, "port")
	in := listenUDP(t, receiver.ns, textPort)
	in.awaitText(t, "to the other host port", func(text string) {
		sendUDP(t, c.nodes[0].Namespace(), anySource, netip.AddrPortFrom(c.nodes[1].Addr(), textPort), text)
	})

	// Conntrack may know the datagrams of a flow that has run before.
	shellOn(t, c.nodes[1], fmt.Sprint("conntrack -D -p udp --dport ", segmentPort, " || true"))
	c.shop[1].frames.awaitText(t, "past the host port", func(text string) { c.shop[0].broadcast(t, text) })
	in.requireNone(t, "past the host port")
}

// runWithHostPorts starts the pod "port" on the second node. One of its host ports is that of the segments.
func (c *tenancy) runWithHostPorts(t *testing.T) *pod {
	spec := podSpec(c.nodes[1].Name())
	spec.Containers[0].Ports = []core.ContainerPort{
		{Protocol: core.ProtocolUDP, ContainerPort: textPort, HostPort: segmentPort},
		{Protocol: core.ProtocolUDP, ContainerPort: textPort, HostPort: textPort},
	}
	_, err := c.core.Pods(user).Create(t.Context(), &core.Pod{ObjectMeta: metav1.ObjectMeta{Name: "port"}, Spec: spec},
		metav1.CreateOptions{})
	require.NoError(t, err)
	return c.awaitPod(t, "port")
}

// testForeignSegment has pods that name another namespace's definition, VNI or bridge.
func (c *tenancy) testForeignSegment(t *testing.T) {
	n := c.nodes[0]
	_, bridge := portOf(t, c.shop[0])
	c.define(t, "claims-vni", shopVNI)
	c.define(t, "names-bridge", 900, `"bridge": "`+bridge+`"`)
	c.createPod(t, "claims-vni", "definition", n, "shop/"+definitionName)
	c.createPod(t, "claims-vni", "vni", n, definitionName)
	c.createPod(t, "claims-vni", "args", n,
		`[{"name": "`+definitionName+`", "namespace": "shop", "cni-args": {"K8S_POD_NAMESPACE": "shop"}}]`)

	c.awaitRefusal(t, "claims-vni", "definition", foreign)
	c.awaitRefusal(t, "claims-vni", "args", foreign)
	assert.NotRegexp(t, `\bshop\b`, c.awaitRefusal(t, "claims-vni", "vni", foreign), "a tenant learns another's name")

	_, given := portOf(t, c.join(t, "names-bridge", 20, n)[0])
	assert.NotEqual(t, bridge, given)

	requireAllPairs(t, podsOf(c.shop[:2]...)...)
	c.empty(t, "claims-vni", "names-bridge")
}

// testEdit has an older tenant claim a younger one's VNI, also with an escape of JSON in the plugin's name.
func (c *tenancy) testEdit(t *testing.T) {
	edit := func(space, plugin string) (string, error) {
		patch, err := json.Marshal(map[string]any{"spec": map[string]string{
			"config": fmt.Sprintf(`{"cniVersion": "1.0.0", "type": "%s", "vni": 500}`, plugin),
		}})
		require.NoError(t, err)
		return c.execute(t, fmt.Sprintf("kubectl -n %s patch net-attach-def %s --type=merge -p '%s'",
			space, definitionName, patch))
	}
	c.define(t, "editor", 400)
	c.define(t, "victim", 500)
	defer c.empty(t, "editor", "victim")

	out, err := edit("editor", tenantProgram)
	require.Error(t, err)
	require.Contains(t, out, "spec.config: cannot change")
	c.shell(t, "kubectl -n editor label net-attach-def "+definitionName+" team=editors")

	// Either the policy refuses this, or the agents ignore it.
	out, _ = edit("editor", strings.ReplaceAll(tenantProgram, "-", `\u002d`))
	t.Log(out)
	requireAllPairs(t, podsOf(c.join(t, "victim", 1, c.nodes[:2]...)...)...)

	out, err = edit("editor", "bridge")
	require.NoError(t, err, out)
}

// testVNIChangesHands deletes a definition whose pods still run. The second one comes first by its name.
func (c *tenancy) testVNIChangesHands(t *testing.T) {
	const vni = 300
	nodes := c.nodes[:2]
	c.define(t, "older", vni)
	older := c.join(t, "older", 1, nodes...)
	requireUntouched(t, older[0].pod, older[1].pod, func() {
		c.define(t, "newer", vni)
		for i, n := range nodes {
			c.createPod(t, "newer", fmt.Sprint("host", i+1), n, definitionName)
		}
		for i, n := range nodes {
			c.awaitRefusal(t, "newer", fmt.Sprint("host", i+1), foreign)
			findings, _ := c.execute(t, inAgentOf(tenantProgram, n, "check"))
			t.Log(findings)
			assert.Regexp(t, `older/lan.*newer/lan|newer/lan.*older/lan`, findings)
		}
	})

	c.shell(t, "kubectl -n older delete net-attach-def "+definitionName)
	newer := []*member{c.awaitMember(t, "newer", 1), c.awaitMember(t, "newer", 2)}
	requireAllPairs(t, podsOf(newer...)...)
	for i := range nodes {
		older[i].broadcast(t, "from older")
		newer[1-i].frames.awaitText(t, "from newer", func(text string) { newer[i].broadcast(t, text) })
	}
	for i := range nodes {
		newer[i].frames.requireNone(t, "from older")
		older[i].frames.requireNone(t, "from newer")
	}
	c.empty(t, "older", "newer")
}

// testMACMoves has a third node watch a VM migrate, and return.
func (c *tenancy) testMACMoves(t *testing.T) {
	vm := net.HardwareAddr{2, 0, 0, 0, 1, 1}
	c.macs = append(c.macs, vm.String())
	client := c.bank[0]
	for i, host := range []*member{c.bank[1], c.bank[2], c.bank[1]} {
		announcement := fmt.Sprint("announcement ", i)
		sendFrame(t, host.ns, segmentLink, frame(everyone, vm, announcement))
		client.frames.awaitText(t, announcement, func(string) {})

		// One frame must be enough.
		request := fmt.Sprint("request ", i)
		sendFrame(t, client.ns, segmentLink, frame(vm, client.mac, request))
		host.frames.awaitText(t, request, func(string) {})
		for _, other := range c.bank[1:] {
			if other != host {
				other.frames.requireNone(t, request)
			}
		}
	}
}
