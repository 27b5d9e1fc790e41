package agent_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

// These tests build the state of flanneld by hand. TestFromFlannel in internal/test/e2e has the real one.

func TestFromFlannelAndBack(t *testing.T) { eachFlannelProtocol(t, testFromFlannelAndBack) }

func testFromFlannelAndBack(t *testing.T, protocol string) {
	c := newFlannelCluster(t, 2, flannelVXLAN, protocol)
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
		c.routeByFlannel(t, 0) // flanneld restarts
		a.awaitRouteVia(t, c.pods[1], "cnikit.5000")

		a.enterFlannelStep(t, "beside", nextBypass)
		a.awaitRouteVia(t, c.pods[1], "flannel.1", "flannel-v6.1")
		c.awaitFlannelRoutes(t, a)

		a.enterFlannelStep(t, "bypass", nextRemove)
		b.enterFlannelStep(t, "bypass", nextRemove)

		a.enterFlannelStep(t, "remove", podsLeft)
		b.do(t, "iptables -A FORWARD -d 10.244.0.0/16 -j ACCEPT")
		b.do(t, "iptables -P FORWARD DROP")
		b.kill(t)
		b.start(t, "-flannel=remove", "-accept-forward=false")
		b.awaitFinding(t, finding{Code: codes.FlannelBlocked, Text: []string{"FLANNEL-FWD", "-accept-forward"}})
		b.enterFlannelStep(t, "remove", podsLeft, "-accept-forward")
		for _, h := range c.hosts {
			assert.NotRegexp(t, `(?i)flannel`, h.do(t, "ip link")+h.do(t, "nft list ruleset")+h.do(t, "ls "+h.path("net.d")))
			assert.FileExists(t, h.path("flannel/old"), "CRI-O needs it for the DEL")
			assert.FileExists(t, h.path("bin/flannel"))
		}
		b.do(t, "iptables -P FORWARD ACCEPT")

		for i, h := range c.hosts {
			h.enterFlannelStep(t, "beside", "is not on this node")
			c.startFlannel(t, i)
			h.awaitOutput(t, "sysctl -n net.ipv4.conf.flannel/1.rp_filter", "2", 1)
		}

		a.stop(t)
		out := a.uninstall(t, exitFailed, "-flannel=beside")
		require.Contains(t, out, "nothing is removed: flannel lacks 2 routes")

		a.start(t, "-flannel=beside")
		for i, h := range c.hosts {
			c.routeByFlannel(t, i) // beside our IPv6 routes, the kernel refuses flannel's
			h.awaitRouteVia(t, c.pods[1-i], "flannel.1", "flannel-v6.1")
			c.awaitFlannelRoutes(t, h)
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

func TestFromFlannelWithHostGW(t *testing.T) { eachFlannelProtocol(t, testFromFlannelWithHostGW) }

func testFromFlannelWithHostGW(t *testing.T, protocol string) {
	c := newFlannelCluster(t, 2, flannelHostGW, protocol)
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

		c.routeByFlannel(t, 0) // flanneld restarts, and deletes our routes
		a.awaitRouteVia(t, c.pods[1], "cnikit.5000")

		a.enterFlannelStep(t, "beside", nextBypass)
		a.awaitRouteVia(t, c.pods[1], "eth0")
		c.awaitFlannelRoutes(t, a)

		a.stop(t)
		assert.Contains(t, a.uninstall(t, exitOK, "-flannel=beside"), "removed interface cnikit.5000")
		a.start(t, "-flannel=beside")
		a.awaitFlannelCheck(t, nextBypass)

		b.kill(t)
		b.start(t, "-flannel=remove") // host-gw does not need anything to receive
		a.enterFlannelStep(t, "remove", podsLeft)
		b.awaitFlannelCheck(t, podsLeft)
		assert.NotContains(t, a.do(t, "ip route")+a.do(t, "ip -6 route"), "metric 33554432")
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

// Node b is still a Node, but has lost its lease while node a's flanneld was down.
func TestARouteThatFlanneldDeletesAsStaleIsNotHandedBack(t *testing.T) {
	long(t)
	c := newFlannelCluster(t, 2, flannelVXLAN, marked)
	a, b := c.hosts[0], c.hosts[1]
	b.enterFlannelStep(t, "beside", nextBypass)
	a.enterFlannelStep(t, "bypass", nextRemove)
	b.enterFlannelStep(t, "remove", podsLeft)

	requireNoLoss(t, c.pods[0], c.pods[1], func() {
		a.deleteStaleRoutes(t)
		a.enterFlannelStep(t, "beside", "lacks routes to 2 Pod CIDRs")
		a.stop(t)
	})
	assert.Contains(t, a.uninstall(t, exitFailed, "-flannel=beside"), "nothing is removed: flannel lacks 2 routes")
}

func TestFlannelIsRefused(t *testing.T) {
	t.Parallel()
	const device = "ip link add flannel.1 type vxlan id 1 dstport 8472"
	for _, c := range firstOrAll(t, []struct{ conflist, command, flag, want string }{
		{flannelConflist, device, "-network=other", "-network=other: .* cnikit .* -network=cnikit"},
		{flannelConflist, device, "-bridge=br1", "-bridge=br1: .* -bridge=cni0"},
		{flannelConflist, device, "-plugin=ptp", "-plugin: .*; .*plugin.bridge"},
		{flannelConflist, device, "-flannel=later", "beside, bypass or remove"},
		{flannelConflist, "ip link add flannel-wg type veth", "-flannel=bypass", "flannel-wg .*backend.* drain"},
		{`{"type": "flannel", "delegate": {"type": "ipvlan"}}`, device, "-flannel=beside", "uses ipvlan .* drain"},
		{`{"plugins": [{"type": "calico"}]}`, device, "-flannel=beside", "k3s and Canal; .* drain"},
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

func TestANewNodeWithFlannelNeedsAStep(t *testing.T) {
	t.Parallel()
	const device = "ip link add flannel.1 type vxlan id 1 dstport 8472"
	for name, c := range map[string]struct{ conflist, command, migration string }{
		"kube-flannel":       {flannelConflist, device, "from-flannel.yaml"},
		"leftover conflist":  {flannelConflist, "ip link", "from-flannel.yaml"},
		"k3s":                {"{}", device, "drain"},
		"k3s with WireGuard": {"{}", "ip link add flannel-wg type veth", "drain"},
		"k3s with host-gw":   {"{}", "nft add table ip flannel-ipv4", "drain"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, nodeA())
			h.putFlannel(t, c.conflist)
			h.do(t, c.command)
			files := func() string { return h.do(t, "find "+h.path()+" "+h.run+" -type f -not -name *.log") }
			before, filesBefore := h.state(t), files()

			h.start(t)
			var exit *exec.ExitError
			require.ErrorAs(t, h.agent.Wait(), &exit)
			assert.Regexp(t, c.migration+".*flannel=remove", h.log())
			assert.Empty(t, before.Diff(h.state(t)))
			assert.Equal(t, filesBefore, files())
			h.check(t, exitFindings, h.fileFlags()...).require(t, "fail", "flannel", finding{Code: codes.FlannelPresent})

			h.startReady(t, "-flannel=remove", "-port=8472")
			h.awaitFlannelCheck(t, "is gone")
		})
	}
}

func TestAConfiguredNodeRunsBesideFlannel(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA(), nodeB())
	h.startReady(t)
	requireAdvice := func() {
		t.Helper()
		h.awaitFinding(t, finding{Code: codes.FlannelPresent, Text: []string{"flannel.1", "drain", "flannel=remove"}})
		assert.NotContains(t, h.log(), "delete it")
	}
	restartWithout := func(command string) {
		h.stop(t)
		h.do(t, command, "rm "+h.statusFile())
		h.start(t)
	}

	h.do(t, "ip link add flannel.1 up type vxlan id 1 dstport 8472",
		"ip route add 10.244.2.0/24 via 10.244.2.0 dev flannel.1 onlink")
	requireAdvice()

	restartWithout("ip link del cnikit.5000") // as after a reboot
	requireAdvice()

	restartWithout("rm " + h.conflist())
	requireAdvice()

	h.do(t, "ip link del flannel.1")
	h.awaitNoFinding(t, finding{Code: codes.FlannelPresent})
}
