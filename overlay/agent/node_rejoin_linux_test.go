package agent_test

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/internal/test/rig"
)

// newResetHost returns a host as "kubeadm reset" leaves it: without pods and agent, but with all files and devices.
func newResetHost(t *testing.T, flags ...string) (*host, *apiServer) {
	h := newHost(t)
	api := newAPIServer(t, h, nodeA())
	h.flags = slices.Concat(h.flags, h.pluginFlags(t), flags)
	h.startOn(t, api)
	h.awaitStatus(t, isSettled)
	awaitFile(t, h.path("leases", ".cnikit-topology-cnikit"))

	require.NoError(t, h.addPod(t, "former").del(t))
	h.kill(t)
	return h, api
}

func (p *pod) requireTryAgain(t *testing.T, when string) {
	t.Helper()
	err := p.add(t)
	require.Error(t, err, when)
	require.Equal(t, cni.CodeTryAgain, cni.AsError(err).Code, when)
}

func TestTheFirstPodAfterARejoinGetsTheNewPodCIDR(t *testing.T) {
	long(t)
	h, api := newResetHost(t)
	api.put(recreatedNodeA())

	early := h.newPod(t, "early")
	early.requireTryAgain(t, "without an agent")
	require.NoError(t, h.runtimeStatus(t), "the Node stays ready")

	// This ADD has read the former conflist, so the agent's return must not let it pass.
	err := h.callPlugins(t, func(r chain.Runner, former *chain.List) error {
		h.startOn(t, api)
		_, err := r.Add(t.Context(), former, early.attachment())
		return err
	})
	require.Error(t, err)

	h.awaitStatus(t, func(r report) bool { return r.Ready && r.PodCIDRs[0].String() == "10.244.7.0/24" })
	require.NoError(t, early.add(t))
	require.Equal(t, "10.244.7.2", early.ips[0].String())
}

// The runtime has read the former conflist just before the agent replaced it, or Multus has a copy.
func TestNoPodStartsFromTheConflistOfTheFormerNode(t *testing.T) {
	long(t)
	h, api := newResetHost(t, "-plugin=ptp") // a bridge with the new gateway would refuse the pod anyway
	api.put(recreatedNodeA())

	late := h.newPod(t, "late")
	err := h.callPlugins(t, func(r chain.Runner, former *chain.List) error {
		h.startOn(t, api)
		awaitFileText(t, h.statusFile(), "10.244.7.0/24", 2) // in "podCIDRs" and "subnets"
		h.awaitStatus(t, isSettled)

		_, err := r.Add(t.Context(), former, late.attachment())
		return err
	})
	require.ErrorContains(t, err, "10.244.7.0/24")
	require.Equal(t, cni.CodeTryAgain, cni.AsError(err).Code)

	require.NoError(t, late.add(t))
	require.Equal(t, "10.244.7.2", late.ips[0].String())
}

func TestAnEmptyNodeAsksTheAPIServerBeforeItsStoredTopology(t *testing.T) {
	long(t)
	h, api := newResetHost(t)
	h.do(t, "iptables -A INPUT -p tcp -j REJECT")
	started := time.Now()
	h.startOn(t, api)

	first := h.newPod(t, "first")
	rig.Retry(t, "the first pod starts", func() error {
		require.NoError(t, h.runtimeStatus(t), "the Node stays ready")
		return first.add(t)
	})
	require.Greater(t, time.Since(started), 10*time.Second, "rejoinPatience, as documented")
	require.NotContains(t, h.log(), "not ready")

	h.kill(t)
	h.addPod(t, "second").reach(t, first.ips[0])
}
