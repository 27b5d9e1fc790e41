package agent_test

import (
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
)

func TestAHostWithTheSysctlsOfKind(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2)
	h := c.hosts[0]
	h.do(t, "sysctl net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.eth0.rp_filter=1 net.bridge.bridge-nf-call-iptables=0")
	client := c.start(t, "-keep-source=10.0.0.0/8").pods[0]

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
	h.startWithDefaultsOn(t, api, h.pluginFlags(t, "-data-dir", onDisk, "-conflist-template", h.path("absent"))...)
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

func TestAnAgentWithoutFlagsEnforcesAllPolicies(t *testing.T) {
	t.Parallel()
	r := newClusterPolicyRig(t)
	r.api.putJSON("NetworkPolicy", `{"metadata":{"namespace":"shop","name":"other"},
		"spec":{"podSelector":{"matchLabels":{"app":"other"}},"policyTypes":["Egress"]}}`)
	r.do(t, "iptables-nft -P FORWARD DROP")
	r.startWithDefaultsOn(t, r.api, r.pluginFlags(t)...)
	r.awaitPage(t, strictProbe, "200 OK")

	system, web, db, other := r.add("system/system"), r.add("shop/web"), r.add("shop/db"), r.add("shop/other")
	node := netip.MustParseAddr("192.0.2.1")
	web.reach(t, db.ips[0])
	web.reach(t, node)
	other.requireCutOff(t, db.ips[0], "by its NetworkPolicy")
	other.requireCutOff(t, node, "its own node is no exception")
	system.requireCutOff(t, db.ips[0], "by the cluster policy")
}

func TestThePluginOfANodeWithATopologyFileAndWithoutBridgeNetfilter(t *testing.T) {
	t.Parallel()
	hadTheBridge := func(t *testing.T, h *host, _ string) {
		h.startReady(t, h.pluginFlags(t)...)
		h.stop(t)
		require.NoError(t, os.Remove(h.statusFile()))
	}

	for name, c := range map[string]struct {
		prepare func(t *testing.T, h *host, image string)
		flags   []string
		want    string
	}{
		"a new node":         {prepare: func(*testing.T, *host, string) {}, want: combinedPTP},
		"a former bridge":    {prepare: hadTheBridge, want: combinedBridge},
		"the same with auto": {prepare: hadTheBridge, flags: []string{"-plugin=auto"}, want: combinedPTP},
		"the host's bridge": {
			prepare: func(t *testing.T, h *host, _ string) { h.do(t, "ip link add cni0 up type bridge") },
			want:    combinedBridge,
		},
		"an image without ptp": {
			prepare: func(t *testing.T, _ *host, image string) {
				require.NoError(t, os.Remove(filepath.Join(image, "cnikit-ptp")))
			},
			want: combinedBridge,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cnitest.NeedRoot(t)
			h, image := newHost(t, nodeA()), imageDir(t)
			c.prepare(t, h, image)

			h.startInMounts(t, "mount -t tmpfs none /proc/sys/net/bridge",
				append([]string{"-bin-dir", h.path("bin"), "-executables", image}, c.flags...)...)
			h.awaitStatus(t, isReady)
			require.Contains(t, readText(t, h.conflist()), c.want)
			h.addPod(t, "web").reach(t, h.addPod(t, "db").ips[0])
		})
	}
}

// The runtime's plugins are out of the agent's sight, and are presumably those that came with it.
func TestAnAgentThatInstallsNoPluginsGoesByThoseBesideIt(t *testing.T) {
	t.Parallel()
	cnitest.NeedRoot(t)
	h, image := newHost(t, nodeA()), imageDir(t)
	require.NoError(t, os.Remove(filepath.Join(image, "cnikit-ptp")))

	h.startInMounts(t, `mount -t tmpfs none /proc/sys/net/bridge
		[ ! -d /opt/cni ] || mount -t tmpfs none /opt/cni
		agent=`+image+`/cnikit-agent
		touch "$agent"
		mount --bind "$1" "$agent"
		shift
		set -- "$agent" "$@"`)
	h.awaitStatus(t, isReady)
	require.Contains(t, readText(t, h.conflist()), "cnikit-bridge")
}
