package agent_test

import (
	"net"
	"net/netip"
	"slices"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
)

// The tests with pods pass with -plugin=ptp, too: their hosts take the flag from the name of this test.
func TestWithPTP(t *testing.T) {
	long(t)
	for name, test := range map[string]func(*testing.T){
		"damage":              TestDamageIsRepairedOrReported,
		"new Pod CIDRs":       TestNodeIsRecreatedWithOtherPodCIDRs,
		"rejoin":              TestTheFirstPodAfterARejoinGetsTheNewPodCIDR,
		"empty node":          TestAnEmptyNodeAsksTheAPIServerBeforeItsStoredTopology,
		"MTU":                 TestRunningPodsFollowTheMTU,
		"kills":               TestKillsDuringChurnLoseNoPacket,
		"boot":                TestANodeBootsWhileTheAPIServerHangs,
		"direct paths":        TestPoliciesChooseAddressAndPath,
		"masquerading":        TestPodsReachTheWorld,
		"firewall":            TestTheAgentBesideAFirewall,
		"former bridge":       TestPodsStartBesideAFormerBridge,
		"host ports":          TestHostPort,
		"full range":          TestAFullRangeIsReported,
		"failed update":       TestAFailedUpdateLeavesTheNodeReady,
		"services":            TestServesAddressesAndNotices,
		"policies":            TestPoliciesHoldFromTheFirstPacketAndThroughRestarts,
		"closed policies":     TestPoliciesFailClosedWithoutTheAPIServer,
		"extensions":          TestHostsExtensions,
		"GC and CHECK":        TestTheAgentCollectsAndChecks,
		"uninstall":           TestUninstallRemovesEverything,
		"the next network":    TestUninstallBesideTheNextNetwork,
		"uninstall with pods": TestUninstallRemovesNothingWhilePodsAreAttached,
		"ports of a dead pod": TestUninstallRemovesThePortsOfADeadPod,
	} {
		t.Run(name, test)
	}
}

func TestANodeKeepsItsPlugin(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2)
	c.publish(t)
	old, fresh := c.hosts[0], c.hosts[1]
	old.start(t)
	old.awaitStatus(t, isSettled)
	earlier := old.runPod(t, "earlier")

	old.restart(t, "-plugin=ptp")
	c.start(t, "-plugin=ptp")

	require.Contains(t, readText(t, old.conflist()), "cnikit-bridge")
	require.Contains(t, readText(t, fresh.conflist()), "cnikit-ptp")
	c.pods[0].reach(t, earlier.ips[0])
	old.awaitSocket(t)
	require.Contains(t, old.runCommand(t, exitOK, "plan"), "nothing to do")
}

func TestRunningPodsDecideThePlugin(t *testing.T) {
	t.Parallel()
	for running, flags := range map[string][]string{"ptp": {"-plugin=auto"}, "bridge": {"-plugin=ptp"}} {
		c := newCluster(t, 1).start(t, "-plugin="+running)
		h := c.hosts[0]

		h.stop(t)
		h.do(t, "rm "+h.conflist()+" "+h.statusFile())
		h.start(t, flags...)
		require.Regexp(t, "plugin "+running, h.awaitStatus(t, isSettled).Notes)
		h.runPod(t, "new").reach(t, c.pods[0].ips[0])
	}
}

func TestInstallKeepsThePluginOfTheNode(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	install := func(flags ...string) string {
		common := []string{"install", "-pod-cidrs=10.244.1.0/24", "-conf-dir", h.path("net.d")}
		require.NoError(t, h.prepare(t, slices.Concat(common, h.pluginFlags(t), flags)...).Run(), h.log())
		return readText(t, h.conflist())
	}

	require.Contains(t, install("-plugin=bridge"), combinedBridge)
	require.Contains(t, install("-plugin=ptp"), combinedBridge)
	require.Contains(t, h.log(), "-keep-plugin=false")
	require.Contains(t, install("-plugin=ptp", "-keep-plugin=false"), combinedPTP)
}

func TestPodsOfTheFormerPluginAreReported(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	flags := h.pluginFlags(t, "-keep-plugin=false")
	h.start(t, append(flags, "-plugin=ptp")...)
	h.awaitStatus(t, isSettled)
	old := h.runPod(t, "old")
	h.stop(t)

	h.start(t, append(flags, "-plugin=bridge")...)
	h.awaitOnlyFindings(t, finding{Code: codes.MixedPlugins, Text: []string{"cnikit-ptp"}})
	awaitFileText(t, h.conflist(), combinedBridge, 1)
	bridged := h.runPod(t, "new")
	require.NoError(t, old.ns.Remove())
	h.stop(t)

	h.start(t, append(flags, "-plugin=ptp")...)
	h.awaitOnlyFindings(t, finding{Code: codes.FormerBridge, Subject: "cni0", Text: []string{"former plugin"}})

	// Once it is empty, our own bridge does no harm.
	h.awaitConflistWith(t, combinedPTP)
	require.NoError(t, bridged.del(t))
	requireFinding(t, h.awaitOnlyFindings(t).NoteFindings, finding{Code: codes.FormerBridge, Subject: "cni0"})
	h.addPod(t, "one").reach(t, h.addPod(t, "other").ips[0])
	h.check(t, exitOK)
}

func TestPacketsForADeletedPodEndOnItsNode(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2)
	c.publish(t)
	c.start(t, "-plugin=ptp")
	deleted := c.pods[1]
	require.NoError(t, deleted.del(t))

	// The node has no default route, so without ours the error would be ENETUNREACH.
	err := c.pods[0].ns.Do(func() error {
		_, err := net.DialTimeout("tcp", netip.AddrPortFrom(deleted.ips[0], 80).String(), rig.Patience)
		return err
	})
	require.ErrorIs(t, err, syscall.EHOSTUNREACH)
	c.hosts[1].awaitOnlyFindings(t)
}
