package agent_test

import (
	"fmt"
	"net/netip"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// A flannelBackend is how flannel reaches other nodes.
type flannelBackend string

const (
	flannelVXLAN  flannelBackend = "vxlan"
	flannelHostGW flannelBackend = "host-gw"
)

// These are the protocols of flanneld's routes, in the notation of ip-route(8).
const (
	unmarked = "boot" // before v0.29
	marked   = "77"
)

// eachFlannelProtocol runs a long test with each protocol.
func eachFlannelProtocol(t *testing.T, test func(t *testing.T, protocol string)) {
	long(t)
	for _, protocol := range []string{unmarked, marked} {
		t.Run("proto "+protocol, func(t *testing.T) {
			t.Parallel()
			test(t, protocol)
		})
	}
}

// A flannelCluster imitates flanneld on each node.
type flannelCluster struct {
	*cluster
	backend  flannelBackend
	protocol string
}

// flannelConflist has a placeholder for the directory of the leases.
const flannelConflist = `{"name": "cnikit", "plugins": [{"type": "flannel", "ipam": {"dataDir": "LEASES"}}, {"type": "portmap"}]}`

func (h *host) putFlannel(t *testing.T, conflist string) {
	h.put(t, "net.d/10-flannel.conflist", strings.ReplaceAll(conflist, "LEASES", h.path("leases")))
}

// newFlannelCluster returns nodes with flannel, a strict reverse path filter on its links, and a pod on each.
func newFlannelCluster(t *testing.T, size int, backend flannelBackend, protocol string) *flannelCluster {
	c := &flannelCluster{cluster: newCluster(t, size), backend: backend, protocol: protocol}
	c.publish(t)
	for i, h := range c.hosts {
		require.NoError(t, os.Remove(h.path("bin")))
		h.flags = append(h.flags, "-bin-dir", h.path("bin"), "-executables", imageDir(t), "-port=8472")
		h.runScript(t, `
			ip link set lo up
			sysctl net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv4.conf.all.rp_filter=1
			sysctl net.ipv4.conf.default.rp_filter=0 net.ipv6.conf.default.accept_dad=0
			ip link add cni0 up address 02:00:00:00:0c:0%d type bridge
			ip addr add 10.244.%[1]d.1/24 dev cni0
			ip addr add fd00:%[1]d::1/64 dev cni0 nodad`, i+1)
		c.startFlannel(t, i)
		c.pods = append(c.pods, h.addFlannelPod(t, i+1))
	}

	for i := range c.hosts {
		c.routeByFlannel(t, i)
		if backend == flannelVXLAN {
			c.routeIPv6ByFlannel(t, i)
		}
	}
	c.requireMesh(t)
	return c
}

// startFlannel makes the files, rules and devices of a node.
func (c *flannelCluster) startFlannel(t *testing.T, i int) {
	h := c.hosts[i]
	h.putFlannel(t, flannelConflist)
	h.put(t, "bin/flannel", "")
	if c.backend == flannelHostGW {
		h.do(t, "nft add table ip flannel-ipv4")
		return
	}
	h.runScript(t, `
		sysctl net.ipv4.conf.eth0.rp_filter=2
		ip link add flannel.1 up address 02:00:00:00:04:0%d %[2]s local 192.0.2.%[1]d
		ip link add flannel-v6.1 up address 02:00:00:00:06:0%[1]d %[2]s local 2001:db8::%[1]d
		ip addr add 10.244.%[1]d.0/32 dev flannel.1
		ip addr add fd00:%[1]d::/128 dev flannel-v6.1 nodad
		iptables -t nat -N FLANNEL-POSTRTG
		iptables -t nat -A POSTROUTING -j FLANNEL-POSTRTG
		iptables -N FLANNEL-FWD
		iptables -A FLANNEL-FWD -s 10.244.0.0/16 -j ACCEPT
		iptables -A FORWARD -j FLANNEL-FWD`, i+1, "type vxlan id 1 dstport 8472 dev eth0 nolearning")
}

// routeByFlannel writes the entries for the other nodes, except the IPv6 routes into the tunnel.
func (c *flannelCluster) routeByFlannel(t *testing.T, i int) {
	h := c.hosts[i]
	for peer := 1; peer <= len(c.hosts); peer++ {
		switch {
		case peer == i+1:
			continue
		case c.backend == flannelHostGW:
			c.routeDirectly(t, h, fmt.Sprintf("10.244.%d.0/24", peer), fmt.Sprint("192.0.2.", peer))
			c.routeDirectly(t, h, fmt.Sprintf("fd00:%d::/64", peer), fmt.Sprint("2001:db8::", peer))
			continue
		}
		h.runScript(t, `
			bridge fdb replace 02:00:00:00:04:0%d dev flannel.1 dst 192.0.2.%[1]d self permanent
			bridge fdb replace 02:00:00:00:06:0%[1]d dev flannel-v6.1 dst 2001:db8::%[1]d self permanent
			ip neigh replace 10.244.%[1]d.0 lladdr 02:00:00:00:04:0%[1]d dev flannel.1 nud permanent
			ip neigh replace fd00:%[1]d:: lladdr 02:00:00:00:06:0%[1]d dev flannel-v6.1 nud permanent
			ip route replace 10.244.%[1]d.0/24 via 10.244.%[1]d.0 dev flannel.1 onlink proto %[2]s`, peer, c.protocol)
	}
}

// routeDirectly writes a route as the backend host-gw does, which looks only at the first route to a destination. It
// deletes that route if it is not its own, and accepts its own with any metric.
func (c *flannelCluster) routeDirectly(t *testing.T, h *host, cidr, gateway string) {
	ip := "ip -4 -N route "
	if strings.Contains(cidr, ":") {
		ip = "ip -6 -N route "
	}
	first := func() string {
		route, _, _ := strings.Cut(h.do(t, ip+"show "+cidr), "\n")
		return route
	}
	own := cidr + " via " + gateway + " dev eth0 "

	route := first()
	if route != "" && !strings.HasPrefix(route, own) {
		h.do(t, ip+"del "+cidr)
		route = first()
	}

	lacksMark := c.protocol == marked && !strings.Contains(route, " proto "+marked+" ")
	if !strings.HasPrefix(route, own) || lacksMark {
		h.do(t, ip+"replace "+own+"proto "+c.protocol)
	}
}

// deleteStaleRoutes does what flanneld does at its start since v0.29, if no other node has a lease. It deletes the
// routes that are marked or lead into its tunnel, with any metric, and leaves their neighbor entries.
func (h *host) deleteStaleRoutes(t *testing.T) {
	route := regexp.MustCompile(`(?m)^(\S+/(?:24|64)) via \S+ dev (flannel\S+|\S+ proto 77) `)
	for _, m := range route.FindAllStringSubmatch(h.do(t, "ip -4 -N route", "ip -6 -N route"), -1) {
		h.do(t, "ip route del "+m[1]+" dev "+m[2])
	}
}

// awaitFlannelRoutes waits until flannel has one route of each family to the other node, with its protocol.
func (c *flannelCluster) awaitFlannelRoutes(t *testing.T, h *host) {
	t.Helper()
	h.awaitOutput(t, "ip route show table all proto "+c.protocol, " via ", 2)
}

// routeIPv6ByFlannel adds the IPv6 routes into flannel's tunnel.
func (c *flannelCluster) routeIPv6ByFlannel(t *testing.T, i int) {
	for peer := 1; peer <= len(c.hosts); peer++ {
		if peer != i+1 {
			c.hosts[i].runScript(t, "ip route add fd00:%d::/64 via fd00:%[1]d:: dev flannel-v6.1 onlink proto %[2]s",
				peer, c.protocol)
		}
	}
}

// addFlannelPod attaches the pod "old" as flannel's plugin does.
func (h *host) addFlannelPod(t *testing.T, node int) *pod {
	p := h.newPod(t, "old")
	h.runScript(t, "ip link add vethold mtu 1450 up master cni0 type veth peer name eth0 mtu 1450 netns %s", p.ns.Path())
	p.inside().runScript(t, `
		ip link set eth0 up
		ip addr add 10.244.%d.2/24 dev eth0
		ip addr add fd00:%[1]d::2/64 dev eth0 nodad
		ip route add default via 10.244.%[1]d.1
		ip route add default via fd00:%[1]d::1`, node)
	for _, format := range []string{"10.244.%d.2", "fd00:%d::2"} {
		ip := netip.MustParseAddr(fmt.Sprintf(format, node))
		p.ips = append(p.ips, ip)
		h.putLease(t, "cnikit", ip.String(), "old\r\neth0")
	}
	h.put(t, "flannel/old", "flannel's")
	return p
}

// These patterns match what check says about flannel after each step.
const (
	nextBypass = "Helm value flannel=bypass"
	nextRemove = "next, .*: delete flannel's DaemonSet"
	podsLeft   = "is gone, but 1 of its pods"
)

// enterFlannelStep restarts the agent with a step, and waits until check has a line.
func (h *host) enterFlannelStep(t *testing.T, step, line string, flags ...string) {
	t.Helper()
	if h.agent != nil {
		h.kill(t)
	}
	h.start(t, append(flags, "-flannel="+step)...)
	h.awaitFlannelCheck(t, line)
}

// awaitFlannelCheck waits until check has a line on flannel, and does not have other faults.
func (h *host) awaitFlannelCheck(t *testing.T, line string) {
	t.Helper()
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		out, err := h.ns.Command(t.Context(), agentProgram(t), "check", "-status-file", h.statusFile(),
			"-host-root", h.dir).CombinedOutput()
		require.Regexp(c, `(?m)^\w+ +flannel +.*`+line, string(out))
		require.NotContains(c, string(out), "delete it")
		if !strings.Contains(string(out), "FAIL  flannel") {
			require.NoError(c, err, "%s", out)
			require.Regexp(c, `ok +agent`, string(out))
		}
	}, patience, 200*time.Millisecond)
}

// awaitRouteVia waits until the packets to the pods of a node take a link in each family.
func (h *host) awaitRouteVia(t *testing.T, to *pod, links ...string) {
	t.Helper()
	for i, ip := range to.ips {
		h.awaitOutput(t, "ip route get "+ip.String(), " dev "+links[i%len(links)]+" ", 1)
	}
}
