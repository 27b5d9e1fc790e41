package agent_test

import (
	"bytes"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// A connection is an open cell.
type connection struct {
	cell
	*echoClient
	opened stage // of node a
}

func (c connection) String() string {
	return fmt.Sprintf("%v from the stage %q", c.cell, c.opened.name)
}

// A matrix is a cluster with all kinds of traffic.
type matrix struct {
	*cluster
	stages          [2]stage
	inventories     [2]string // at the start
	routed, outside *host
	servers         []*pod
	cells           []cell
	established     [][]connection // by cell, the oldest first
	whole           bool           // keep the connections of all stages, and not only the oldest and the newest
	ports           atomic.Int32   // that clients have used
}

// nextPort returns a client's port. One that the kernel picks may be the tunnel's, or still have a conntrack entry.
func (m *matrix) nextPort() int { return 10000 + int(m.ports.Add(1)) }

func (j journey) newMatrix(t *testing.T) *matrix {
	first := j.stages[0]
	m := &matrix{stages: [2]stage{first, first}, whole: testenv.Scale(t, 1) > 1}
	if first.byFlannel {
		cnitest.NeedRoot(t)
		m.cluster = newFlannelCluster(t, 2, flannelVXLAN, marked).cluster
	} else {
		m.cluster = newWireGuardCluster(t)
	}

	m.surround(t)
	t.Cleanup(func() {
		for _, c := range slices.Concat(m.established...) {
			c.abort()
		}
	})
	if first.byFlannel {
		m.addFlannelRules(t)
		m.addCells(t, m.pods[0], m.pods[1])
		return m
	}

	if j.keyed {
		m.publishKeys(t)
	}
	m.publish(t)
	for _, h := range m.hosts {
		require.NoError(t, os.Remove(h.path("bin")))
		h.flags = append(h.flags, h.pluginFlags(t, strings.Fields(j.flags)...)...)
		h.start(t, strings.Fields(first.flags)...)
	}
	for _, h := range m.hosts {
		h.awaitStatus(t, isSettled)
	}

	m.pods = m.addPods(t, "first")
	m.requireMesh(t)
	for i, h := range m.hosts {
		m.inventories[i] = h.inventory(t)
	}
	return m
}

// Clients reach the ports of node b at these addresses. A packet that is too large for the pod lowers the path MTU of
// the address. At the node's own address that would narrow the tunnel, at a moment that depends on the cells' order.
const far4, far6 = "192.0.2.22", "2001:db8::22"

// surround adds kube-proxy's rules, node a's second addresses, and the hosts outside of the cluster.
func (m *matrix) surround(t *testing.T) {
	m.outside = joinHost(t, m.underlay, "outside", "192.0.2.9/24", "2001:db8::9/64")
	m.routed = joinHost(t, m.underlay, "routed", "192.0.2.8/24", "2001:db8::8/64")
	m.routed.runScript(t, `
		ip route add default via 192.0.2.1
		ip route add default via 2001:db8::1
		sysctl net.ipv4.conf.all.rp_filter=2`)
	m.hosts[0].do(t, "ip link set lo up", "ip addr add 198.51.100.1 dev lo", "ip addr add 2001:db8:1::1 dev lo")
	m.hosts[1].do(t, "ip addr add "+far4+"/24 dev eth0", "ip addr add "+far6+"/64 dev eth0 nodad preferred_lft 0")
	for _, h := range []*host{m.outside, m.hosts[1]} {
		h.do(t, "ip route add 198.51.100.1 via 192.0.2.1", "ip route add 2001:db8:1::1 via 2001:db8::1")
	}
	for _, h := range m.hosts {
		h.do(t, "ip route add default via 192.0.2.9", "ip route add default via 2001:db8::9")
		h.loadRules(t, "%s", kubeProxy)
		require.NoError(t, h.openNetlink(t).DisableChecksumOffload("eth0")) // and segmentation: frames have their real size
	}
	serveEcho(t, m.outside.ns, []netip.Addr{netip.MustParseAddr("192.0.2.9"), netip.MustParseAddr("2001:db8::9")})
}

// addFlannelRules adds the masquerading of flanneld, and the host port of the old pod.
func (m *matrix) addFlannelRules(t *testing.T) {
	for i, h := range m.hosts {
		// flannel's own default exceeds the MTU of flannel-v6.1, so it loses large packets that a node masquerades.
		h.flags = append(h.flags, "-mtu=1430")
		h.do(t, "ip link set vethold mtu 1430")
		m.pods[i].inside().do(t, "ip link set eth0 mtu 1430")
		h.do(t, "ip6tables -t nat -N FLANNEL-POSTRTG", "ip6tables -t nat -A POSTROUTING -j FLANNEL-POSTRTG")
		for family, network := range []string{"10.244.0.0/16", "fd00::/24"} {
			h.runScript(t, `
				%[1]s -m mark --mark 0x4000/0x4000 -j RETURN
				%[1]s -s %[2]s -d %[2]s -j RETURN
				%[1]s ! -s %[2]s -d %[3]s -j RETURN
				%[1]s -s %[2]s -j MASQUERADE --random-fully
				%[1]s ! -s %[2]s -d %[2]s -j MASQUERADE --random-fully`,
				[]string{"iptables", "ip6tables"}[family]+" -t nat -A FLANNEL-POSTRTG", network, m.nodes[i].PodCIDRs[family])
		}
	}
	for family, ip := range m.pods[1].ips {
		m.hosts[1].loadRules(t, "add rule inet proxy services fib daddr type local meta l4proto {tcp, udp} th dport 8000 "+
			"dnat %s to %v", []string{"ip", "ip6"}[family], netip.AddrPortFrom(ip, echoPort))
	}
}

// addPods adds a pod to each node, and their cells.
func (m *matrix) addPods(t *testing.T, name string) []*pod {
	client, server := m.hosts[0].runPod(t, name), m.hosts[1].newPod(t, name)
	for _, protocol := range []string{"tcp", "udp"} {
		server.ports = append(server.ports,
			map[string]any{"hostPort": 8000 + len(m.servers), "containerPort": echoPort, "protocol": protocol})
	}
	m.addCells(t, client, server.run(t))
	return []*pod{client, server}
}

func (m *matrix) addCells(t *testing.T, client, server *pod) {
	n := uint16(len(m.servers))
	m.servers = append(m.servers, server)
	serveEcho(t, server.ns, server.ips)
	for family, ip := range server.ips {
		at := func(ipv4, ipv6 string, port uint16) netip.AddrPort {
			return netip.AddrPortFrom(inFamily(ip, ipv4, ipv6), port+n)
		}
		destinations := map[string]netip.AddrPort{
			toPod:          netip.AddrPortFrom(ip, echoPort),
			toService:      at("10.96.0.1", "fd96::1", 1000),
			toPlainService: at("10.96.0.1", "fd96::1", 2000),
			toNodePort:     at("192.0.2.1", "2001:db8::1", 30000),
			toFarNodePort:  at(far4, far6, 30000),
			toHostPort:     at(far4, far6, 8000),
			toOutside:      netip.AddrPortFrom(inFamily(ip, "192.0.2.9", "2001:db8::9"), echoPort),
		}
		for _, h := range m.hosts {
			h.loadRules(t, `table inet proxy { chain services {
				%[1]s daddr %[2]v %[3]s %[4]d %[1]s saddr != %[7]s meta mark set meta mark | 0x4000
				%[1]s daddr %[2]v %[3]s {%[4]d, %[5]d} dnat %[1]s to %[8]v
				meta nfproto %[9]s fib daddr type local %[3]s %[6]d meta mark set meta mark | 0x4000 dnat %[1]s to %[8]v
			}; }`, []string{"ip", "ip6"}[family], destinations[toService].Addr(), "meta l4proto {tcp, udp} th dport",
				1000+n, 2000+n, 30000+n, []string{"10.244.0.0/16", "fd00::/24"}[family], destinations[toPod],
				[]string{"ipv4", "ipv6"}[family])
		}
		for _, c := range []cell{
			{from: fromPod, ns: client.ns, source: client.ips[family]},
			{from: fromNode, ns: m.hosts[0].ns, source: inFamily(ip, "192.0.2.1", "2001:db8::1")},
			{from: fromSecond, ns: m.hosts[0].ns, source: inFamily(ip, "198.51.100.1", "2001:db8:1::1")},
			{from: fromRouted, ns: m.routed.ns, source: inFamily(ip, "192.0.2.8", "2001:db8::8")},
		} {
			c.pods = server.name
			for c.to, c.destination = range destinations {
				for _, c.network = range []string{"tcp", "udp"} {
					m.cells, m.established = append(m.cells, c), append(m.established, nil)
				}
			}
		}
	}
}

// enter restarts the agent of a node with the flags of a stage.
func (m *matrix) enter(t *testing.T, node int, s stage, last bool) {
	h := m.hosts[node]
	if h.agent != nil {
		h.kill(t)
		require.NoError(t, os.Remove(h.statusFile()))
	}
	h.start(t, strings.Fields(s.flags)...)
	h.awaitStatus(t, func(r report) bool {
		return isSettled(r) || s.byFlannel && r.Ready && !r.Stale // our IPv6 routes do not converge beside flannel's
	})

	m.stages[node] = s
	if s.mtu != 0 { // as -advertise does
		m.nodes[node].Tunnel = fmt.Sprint("mtu=", s.mtu)
		m.publish(t)
	}
	if s.check != "" {
		h.awaitFlannelCheck(t, s.check)
	}
	if s.then != nil {
		s.then(t, m, node, last)
	}
	m.requireMesh(t)

	if last && s.mtu != 0 && m.pods[0].name != "old" {
		for _, p := range m.pods { // they forget the MTUs of the rollout
			narrower := fmt.Sprint("mtu lock ", s.mtu-10)
			p.host.awaitOutput(t, "ip -4 route", narrower, 0)
			p.host.awaitOutput(t, "ip -6 route", narrower, 0)
			p.inside().do(t, "ip -4 route flush cache", "ip -6 route flush cache")
		}
		requireMTU(t, s.mtu, m.pods...)
	}
}

// try uses all cells, and looks for their messages on the link of node b.
func (m *matrix) try(t *testing.T) {
	moment := fmt.Sprintf("a: %s, b: %s", m.stages[0].name, m.stages[1].name)
	m.stages[0].serverMTU = m.stages[1].mtu
	tap := m.hosts[1].openTap(t)

	var running sync.WaitGroup
	slots := make(chan struct{}, 16) // more would overflow the buffers of sockets
	worked := make([]bool, len(m.cells))
	for i := range m.cells {
		running.Go(func() {
			slots <- struct{}{}
			defer func() { <-slots }()
			m.tryEstablished(t, i, moment)
			worked[i] = m.tryNew(t, i, moment)
		})
	}
	running.Wait()

	frames := tap.end(t)
	for i, c := range m.cells {
		seen := bytes.Contains(frames, []byte(c.String()))
		switch {
		case c.tunneled() && m.stages[0].encrypts && m.stages[1].encrypts:
			assert.False(t, seen, "%s: %v is unencrypted", moment, c)
		case worked[i] && c.to != toOutside && !m.stages[0].encrypts && !m.stages[1].encrypts:
			assert.True(t, seen, "%s: the tap has missed %v", moment, c)
		}
	}
	if t.Failed() {
		t.FailNow()
	}
}

func isLimited(c cell, opened *stage, now stage) bool {
	return slices.ContainsFunc(limits(), func(l limit) bool { return l.applies(c, opened, now) })
}

func (m *matrix) tryEstablished(t *testing.T, i int, moment string) {
	all := m.established[i]
	m.established[i] = nil
	for age, c := range all {
		if isLimited(c.cell, &c.opened, m.stages[0]) || !m.whole && age != 0 && age != len(all)-1 {
			c.abort()
			continue
		}
		_, err := c.exchange(patience)
		assert.NoError(t, err, "%s: established %v", moment, c)
		m.established[i] = append(m.established[i], c)
	}
}

// tryNew reports whether the cell works. It also requires that a limit still exists.
func (m *matrix) tryNew(t *testing.T, i int, moment string) bool {
	c := connection{cell: m.cells[i], opened: m.stages[0]}
	limited, limit := isLimited(c.cell, nil, c.opened), patience
	if limited {
		limit = 30 * step
	}

	var err error
	var seen netip.Addr
	if c.echoClient, err = dialEcho(c.ns, c.network, c.source, m.nextPort(), c.destination, limit); err == nil {
		seen, err = c.exchange(limit)
	}
	assert.Equal(t, limited, err != nil, "%s: new %v: error %v", moment, c.cell, err)
	if err != nil {
		c.abort()
		return false
	}

	if want := c.seenAs(c.opened); want.IsValid() {
		assert.Equal(t, want.String(), seen.String(), "%s: the source of %v", moment, c.cell)
	}
	m.established[i] = append(m.established[i], c)
	return true
}

// exchange sends a small message, and one of several full packets.
func (c connection) exchange(limit time.Duration) (seen netip.Addr, err error) {
	if _, err = c.ask(c.cell.String(), 1, limit); err != nil {
		return seen, err
	}
	return c.ask(c.cell.String(), 4000, limit)
}

func (h *host) inventory(t *testing.T) string {
	return h.do(t, "ip -o link", "ip route", "nft list tables")
}

func inFamily(of netip.Addr, ipv4, ipv6 string) netip.Addr {
	if of.Is4() {
		return netip.MustParseAddr(ipv4)
	}
	return netip.MustParseAddr(ipv6)
}
