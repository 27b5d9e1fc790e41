package agent_test

import (
	"fmt"
	"net/netip"
	"os"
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

// flannelConflist has a placeholder for the directory of the leases.
const flannelConflist = `{"name": "cnikit", "plugins": [{"type": "flannel", "ipam": {"dataDir": "LEASES"}}, {"type": "portmap"}]}`

func (h *host) putFlannel(t *testing.T, conflist string) {
	h.put(t, "net.d/10-flannel.conflist", strings.ReplaceAll(conflist, "LEASES", h.path("leases")))
}

// newFlannelCluster returns nodes with flannel, a strict reverse path filter on its links, and a pod on each.
func newFlannelCluster(t *testing.T, size int, backend flannelBackend) *cluster {
	c := newCluster(t, size)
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
		c.startFlannel(t, i, backend)
		c.pods = append(c.pods, h.addFlannelPod(t, i+1))
	}

	for i := range c.hosts {
		c.routeByFlannel(t, i, backend)
		if backend == flannelVXLAN {
			c.routeIPv6ByFlannel(t, i)
		}
	}
	c.requireMesh(t)
	return c
}

// startFlannel makes the files, rules and devices of a node.
func (c *cluster) startFlannel(t *testing.T, i int, backend flannelBackend) {
	h := c.hosts[i]
	h.putFlannel(t, flannelConflist)
	h.put(t, "bin/flannel", "")
	if backend == flannelHostGW {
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
func (c *cluster) routeByFlannel(t *testing.T, i int, backend flannelBackend) {
	h := c.hosts[i]
	for peer := 1; peer <= len(c.hosts); peer++ {
		switch {
		case peer == i+1:
			continue
		case backend == flannelHostGW:
			h.runScript(t, "ip route add 10.244.%d.0/24 via 192.0.2.%[1]d\nip route add fd00:%[1]d::/64 via 2001:db8::%[1]d",
				peer)
			continue
		}
		h.runScript(t, `
			bridge fdb add 02:00:00:00:04:0%d dev flannel.1 dst 192.0.2.%[1]d self permanent
			bridge fdb add 02:00:00:00:06:0%[1]d dev flannel-v6.1 dst 2001:db8::%[1]d self permanent
			ip neigh add 10.244.%[1]d.0 lladdr 02:00:00:00:04:0%[1]d dev flannel.1 nud permanent
			ip neigh add fd00:%[1]d:: lladdr 02:00:00:00:06:0%[1]d dev flannel-v6.1 nud permanent
			ip route replace 10.244.%[1]d.0/24 via 10.244.%[1]d.0 dev flannel.1 onlink`, peer)
	}
}

// routeIPv6ByFlannel adds the IPv6 routes into flannel's tunnel.
func (c *cluster) routeIPv6ByFlannel(t *testing.T, i int) {
	for peer := 1; peer <= len(c.hosts); peer++ {
		if peer != i+1 {
			c.hosts[i].runScript(t, "ip route add fd00:%d::/64 via fd00:%[1]d:: dev flannel-v6.1 onlink", peer)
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
