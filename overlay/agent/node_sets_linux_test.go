package agent_test

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// The bridge's two tables look up the targets of neighbor advertisements in sets. Release ab251a6772 declares these
// with integers, on which an old nft(8) aborts, and so does any nft(8) that loads a saved ruleset. The pods must not
// notice when this release replaces the sets, whichever agent and plugins use them next.
func TestSetsWithIntegersAreReplacedUnnoticed(t *testing.T) {
	long(t)
	r, old, this := newGateRig(t), lastRelease(t), thisRelease(t)
	r.startRelease(old)
	web, db := r.add("shop/web"), r.add("shop/db")

	// Each call adds a pod, and then checks and deletes the one that the previous call has added.
	previous, count := r.add("free/first"), 0
	replacePod := func() {
		t.Helper()
		count++
		p := r.newPod(t, fmt.Sprint("pod-", count)).named(fmt.Sprint("free/pod-", count))
		p.mapPort(8080+count, 80)
		require.NoError(t, p.add(t))

		r.requireAdvertised(web, db, previous, p)
		require.NoError(t, previous.check(t))
		require.NoError(t, previous.del(t))
		previous = p
	}

	requireNoLoss(t, web, db, func() {
		for _, next := range []release{{old.agent, this.plugins}, {this.agent, old.plugins}, old, this} {
			r.stop(t)
			replacePod()
			r.startRelease(next)
			replacePod()
			if next.agent == this.agent {
				r.awaitNoIntegerSets()
			}
		}
	})

	// A reload brings the integers back. Both releases must take such tables over.
	for _, next := range []release{old, this} {
		r.stop(t)
		r.loadRules(t, "flush ruleset\n%s", r.do(t, "nft list ruleset"))
		requireNoLoss(t, web, db, func() {
			replacePod()
			r.startRelease(next)
			replacePod()
		})
	}
	r.awaitNoIntegerSets()
	require.False(t, previous.answersFor(t, netip.MustParseAddr("fd00:1::200"), web))
}

// startRelease starts an agent with policies, and waits until it has installed its plugins and written its tables.
func (r *gateRig) startRelease(next release) {
	agent := r.prepare(r.t, slices.Concat([]string{"run"}, r.flags, []string{
		"-source=kube", "-kubeconfig", r.api.endpoint.Kubeconfig(), "-network-policy", "-plugin=bridge",
		"-log-level=debug", "-bin-dir", r.path("bin"), "-executables", next.plugins,
	})...)
	agent.Path = next.agent

	logged := len(r.log())
	r.launch(r.t, agent)
	for _, target := range []string{"conflist", `"policy rules"`, `"bridge ports"`} {
		r.awaitLogAfter(r.t, logged, "target="+target+" converged=true")
	}
	r.awaitConflistWith(r.t, `"gate"`)
	r.awaitStatus(r.t, policiesHold)
}

// requireAdvertised requires that both tables restrict the pods, and let them advertise their IPv6 addresses.
func (r *gateRig) requireAdvertised(pods ...*pod) {
	r.t.Helper()
	for table, set := range map[string]string{"neighbors": "advertisements_own", "sources": "targets6"} {
		list := "nft list set bridge cnikit_" + table + "_cnikit "
		ports, targets := r.do(r.t, list+"ports"), r.do(r.t, list+set)
		for _, p := range pods {
			require.Contains(r.t, ports, p.port())
			require.Contains(r.t, targets, fmt.Sprintf("%q . %#x", p.port(), p.ips[1].AsSlice()))
		}
	}

	r.do(r.t, "ip neigh flush dev cni0")
	for _, p := range pods {
		(&pod{ns: r.ns}).reach(r.t, p.ips[1])
	}
}

// awaitNoIntegerSets waits until no table of the node has such a set.
func (r *gateRig) awaitNoIntegerSets() {
	r.t.Helper()
	var all *nft.Conn
	require.NoError(r.t, r.ns.Do(func() (err error) { all, err = nft.Open(nil, unix.NFPROTO_UNSPEC, ""); return err }))
	defer all.Close()

	require.EventuallyWithT(r.t, func(t *assert.CollectT) {
		names, err := all.IntegerSets()
		require.NoError(t, err)
		require.Empty(t, names)
	}, patience, step)
}
