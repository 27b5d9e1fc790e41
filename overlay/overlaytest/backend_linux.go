package overlaytest

import (
	"slices"
	"testing"

	"github.com/cnikit/cnikit/overlay"
)

// A backendRule is one rule of the contract. check gets a network of its own, without nodes.
type backendRule struct {
	name  string
	only  family // 0: both
	check func(*network)
}

func backendRules() []backendRule {
	return []backendRule{
		{name: "packets/pass between IPv4 nodes", only: ipv4, check: checkPackets},
		{name: "packets/pass between IPv6 nodes", only: ipv6, check: checkPackets},
		{name: "packets/pass in each family of the nodes", check: checkPackets},
		{name: "mtu/fits the overhead", check: checkMTU},
		{name: "mtu/fits the overhead over IPv6", only: ipv6, check: checkMTU},

		{name: "peer/is reached after it joins", check: checkJoin},
		{name: "peer/is removed after it leaves", check: checkLeave},
		{name: "peer/is reached at a new address", check: checkNewAddress},
		{name: "peer/takes over a Pod CIDR", check: checkMovedPodCIDR},
		{name: "peer/is reached with a new UID", check: checkNewUID},
		{name: "peer/is reached with new data", check: checkNewData},
		{name: "peer/that has not advertised does not hold up others", check: checkSilentPeer},
		{name: "changes/equal whole topologies", check: checkChanges},
		{name: "self/nil keeps the state", check: checkNilSelf},

		{name: "drift/deleted state is restored", check: checkDeletedState},
		{name: "drift/changed state is corrected", check: checkChangedState},
		{name: "watch/returns nil when its context ends", check: checkWatch},
		{name: "restart/does not write", check: checkRestart},
		{name: "restart/removes a peer that left meanwhile", check: checkRestartAfterLeave},
		{name: "plan/does not write", check: checkPlan},
		{name: "errors/of a write reach the engine", check: checkFailedWrite},
		{name: "errors/not for deleting what is absent", check: checkAbsentDelete},
		{name: "errors/of Cleanup are returned", check: checkFailedCleanup},
		{name: "foreign state/stays", check: checkForeignState},
		{name: "cleanup/leaves nothing", check: checkCleanup},
		{name: "cleanup/works in a new process", check: checkCleanupInNewProcess},
		{name: "cleanup/of nothing is nil", check: checkCleanupOfNothing},

		{name: "description/names targets of the backend", check: checkTargets},
		{name: "description/names the device", check: withDescription(checkDevice)},
		{name: "description/matches the packets", check: withDescription(checkWire)},
		{name: "description/tunnel addresses answer", check: withDescription(checkTunnelAddresses)},
		{name: "description/does not complain of a sound network", check: withDescription(checkComplaints)},
	}
}

func runBackendRules(t *testing.T, o BackendOptions, fresh func(*testing.T, Host) overlay.Backend) {
	t.Helper()
	for _, r := range backendRules() {
		t.Run(r.name, func(t *testing.T) {
			r.run(caseEnv{t, patience}, o, func(h Host) overlay.Backend { return fresh(t, h) })
		})
	}
}

// run checks the rule on a new network, and then verifies each agent that still runs.
func (r backendRule) run(e caseEnv, o BackendOptions, fresh func(Host) overlay.Backend) {
	families := slices.DeleteFunc([]family{ipv4, ipv6}, func(f family) bool {
		return (r.only != 0 && f != r.only) || (o.OnlyIPv4 && f != ipv4)
	})
	if len(families) == 0 {
		e.Skip("BackendOptions.OnlyIPv4 is set")
	}

	w := newNetwork(e, families, fresh)
	r.check(w)

	for _, n := range w.listed {
		if n.agent != nil && !n.agent.running.ended() {
			n.agent.verify()
		}
	}
}
