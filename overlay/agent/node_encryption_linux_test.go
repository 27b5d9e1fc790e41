package agent_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"net/netip"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/wireguard"
)

// sendsUnencrypted sends a secret in both families and directions, and reports whether the underlay has seen it.
func (c *cluster) sendsUnencrypted(t *testing.T) bool {
	t.Helper()
	tap, secret := c.hosts[0].openTap(t), []byte(rand.Text())
	for i, from := range c.pods {
		for _, ip := range c.pods[1-i].ips {
			deliver(t, from.ns, c.pods[1-i].ns, ip, secret)
		}
	}
	return bytes.Contains(tap.end(t), secret)
}

func TestANodeThatEncryptsAloneWarns(t *testing.T) {
	long(t)
	c := newWireGuardCluster(t)
	a, b := c.hosts[0], c.hosts[1]
	c.publishKeys(t)
	b.start(t)
	a.start(t, "-backend=wireguard", "-also-receive=vxlan")

	silence := finding{Code: codes.WireGuardNoHandshake, Text: []string{"51820"}}
	a.awaitFinding(t, silence)
	a.check(t, exitFindings).require(t, "fail", "peers", finding{Subject: "b", Text: []string{"encrypted tunnel"}})

	b.restart(t, "-also-receive=wireguard")
	a.awaitNoFinding(t, silence)
}

func TestCheckFindsAClosedPortBeforeTheChange(t *testing.T) {
	long(t)
	c := newWireGuardCluster(t)
	c.publishKeys(t)
	c.hosts[1].do(t, "iptables -I INPUT -p udp --dport 51820 -j DROP")
	c.start(t, "-also-receive=wireguard")
	silent := finding{Code: codes.WireGuardNoHandshake, Subject: "a", Text: []string{"1 of 1", "51820"}}
	c.hosts[1].check(t, exitFindings).require(t, "fail", "options", silent)
}

func TestWireGuardAgent(t *testing.T) {
	t.Parallel()
	c := newWireGuardCluster(t)
	a, b := c.hosts[0], c.hosts[1]
	bare := a.do(t, "ip -br link", "ip route", "nft list tables")
	c.publishKeys(t)
	c.start(t, "-backend=wireguard")

	requireMTU(t, 1440, c.pods...)
	require.False(t, c.sendsUnencrypted(t))
	require.Equal(t, c.pods[0].ips[0], deliver(t, c.pods[0].ns, c.pods[1].ns, c.pods[1].ips[0], []byte("kept")))
	require.Equal(t, "192.0.2.1", deliver(t, c.pods[0].ns, b.ns, netip.MustParseAddr("192.0.2.2"), []byte("x")).String())

	a.awaitCleanCheck(t)
	require.Contains(t, a.runCommand(t, exitOK, "plan"), "nothing to do")
	status := a.runCommand(t, exitOK, "status")
	require.Regexp(t, `a +wireguard +- +\S{43}= +-\n`, status)
	require.Regexp(t, `b +\S{43}= +192\.0\.2\.2:51820 +\d\S*s +[1-9]\d* +[1-9]`, status)
	outputs := []string{
		status, a.runCommand(t, exitOK, "status", "-json"), a.runCommand(t, exitOK, "check"),
		a.log(), readText(t, a.statusFile()),
		a.runCommand(t, exitFindings, "plan", "-wireguard-port=51821"),
		a.awaitPage(t, "/metrics", `cnikit_agent_tunnel_info{also_receive="",backend="wireguard"} 1`,
			`cnikit_wireguard_peers{state="connected"} 1`, `cnikit_wireguard_peers{state="no_handshake"} 0`,
			"cnikit_wireguard_rotation_pending 0", "cnikit_wireguard_oldest_handshake_age_seconds "),
	}
	require.NotContains(t, strings.Join(outputs, "\n"), strings.TrimSpace(readText(t, a.keyFile())))

	c.requireRotation(t)

	require.NoError(t, c.pods[0].del(t))
	a.stop(t)
	flags := []string{"-wireguard-key-file", a.keyFile(), "-bin-dir=",
		"-wireguard-device", a.awaitStatus(t, isReady).Device}
	require.Contains(t, a.uninstall(t, exitOK, flags...), "removed interface "+flags[4])
	require.NoFileExists(t, a.keyFile())
	require.Equal(t, bare, a.do(t, "ip -br link", "ip route", "nft list tables"))
}

func TestWireGuardThroughAnUpgradeAndARollback(t *testing.T) {
	long(t)
	last := lastRelease(t)
	c := newWireGuardCluster(t)
	for _, h := range c.hosts {
		h.flags = append(h.flags, "-backend=wireguard")
	}
	c.publishKeys(t)

	h := c.hosts[0]
	require.NoError(t, os.Remove(h.path("bin")))
	h.takeOver(t, last, "conflist")
	c.start(t)

	const showRoute = "ip -6 route show fd00:2::/64"
	change := func(r release) {
		h.takeOver(t, r, "conflist")
		h.awaitOutput(t, showRoute, "via fe80::1", 1)
		h.awaitOutput(t, showRoute, "metric 500", 1)
		require.NotContains(t, h.do(t, showRoute), "nexthop", "no second route")
	}

	requireNoLoss(t, c.pods[0], c.pods[1], func() {
		change(thisRelease(t))
		change(last)
		change(thisRelease(t))

		// 4af5da6f7d wrote the route without a gateway.
		h.stop(t)
		h.agent = nil
		route := h.do(t, showRoute+" type unicast")
		h.do(t, "ip -6 route replace "+strings.Replace(route, "via fe80::1", "", 1))
		require.NotContains(t, h.do(t, showRoute), "via")
		change(thisRelease(t))
	})
	h.awaitNoFindings(t)
	require.NotContains(t, h.log(), "repaired changes")
}

// requireRotation replaces the key of the first host under traffic, and prints the gap.
func (c *cluster) requireRotation(t *testing.T) {
	a := c.hosts[0]
	old, next := a.runKeyCommand(t, "public-key"), a.runKeyCommand(t, "rotate-key", "-wait=0")
	require.NotEqual(t, old, next)
	a.awaitOnlyFindings(t, finding{Code: codes.BackendDataUnpublished, Text: []string{next}})

	code, stdout, stderr := execute(t, "rotate-key", "-wait=100ms", "-wireguard-key-file", a.keyFile())
	require.Equal(t, []any{exitFailed, next + "\n"}, []any{code, stdout})
	require.Contains(t, stderr, "the old key is still in use")
	c.requireMesh(t)

	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	flow, err := cnitest.OpenUDP(ctx, c.pods[1].ns, c.pods[0].ns, c.pods[0].ips[0], step)
	require.NoError(t, err)
	ended := make(chan cnitest.FlowReport, 1)
	go func() { ended <- flow.Run(ctx) }()
	answers := func() {
		until := flow.Report().Back + 10
		require.Eventually(t, func() bool { return flow.Report().Back >= until }, patience, step)
	}

	answers()
	c.publishKey(t, 0, next)
	a.awaitStatus(t, func(r report) bool { return r.Features["tunnel"].(map[string]any)["publicKey"] == next })
	c.hosts[1].awaitOutput(t, agentProgram(t)+" status -status-file "+c.hosts[1].statusFile(), next, 1)
	answers()
	stop()
	t.Log("during the rotation:", <-ended)

	a.awaitNoFindings(t)
	require.False(t, c.sendsUnencrypted(t))
}

// An operator who skips the steps gets the reason, sends nothing unencrypted, and can roll back.
func TestWireGuardWithoutTheSteps(t *testing.T) {
	long(t)
	c := newCluster(t, 2)
	a := c.hosts[0]
	a.flags = append(a.flags, "-wireguard-key-file", a.keyFile())
	c.start(t)

	a.kill(t)
	a.start(t, "-backend=wireguard", podRangesFlag)
	if a.hasWireGuard(t) {
		a.awaitStatus(t, func(r report) bool { return len(r.Problems) == 1 && r.Problems[0].Kind == wireguard.NoKey })
	} else {
		unavailable := finding{Code: codes.WireGuardUnavailable, Text: []string{"modprobe wireguard"}}
		a.awaitNotReady(t, unavailable)
		a.check(t, exitFindings).require(t, "fail", "tunnel", unavailable)
	}
	a.awaitOutput(t, "ip link show type vxlan", "cnikit.5000", 0)
	c.pods[0].requireCutOff(t, c.pods[1].ips[0], "the other node only has VXLAN")

	a.restart(t)
	c.requireMesh(t)
	require.NotContains(t, a.do(t, "nft list tables"), "wireguard")
}
