package agent_test

import (
	"io"
	"os"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Node a has the firewall of a host with Docker, and a stateful INPUT chain.
func TestTheAgentBesideAFirewall(t *testing.T) {
	long(t)
	a, b := newPair(t)
	for _, rule := range []string{
		"-P FORWARD DROP", "-A INPUT -i lo -j ACCEPT", "-A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT",
		"-A INPUT -p udp --dport 4789 -m conntrack --ctstate NEW -j ACCEPT", "-A INPUT -s 10.244.0.0/16 -j ACCEPT",
		"-P INPUT DROP",
	} {
		a.do(t, "iptables-nft "+rule)
	}

	start := func(h *host, flags ...string) {
		h.publish(t, nodeA(), nodeB())
		h.start(t, h.pluginFlags(t, flags...)...)
	}

	start(a, "-track-tunnel=never", "-accept-forward=false")
	start(b)
	a.awaitOnlyFindings(t, finding{Code: codes.FirewallDropsPods, Text: []string{"-accept-forward"}},
		finding{Code: codes.FirewallDropsTunnel, Text: []string{"-track-tunnel=auto"}})
	a.stop(t)

	start(a)
	a.awaitNoFindings(t)
	b.awaitStatus(t, isReady)
	p, q := a.addPod(t, "p"), b.addPod(t, "q")
	p.reach(t, q.ips[0])
	a.awaitPage(t, "/metrics", "cnikit_filter_tunnel_tracked 1", `cnikit_filter_dropped_packets_total{sender="unknown"} 0`)

	b.do(t, "ip address add 192.0.2.22/24 dev eth0")
	b.stop(t)
	b.do(t, "iptables -t nat -I POSTROUTING -o eth0 -j SNAT --to 192.0.2.22")
	start(b, "-track-tunnel=always")
	b.awaitPage(t, "/metrics", "cnikit_filter_tunnel_tracked 1")
	b.awaitOutput(t, "nft list ruleset", "do not track tunnel packets", 0)
	q.requireCutOff(t, p.ips[0], "the source filter drops the translated address")
	unknown := finding{Code: codes.UnknownTunnelSource, Text: []string{" 192.0.2.22;"}}
	a.awaitOnlyFindings(t, unknown)

	r := a.check(t, exitFindings)
	r.require(t, "fail", "filter", unknown)
	r.require(t, "note", "filter", finding{Code: codes.TunnelDrops, Text: []string{" 0 from pods"}})
	balancers := finding{Code: codes.LoadBalancerClosed, Text: []string{"iptables -I FORWARD -d POD_RANGE"}}
	r.require(t, "note", "firewall", balancers)
	require.False(t, balancers.in(a.awaitOnlyFindings(t, unknown).NoteFindings), "only check has this note")

	a.do(t, "iptables-nft -P INPUT ACCEPT")
	opened := finding{Code: codes.FirewallOpened, Subject: "chain FORWARD in the nftables table ip filter"}
	a.awaitStatus(t, func(r report) bool { return opened.in(r.NoteFindings) })

	require.NoError(t, p.del(t))
	a.stop(t)
	a.uninstall(t, exitOK)
	assert.Equal(t, "-P FORWARD DROP\n", a.do(t, "iptables-nft -S FORWARD"))
}

func TestAFirewallThatStopsTheProbesDoesNotBlockARollout(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	for _, rule := range []string{
		"-A OUTPUT -o lo -j ACCEPT", "-A OUTPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT",
		"-A OUTPUT -p udp --dport 4789 -j ACCEPT", "-A OUTPUT -p tcp --dport 443 -j ACCEPT", "-P OUTPUT DROP",
	} {
		h.do(t, "iptables-nft "+rule)
	}

	h.startReady(t)
	probes := finding{Code: codes.FirewallDropsPods, Text: []string{"OUTPUT", "probes"}}
	h.awaitOnlyFindings(t, probes)
	h.awaitPage(t, strictProbe, "200 OK")

	h.awaitSocket(t)
	r := h.check(t, exitOK)
	r.require(t, "note", "firewall", probes)
	require.Empty(t, r.of("ok", "firewall"))
}

// Without the table, the first pods could send to the tunnel.
func TestTheFirstConflistWaitsForTheSourceFilter(t *testing.T) {
	long(t)
	testenv.Since(t, 5, 13, "a table with an owner")
	h := newHost(t, nodeA(), nodeB())

	owner := h.ns.Command(t.Context(), cnitest.Tool(t, "nft"), "-i")
	owner.Env = append(owner.Environ(), "HOME="+t.TempDir()) // for its history file
	commands, err := owner.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, owner.Start())
	_, err = io.WriteString(commands, "add table inet cnikit_overlay_cnikit { flags owner; }\n")
	require.NoError(t, err)
	require.Eventually(t, func() bool { return h.do(t, "nft list tables") != "" }, patience, step)

	h.start(t, "-resync", "50ms")
	failing := finding{Code: codes.TargetFailing, Subject: "filter addresses"}
	h.awaitFirstNotReady(t, failing)
	require.NoFileExists(t, h.conflist())
	h.stop(t)

	h.startReady(t, "-source-filter=false")
	h.stop(t)
	require.NoError(t, os.Remove(h.statusFile()))
	h.start(t, "-resync", "50ms")
	h.awaitFinding(t, failing) // a node with a conflist stays ready

	require.NoError(t, commands.Close())
	require.NoError(t, owner.Wait())
	require.Empty(t, h.restart(t).Warnings)
}

// On a direct route, kube-proxy masquerades to the node's IP, which is outside the pod range.
func TestTrustingOnlyThePodRangeIsAFaultWithDirectRoutes(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA(), nodeB())
	h.do(t, "iptables -A FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT",
		"iptables -A FORWARD -s 10.244.0.0/16 -j ACCEPT", "iptables -A FORWARD -j REJECT")

	advisory := finding{Code: codes.FirewallDropsPods, Text: []string{"bound"}}
	h.check(t, exitOK, h.fileFlags()...).require(t, "note", "firewall", advisory)
	direct := h.check(t, exitFindings, append(h.fileFlags(), "-direct=same-link")...)
	direct.require(t, "fail", "firewall", finding{Code: codes.FirewallDropsPods, Text: []string{"NodePort"}})
}
