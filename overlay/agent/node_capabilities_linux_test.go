package agent_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
)

// Most tests run the agent without CAP_SYS_ADMIN; see confine. Here it also sees a pod's namespace, as with the chart.
func TestAPodThatTheAgentCannotEnterIsReportedAndKept(t *testing.T) {
	cnitest.NeedRoot(t)
	t.Parallel()
	c := newCluster(t, 1).start(t)
	h, pod := c.hosts[0], c.pods[0]
	h.stop(t)

	// The agent's own /run keeps only the status, so that the pod's mount stays off the machine.
	mounts := `mkdir "$0"; mount -t tmpfs none "$0"; mkdir -p "$0/netns" "$0/${1#/run/}"; touch "$0/netns/pod"
		mount --bind "$1" "$0/${1#/run/}"; mount --bind "$2" "$0/netns/pod"; mount --rbind "$0" /run; shift 2; exec "$@"`
	container := []string{"--mount", "sh", "-ec", mounts, h.path("run"), h.run, pod.ns.Path()}
	agent := h.confine(t, append([]string{"run"}, h.fileFlags()...))
	h.launch(t, h.node.Logged(t, cnitest.Tool(t, "unshare"), slices.Concat(container, agent)...))

	h.do(t, "ip link set eth0 mtu 1400")
	cannotEnter := finding{
		Code: codes.TargetFailing, Subject: "MTU of pods",
		Text: []string{"1350", "cannot enter", "CAP_SYS_ADMIN", pod.ips[0].String()},
	}
	h.awaitOnlyFindings(t, cannotEnter)
	h.awaitPage(t, "/readyz", "200")
	h.addPod(t, "new").reach(t, pod.ips[0])
	require.Len(t, h.leases(t), 4)

	require.NoError(t, pod.del(t))
	h.awaitNoFindings(t)
}

func TestTheMTUWarningNamesThePods(t *testing.T) {
	cnitest.NeedRoot(t)
	t.Parallel()
	h := newHost(t, nodeA())
	h.start(t, h.pluginFlags(t, "-serve=notices")...)
	h.awaitPlugins(t)
	h.addAsKubelet(t, "web")
	h.addAsKubelet(t, "db")

	h.do(t, "ip link set eth0 mtu 1400")
	h.awaitOnlyFindings(t, finding{Code: codes.TargetFailing, Subject: "MTU of pods", Text: []string{"shop/db, shop/web"}})
}
