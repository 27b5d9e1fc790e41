package agent_test

import (
	"os"
	"slices"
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

// startWithoutBridgeNetfilter hides the module's sysctls from the agent.
func (h *host) startWithoutBridgeNetfilter(t *testing.T, api *apiServer, flags ...string) {
	cnitest.NeedRoot(t)
	hide := []string{"--mount", "sh", "-c", `mount -t tmpfs none /proc/sys/net/bridge && exec "$@"`, "sh"}
	run := []string{
		agentProgram(t), "run", "-source=kube", "-kubeconfig", api.endpoint.Kubeconfig(), "-network-policy",
		"-bin-dir", h.path("bin"), "-executables", imageDir(t),
	}
	h.launch(t, h.node.Logged(t, cnitest.Tool(t, "unshare"), slices.Concat(hide, run, h.flags, flags)...))
}

func TestANewNodeWithoutBridgeNetfilterUsesPTP(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newShopAPI(t, h)
	h.startWithoutBridgeNetfilter(t, api, "-plugin=auto")
	h.awaitPage(t, strictProbe, "200 OK")

	require.Regexp(t, "ptp.*br_netfilter", h.awaitStatus(t, isSettled).Notes)
	requireFinding(t, h.awaitStatus(t, isSettled).NoteFindings, finding{Code: codes.PluginChoice, Subject: "ptp"})

	other, web, db := h.addAsKubelet(t, "other"), h.addAsKubelet(t, "web"), h.addAsKubelet(t, "db")
	web.reach(t, db.ips[0])
	other.requireCutOff(t, db.ips[0], "by its policy")
	h.awaitNoFindings(t)

	h.stop(t)
	h.startOn(t, api, "-plugin=auto") // the module was loaded meanwhile
	h.awaitPage(t, strictProbe, "200 OK")
	require.Contains(t, readText(t, h.conflist()), "cnikit-ptp")
}

func TestABridgeWithoutBridgeNetfilterIsReported(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.startWithoutBridgeNetfilter(t, newShopAPI(t, h), "-plugin=bridge")
	missing := finding{Code: codes.BrNetfilterMissing, Subject: "br_netfilter", Text: []string{"modprobe br_netfilter"}}
	h.awaitBlocker(t, missing)
	h.awaitOnlyFindings(t, finding{Code: codes.BrNetfilterMissing, Subject: "br_netfilter"})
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
