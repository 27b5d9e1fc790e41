package agent_test

import (
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

// These tests build the state of flanneld by hand. TestFromFlannel in internal/test/e2e has the real one.

// flannelConflist has a placeholder for the directory of the leases.
const flannelConflist = `{"name": "cnikit", "plugins": [{"type": "flannel", "ipam": {"dataDir": "LEASES"}}, {"type": "portmap"}]}`

func (h *host) putFlannel(t *testing.T, conflist string) {
	h.put(t, "net.d/10-flannel.conflist", strings.ReplaceAll(conflist, "LEASES", h.path("leases")))
}

// runScript runs one command for each line.
func (h *host) runScript(t *testing.T, format string, args ...any) {
	t.Helper()
	for line := range strings.Lines(strings.TrimSpace(fmt.Sprintf(format, args...))) {
		h.do(t, line)
	}
}

// A flannelBackend is how flannel reaches other nodes.
type flannelBackend string

const (
	flannelVXLAN  flannelBackend = "vxlan"
	flannelHostGW flannelBackend = "host-gw"
)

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

// These patterns match what check says about flannel after each step.
const (
	nextBypass = "next, .*: set flannel=bypass"
	nextRemove = "next, .*: delete flannel's DaemonSet"
	podsLeft   = "is gone, but 1 of its pods run"
)

func TestFromFlannelAndBack(t *testing.T) {
	long(t)
	c := newFlannelCluster(t, 2, flannelVXLAN)
	a, b := c.hosts[0], c.hosts[1]
	r := a.check(t, exitFindings, a.fileFlags()...)
	r.require(t, "fail", "flannel", finding{
		Code: codes.FlannelPresent,
		Text: []string{"flannel.1, flannel-v6.1, chain FLANNEL-POSTRTG", "from-flannel.yaml"},
	})
	assert.NotRegexp(t, `link delete|delete it`, fmt.Sprint(findingsAt(r.Results, "fail", "note")))
	assert.Equal(t, 1, r.Faults)

	var young *pod
	requireNoLoss(t, c.pods[0], c.pods[1], func() {
		a.enterFlannelStep(t, "beside", nextBypass)
		assert.Empty(t, a.awaitStatus(t, isReady).Warnings)
		a.awaitRouteVia(t, c.pods[1], "flannel.1", "flannel-v6.1")

		young = a.runPod(t, "young")
		for i, ip := range young.ips {
			assert.NotEqual(t, c.pods[0].ips[i], ip)
			c.pods[0].reach(t, ip)
			c.pods[1].reach(t, ip)
		}

		b.enterFlannelStep(t, "beside", nextBypass)

		a.enterFlannelStep(t, "bypass", nextRemove)
		a.awaitRouteVia(t, c.pods[1], "cnikit.5000")
		a.do(t, "ip route replace 10.244.2.0/24 via 10.244.2.0 dev flannel.1 onlink") // flanneld restarts
		a.awaitRouteVia(t, c.pods[1], "cnikit.5000")

		a.enterFlannelStep(t, "beside", nextBypass)
		a.awaitRouteVia(t, c.pods[1], "flannel.1", "flannel-v6.1")
		a.enterFlannelStep(t, "bypass", nextRemove)
		b.enterFlannelStep(t, "bypass", nextRemove)

		a.enterFlannelStep(t, "remove", podsLeft)
		b.do(t, "iptables -A FORWARD -d 10.244.0.0/16 -j ACCEPT")
		b.do(t, "iptables -P FORWARD DROP")
		b.kill(t)
		b.start(t, "-flannel=remove")
		b.awaitFinding(t, finding{Code: codes.FlannelBlocked, Text: []string{"FLANNEL-FWD stays"}})
		b.enterFlannelStep(t, "remove", podsLeft, "-accept-forward")
		for _, h := range c.hosts {
			assert.NotRegexp(t, `(?i)flannel`, h.do(t, "ip link")+h.do(t, "nft list ruleset")+h.do(t, "ls "+h.path("net.d")))
			assert.FileExists(t, h.path("flannel/old"), "CRI-O needs it for the DEL")
			assert.FileExists(t, h.path("bin/flannel"))
		}
		b.do(t, "iptables -P FORWARD ACCEPT")

		for i, h := range c.hosts {
			h.enterFlannelStep(t, "beside", "is not on this node")
			c.startFlannel(t, i, flannelVXLAN)
			h.awaitOutput(t, "sysctl -n net.ipv4.conf.flannel/1.rp_filter", "2", 1)
		}

		a.stop(t)
		out := a.uninstall(t, exitFailed, "-flannel=beside")
		require.Contains(t, out, "nothing is removed: flannel lacks 2 routes")

		a.start(t, "-flannel=beside")
		for i, h := range c.hosts {
			c.routeByFlannel(t, i, flannelVXLAN) // beside our IPv6 routes, the kernel refuses flannel's
			h.awaitRouteVia(t, c.pods[1-i], "flannel.1", "flannel-v6.1")
		}

		for _, h := range c.hosts {
			h.stop(t)
			out = h.uninstall(t, exitOK, "-flannel=beside")
			assert.Equal(t, h == a, strings.Contains(out, "kept plugins and host ports for 1 pods"), out)
			assert.Equal(t, h == a, exists(h.path("bin/cnikit-bridge")))
			assert.NoFileExists(t, h.conflist())
			assert.NotRegexp(t, `cnikit\.5000|cnikit_overlay`, h.do(t, "ip link")+h.do(t, "nft list tables"))
		}
	})

	c.pods[1].reach(t, young.ips[0])
	assert.NotContains(t, a.log()+b.log(), "delete it")
	assert.Equal(t, "flannel's", a.do(t, "cat "+a.path("flannel/old")))
	assert.Contains(t, a.do(t, "cat "+a.path("flannel/young")), `"type":"host-local"`)
}

func TestFromFlannelWithHostGW(t *testing.T) {
	long(t)
	c := newFlannelCluster(t, 2, flannelHostGW)
	a, b := c.hosts[0], c.hosts[1]
	subnet := filepath.Join(a.run, "flannel", "subnet.env")
	require.NoError(t, os.Mkdir(filepath.Dir(subnet), 0o700))
	require.NoError(t, os.WriteFile(subnet, nil, 0o600))

	requireNoLoss(t, c.pods[0], c.pods[1], func() {
		b.enterFlannelStep(t, "beside", "set sysctl net.ipv4.conf.eth0.rp_filter=2")
		b.do(t, "sysctl net.ipv4.conf.eth0.rp_filter=2")

		a.start(t, "-flannel=bypass")
		a.awaitFinding(t, finding{Code: codes.FlannelBlocked, Text: []string{"stay in use"}})
		a.awaitRouteVia(t, c.pods[1], "eth0")
		b.awaitFlannelCheck(t, "does not use UDP port 8472 at 192.0.2.2")
		a.do(t, "sysctl net.ipv4.conf.eth0.rp_filter=2")
		a.awaitRouteVia(t, c.pods[1], "cnikit.5000")

		a.enterFlannelStep(t, "beside", nextBypass)
		a.awaitRouteVia(t, c.pods[1], "eth0")

		a.stop(t)
		assert.Contains(t, a.uninstall(t, exitOK, "-flannel=beside"), "removed interface cnikit.5000")
		a.start(t, "-flannel=beside")
		a.awaitFlannelCheck(t, nextBypass)

		b.kill(t)
		b.start(t, "-flannel=remove") // host-gw does not need anything to receive
		a.enterFlannelStep(t, "remove", podsLeft)
		b.awaitFlannelCheck(t, podsLeft)
		assert.NotContains(t, a.do(t, "ip route")+a.do(t, "ip -6 route"), "dev eth0 metric 33554432")
		assert.NotContains(t, a.do(t, "nft list tables"), "flannel")
		assert.NoFileExists(t, subnet)
	})

	require.NoError(t, c.pods[0].del(t))
	assert.Empty(t, a.leases(t))
	a.awaitFlannelCheck(t, "is gone, with all its pods")
	// DEL frees the lease last, without an event. This link stands in for the resync, which is off.
	a.do(t, "ip link add resync type bridge", "ip link del resync")
	require.Eventually(t, func() bool { return !exists(a.path("flannel/old")) && !exists(a.path("bin/flannel")) },
		patience, step)
	a.awaitOutput(t, "ip link show cni0", "alias cnikit:bridge", 1)
}

func TestFlannelIsRefused(t *testing.T) {
	t.Parallel()
	const device = "ip link add flannel.1 type vxlan id 1 dstport 8472"
	for _, c := range firstOrAll(t, []struct{ conflist, command, flag, want string }{
		{flannelConflist, device, "-network=other", "-network=other: the pods of flannel use cnikit .*give -network=cnikit"},
		{flannelConflist, device, "-bridge=br1", "give -bridge=cni0"},
		{flannelConflist, device, "-plugin=ptp", "use the plugin bridge"},
		{flannelConflist, device, "-flannel=later", "write beside, bypass or remove"},
		{flannelConflist, "ip link add flannel-wg type veth", "-flannel=bypass", "flannel-wg is a device .* with a drain"},
		{`{"type": "flannel", "delegate": {"type": "ipvlan"}}`, device, "-flannel=beside", "uses ipvlan .* with a drain"},
		{`{"plugins": [{"type": "calico"}]}`, device, "-flannel=beside", "k3s and Canal; .* with a drain"},
	}) {
		h := newHost(t, nodeA())
		h.putFlannel(t, c.conflist)
		h.do(t, c.command)
		before := h.state(t)

		h.start(t, "-flannel=beside", c.flag)
		var exit *exec.ExitError
		require.ErrorAs(t, h.agent.Wait(), &exit)
		assert.Regexp(t, c.want, h.log())
		assert.Empty(t, before.Diff(h.state(t)))
		assert.NoFileExists(t, h.conflist())
	}
}
