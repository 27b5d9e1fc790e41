package agent_test

import (
	"fmt"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The tests of package cni/repair cover each kind of frame. These cover what only a whole agent shows.

func (p *pod) port() string { return netif.HostName(p.name, "eth0") }

// answersFor reports whether a pod can answer for an address on the bridge. Nobody else may have the address.
func (p *pod) answersFor(t *testing.T, addr netip.Addr, client *pod) bool {
	own := fmt.Sprintf("%v/%d dev eth0", addr, addr.BitLen())
	p.inside().do(t, "ip addr add "+own+" nodad")
	defer p.inside().do(t, "ip addr del "+own)

	client.inside().do(t, "ip neigh flush all")
	_, err := client.ns.Ping(t.Context(), cnitest.Ping{To: addr, Timeout: time.Second})
	return err == nil
}

func (h *host) awaitProtected(t *testing.T, pods ...*pod) {
	for _, p := range pods {
		h.awaitOutput(t, "ip -d link show "+p.port(), " flood off", 1)
	}
}

func TestPodsAreProtectedThroughAnUpgradeAndARollback(t *testing.T) {
	long(t)
	testenv.BridgeNetfilter(t)
	old := lastRelease(t)
	h := newHost(t, nodeA())
	h.flags = append(h.flags, "-plugin=bridge")
	change := func(r release) {
		h.takeOver(t, r, "conflist")
		h.awaitStatus(t, isSettled)
	}

	change(old)
	client, server, thief := h.addPod(t, "client"), h.addPod(t, "server"), h.addPod(t, "thief")
	unused := []netip.Addr{netip.MustParseAddr("10.244.1.200"), netip.MustParseAddr("fd00:1::200")}
	requireAnswers := func(p *pod, want bool) {
		for _, addr := range unused {
			require.Equal(t, want, p.answersFor(t, addr, client), "%s for %v", p.name, addr)
		}
	}

	// Without the table, the thief would succeed.
	h.stop(t)
	h.agent = nil
	h.do(t, "nft delete table bridge cnikit_neighbors_cnikit")
	requireAnswers(thief, true)

	change(old)
	h.awaitOutput(t, "nft list tables", "cnikit_neighbors_cnikit", 1)
	requireAnswers(thief, false)

	var gone *pod
	requireNoLoss(t, server, thief, func() {
		change(thisRelease(t))
		h.awaitProtected(t, client, server, thief)
		requireAnswers(thief, false)
		h.awaitFinding(t, finding{Code: codes.ClaimRefused, Subject: thief.port()})

		gone = h.addPod(t, "gone")
		change(old)
		requireAnswers(thief, false)
		requireAnswers(gone, false)
		require.NoError(t, gone.check(t))
		require.NoError(t, gone.del(t))
	})

	// One new pod gets the IPv4 address of the deleted one, and another its link's name.
	heir := h.newPod(t, "heir")
	heir.args = cni.Args{{Key: "IP", Value: gone.ips[0].String()}}
	require.NoError(t, heir.add(t))
	require.Equal(t, gone.ips[0], heir.ips[0])
	namesake := h.addPod(t, gone.name)
	requireReachable := func() {
		client.inside().do(t, "ip neigh flush all")
		for _, ip := range append(heir.ips, namesake.ips...) {
			client.reach(t, ip)
		}
	}
	requireReachable()
	requireAnswers(namesake, false)

	change(thisRelease(t))
	h.awaitProtected(t, heir, namesake)
	requireReachable()
	requireAnswers(namesake, false)

	for _, p := range []*pod{client, server, thief, heir, namesake} {
		require.NoError(t, p.del(t))
	}
	h.stop(t)
	h.uninstall(t, exitOK)
	require.Empty(t, h.do(t, "nft list tables"))
}

func TestRoutersAndAuditedPodsCannotAnswerForOthers(t *testing.T) {
	long(t)
	r := newGateRig(t)
	r.runWithPolicies("-plugin=bridge", "-network-policy-audit", "-network-policy-routers=vpn")
	gateway, client, site := r.addGateway()
	client.reach(t, site)

	require.False(t, gateway.answersFor(t, netip.MustParseAddr("10.244.1.200"), client))
}
