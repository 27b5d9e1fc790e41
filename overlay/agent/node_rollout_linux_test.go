package agent_test

import (
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

func TestARolloutWaitsForTheSources(t *testing.T) {
	long(t)
	h := newHost(t)
	api := newShopAPI(t, h)
	api.forbidPolicies()
	h.startOn(t, api, "-network-policy")
	h.awaitBlocker(t, finding{Code: codes.RolloutBlocked, Text: []string{"NetworkPolicies"}})

	api.permit()
	h.awaitPage(t, strictProbe, "200 OK")

	_, port, _ := strings.Cut(api.endpoint.Address, ":")
	h.do(t, "iptables -A INPUT -p tcp --dport "+port+" -j REJECT")
	api.endpoint.CloseClientConnections()
	r := h.awaitStatus(t, func(r report) bool { return len(r.Source) > 0 && len(r.Warnings) > 0 })
	require.Empty(t, r.Blockers, "a later outage")
	h.awaitPage(t, strictProbe, "200 OK")

	h.stop(t)
	h.startOn(t, api)
	h.awaitBlocker(t, finding{Text: []string{api.endpoint.Address}})
}

func TestARolloutStopsWithoutThePermissionToWatch(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newShopAPI(t, h)
	listed := make(chan struct{})
	api.forbid(func(r fakeapi.Request) bool {
		refused := r.Verb == "watch" && r.Resource != "nodes"
		if refused && !r.Streamed() {
			select {
			case <-listed:
			case <-t.Context().Done():
			}
		}
		return refused
	})

	h.startOn(t, api, "-network-policy")
	h.awaitPage(t, "/metrics", "cnikit_policy_listed 1")

	close(listed)
	h.awaitPage(t, strictProbe, "503 ", "watch ")
}

func TestARolloutStopsIfNewPodsCannotStart(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.publish(t, nodeA())
	h.flags = append(h.flags, "-bin-dir", h.path("bin"), "-executables", imageDir(t), "-conflist-template", h.path("t"))
	h.start(t)

	needsAbsent := strings.Replace(install.BridgeTemplate, "{{json .BridgeType}}", `"absent"`, 1)
	for template, c := range map[string]finding{
		needsAbsent: {Code: codes.PluginMissing, Text: []string{"absent"}},
		"{{":        {Code: codes.InvalidConflist, Text: []string{"-conflist-template"}},
	} {
		h.awaitPage(t, strictProbe, "200 OK")
		h.put(t, "t", template)
		h.restart(t)
		h.awaitBlocker(t, c)
		require.NoError(t, os.Remove(h.path("t")))
		h.restart(t)
	}
}

func TestAnAgentThatCannotFindItsNodeIsDegraded(t *testing.T) {
	t.Parallel()
	h := newCluster(t, 1).start(t).hosts[0]

	h.stop(t)
	h.start(t, "-node=typo")
	h.awaitPage(t, strictProbe, "503 ", `"typo"`)
	h.awaitSocket(t)
	require.Regexp(t, `^node typo: degraded: .*"typo"`, h.runCommand(t, exitOK, "status"))
}

func TestARolloutStopsAtASkippedTunnelStep(t *testing.T) {
	long(t)
	c := newWireGuardCluster(t)
	c.publishKeys(t)
	c.start(t, "-also-receive=wireguard")
	a, b := c.hosts[0], c.hosts[1]

	a.restart(t, "-backend=wireguard") // without the status file
	skipped := finding{Code: codes.TunnelStepSkipped, Subject: "-backend=wireguard", Text: []string{"skips a step"}}
	a.awaitBlocker(t, skipped)

	a.replace(t, "-backend=wireguard")
	a.do(t, "iptables -A OUTPUT -d 10.244.2.0 -p tcp --dport 9")
	require.Eventually(t, func() bool { // an attempt sends at most two SYNs, so one has failed by then
		return regexp.MustCompile(`-c ([3-9]|\d\d+) \d+`).MatchString(a.do(t, "iptables -v -S OUTPUT 1"))
	}, patience, 10*step)
	a.awaitBlocker(t, skipped)

	a.replace(t, "-also-receive=wireguard") // a rollback
	a.awaitPage(t, strictProbe, "200 OK")

	a.replace(t, "-backend=wireguard", "-interrupt-traffic")
	a.awaitPage(t, strictProbe, "200 OK")

	b.replace(t, "-backend=wireguard") // the last node has nothing to wait for
	b.awaitPage(t, strictProbe, "200 OK")
	c.requireMesh(t)
}

func TestARolloutPassesAFullNode(t *testing.T) {
	t.Parallel()
	h := newHost(t, newNode("a", "192.0.2.1", "10.244.1.0/30", "fd00:1::/64"))
	h.startReady(t, h.pluginFlags(t)...)
	h.addPod(t, "only")

	h.restart(t, h.pluginFlags(t)...)
	assert.Empty(t, h.awaitOnlyFindings(t, finding{Code: codes.IPRangeFull}).Blockers)
	h.awaitPage(t, strictProbe, "200 OK")
}

// probation repeats the constant in internal/status/excuses.go: for this long, a new agent is blamed for any fault of
// the host. Nothing that the agent reports shows when it has ended.
const probation = 5 * time.Second

func TestARolloutPassesAFaultThatNoAgentCaused(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	h.put(t, "template", templateWith(`{"type":"tuning"}`))
	h.putPlugin(t, "tuning", allVersions)
	flags := h.pluginFlags(t, "-conflist-template", h.path("template"))
	h.start(t, flags...)
	h.awaitPage(t, strictProbe, "200 OK")

	time.Sleep(probation)
	require.NoError(t, os.Remove(h.path("bin", "tuning")))
	assert.Empty(t, h.awaitOnlyFindings(t, finding{Code: codes.PluginMissing, Text: []string{"tuning"}}).Blockers)
	h.replace(t, flags...)
	h.awaitPage(t, strictProbe, "200 OK")
}

func TestARolloutStopsAtDirectRoutesThatTheNetworkDrops(t *testing.T) {
	long(t)
	const direct, sourceCheck = "-direct=same-link", " PREROUTING -t raw -i eth0 -s 10.244.0.0/16 -j DROP"
	c := newCluster(t, 2).start(t)
	a, b := c.hosts[0], c.hosts[1]
	b.do(t, "iptables -A"+sourceCheck)

	for range 2 { // a restart does not forget it
		offset := len(a.log())
		a.replace(t, direct)
		a.awaitLogAfter(t, offset, "do not answer pings")
		a.awaitBlocker(t, finding{Code: codes.DirectRoutesBlocked, Subject: "-direct", Text: []string{"have not answered"}})
	}

	a.replace(t, direct, "-interrupt-traffic")
	a.awaitPage(t, strictProbe, "200 OK")
	a.restart(t, direct) // as on a new cluster
	blocked := finding{Code: codes.DirectRoutesBlocked, Subject: "-direct", Text: []string{`"b"`}}
	assert.Empty(t, a.awaitOnlyFindings(t, blocked).Blockers)

	a.replace(t) // a rollback
	a.awaitPage(t, strictProbe, "200 OK")
	c.requireMesh(t)

	b.do(t, "iptables -D"+sourceCheck, "iptables -A INPUT -p icmp -j DROP")
	a.do(t, "iptables -A INPUT -p tcp --dport 9 -j DROP")
	for _, h := range c.hosts {
		h.replace(t, direct)
		h.awaitPage(t, strictProbe, "200 OK")
		b.do(t, "iptables -F INPUT")
	}
	c.requireMesh(t)
}

func TestARolloutStopsAtDirectRoutesThatTheHostsFirewallDrops(t *testing.T) {
	long(t)
	c := newCluster(t, 2).start(t)
	a := c.hosts[0]
	a.do(t, "iptables -A FORWARD -i eth0 -j REJECT")
	c.requireMesh(t)

	a.replace(t, "-direct=same-link")
	a.awaitOnlyFindings(t, finding{Code: codes.FirewallDropsPods})
	a.awaitBlocker(t, finding{Code: codes.DirectRoutesBlocked, Subject: "-direct", Text: []string{"chain FORWARD"}})

	// Pods still cannot reach the outside, but direct routes did not cause that.
	a.do(t, "iptables -I FORWARD -s 10.244.0.0/16,192.0.2.2 -j ACCEPT", "ip route replace default via 192.0.2.254")
	a.awaitPage(t, strictProbe, "200 OK")
	a.awaitOnlyFindings(t, finding{Code: codes.FirewallDropsPods, Text: []string{"outside"}})
	c.requireMesh(t)
}

func TestTheRollbackOfAStalledTunnelChangeRestoresTheNode(t *testing.T) {
	long(t)
	for change, family := range map[string]int{"-vni=6000": 0, "-port=4799": 1} {
		t.Run(change, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, 3)
			for i := range c.nodes {
				c.nodes[i].PodCIDRs = c.nodes[i].PodCIDRs[family : family+1]
			}
			c.start(t)

			updated := c.hosts[:2]
			for _, h := range updated {
				h.replace(t, change, "-tunnel-grace=30s")
			}
			for _, h := range updated {
				h.awaitOnlyFindings(t, finding{Code: codes.TunnelChangeStalled, Text: []string{`"c"`}})
			}
			c.pods[0].requireCutOff(t, c.pods[2].ips[0], "the grace has ended")

			for _, h := range updated {
				h.replace(t)
				h.awaitPage(t, strictProbe, "200 OK")
			}
			c.requireMesh(t)
			updated[0].awaitNoFindings(t)
		})
	}
}
