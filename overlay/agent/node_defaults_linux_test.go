package agent_test

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

func TestAHostWithTheSysctlsOfKind(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2)
	h := c.hosts[0]
	h.do(t, "sysctl net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.eth0.rp_filter=1 net.bridge.bridge-nf-call-iptables=0")
	client := c.start(t, "-plugin=auto", "-keep-source=10.0.0.0/8").pods[0]

	server := h.runPod(t, "server")
	h.do(t, "iptables -t nat -A PREROUTING -d 10.96.0.1 -p tcp -j DNAT --to-destination "+server.endpoint())
	connect(t, client, server, "10.96.0.1:80").roundTrip(t, 1)
	require.Equal(t, "0\n", h.do(t, "sysctl -n net.bridge.bridge-nf-call-iptables"))

	h.awaitSocket(t)
	h.check(t, exitOK)
	h.awaitNoFindings(t)

	h.do(t, "ip link set cni0 type bridge nf_call_iptables 0") // as an earlier release has left it
	h.awaitOutput(t, "ip -d link show cni0", "nf_call_iptables 1", 1)
}

func TestAHealthyStartIsQuiet(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	onDisk, err := os.MkdirTemp("/var/tmp", "cnikit-test-") // /tmp may be a tmpfs, of which the agent warns
	require.NoError(t, err)
	t.Cleanup(func() { os.RemoveAll(onDisk) })

	api := newShopAPI(t, h)
	h.startOn(t, api, h.pluginFlags(t, "-network-policy", "-plugin=auto", "-data-dir", onDisk,
		"-conflist-template", h.path("absent"))...)
	h.awaitPage(t, strictProbe, "200 OK")
	h.awaitStatus(t, isSettled)

	log := h.log()
	t.Log(log)
	require.NotRegexp(t, "level=(WARN|ERROR)", log)
	require.Less(t, strings.Count(log, "\n"), 18)
}

func TestCheckPassesDespiteAFaultThatCostsNoTraffic(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.start(t, "-cache-file=/proc/absent/topology")
	h.awaitStatus(t, isSettled)

	unwritable := finding{Code: codes.CacheError, Subject: "/proc/absent/topology"}
	h.awaitOnlyFindings(t, unwritable)
	h.awaitSocket(t)
	r := h.check(t, exitOK)
	r.require(t, "note", "agent", unwritable)
	r.require(t, "ok", "agent", finding{})
}
