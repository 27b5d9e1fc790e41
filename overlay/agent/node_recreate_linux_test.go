package agent_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
)

// heirOfNodeA returns a node with the former Pod CIDRs of node a.
func heirOfNodeA() overlay.Node {
	n := newNode("d", "192.0.2.4", "10.244.1.0/24", "fd00:1::/64")
	n.Created = n.Created.Add(2 * time.Hour)
	return n
}

// requireNoTrace requires that the host's state has no addresses in the Pod CIDRs.
func (h *host) requireNoTrace(t *testing.T, cidrs ...string) {
	t.Helper()
	for _, line := range h.state(t) {
		for _, cidr := range cidrs {
			prefix := netip.MustParsePrefix(cidr)
			for word := range strings.FieldsSeq(line) {
				addr, _, _ := strings.Cut(word, "/")
				if a, err := netip.ParseAddr(addr); err == nil {
					assert.False(t, prefix.Contains(a), "%s is in %s: %s", word, cidr, line)
				}
			}
		}
	}
}

// A Node that is created again has other Pod CIDRs. New pods work, old pods can be deleted, and
// packets to the old Pod CIDRs reach their new node.
func TestNodeIsRecreatedWithOtherPodCIDRs(t *testing.T) {
	long(t)
	for name, whileDown := range map[string]bool{"while the agent runs": false, "while it does not": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t)
			api := newAPIServer(t, h, nodeA(), nodeB())
			flags := h.pluginFlags(t)
			h.startOn(t, api, flags...)
			h.awaitStatus(t, isReady)
			old, kept := h.addPod(t, "old"), h.addPod(t, "kept")
			kept.reach(t, old.ips[0])

			if whileDown {
				h.kill(t)
			}
			api.Delete("nodes", "a")
			if !whileDown {
				h.awaitStatus(t, notReady)
				kept.reach(t, netip.MustParseAddr("10.244.1.1")) // the Node may come back unchanged
			}
			api.put(recreatedNodeA())
			if whileDown {
				h.startOn(t, api, flags...)
			}
			h.awaitStatus(t, func(r report) bool { return r.Ready && strings.Contains(fmt.Sprint(r.PodCIDRs), "10.244.7.0/24") })
			require.NoError(t, h.runtimeStatus(t))
			h.requireNoTrace(t, "10.244.1.0/24", "fd00:1::/64")

			young, second := h.addPod(t, "young"), h.addPod(t, "second")
			assert.True(t, netip.MustParsePrefix("10.244.7.0/24").Contains(young.ips[0]), "%v", young.ips)
			for _, ip := range second.ips {
				young.reach(t, ip)
			}
			young.reach(t, netip.MustParseAddr("10.244.7.1"))
			young.reach(t, netip.MustParseAddr("fd00:7::1"))
			require.NoError(t, young.check(t))

			stranded := h.awaitOnlyFindings(t, finding{Code: codes.StrandedPods}).Warnings[0]
			assert.Contains(t, stranded, "old ("+old.ips[0].String())
			assert.Contains(t, stranded, "kept ("+kept.ips[0].String())
			assert.NotContains(t, stranded, "young")

			for range 2 {
				require.NoError(t, old.del(t))
				require.NoError(t, kept.del(t))
			}
			h.awaitNoFindings(t)
			assert.ElementsMatch(t,
				[]string{young.ips[0].String(), young.ips[1].String(), second.ips[0].String(), second.ips[1].String()}, h.leases(t))
			require.NoError(t, young.check(t), "the remaining pod still works")

			api.put(heirOfNodeA())
			h.awaitRoutes(t, routes{present: []string{"10.244.1.0/24", "fd00:1::/64", "10.244.2.0/24"}})
			require.NoError(t, young.del(t))
			require.NoError(t, second.del(t))
			assert.Empty(t, h.leases(t))
		})
	}
}

// Conflist and stored topology outlast a reboot, and the API server answers later than the agent starts.
func TestNoPodStartsFromAFormerPodCIDR(t *testing.T) {
	long(t)
	h := newHost(t)
	api := newAPIServer(t, h, nodeA())
	h.flags = append(h.flags, "-bin-dir", h.path("bin"), "-executables", imageDir(t))
	h.startOn(t, api)
	h.awaitStatus(t, isSettled)

	h.stop(t)
	h.do(t, "rm "+h.statusFile())
	h.do(t, "ip link del cnikit.5000")
	api.put(recreatedNodeA())

	early := h.newPod(t, "early")
	err := early.add(t)
	require.ErrorContains(t, err, "uninstall=true")
	require.Equal(t, cni.CodeTryAgain, cni.AsError(err).Code)

	h.do(t, "iptables -A INPUT -p tcp -j REJECT")
	h.startOn(t, api)
	h.awaitStatus(t, func(r report) bool { return len(r.Source) > 0 })

	h.do(t, "iptables -F INPUT")
	require.False(t, h.awaitStatus(t, isReady).Stale)
	require.NoError(t, early.add(t))
	require.Equal(t, "10.244.7.2", early.ips[0].String())
}

// The agent does not remove addresses from a bridge that the plugin did not make, or addresses that
// the plugin could not have set.
func TestForeignAddressesOfTheBridgeStay(t *testing.T) {
	long(t)
	for name, c := range map[string]struct {
		alias      string
		gone, stay []string
	}{
		"the plugin's bridge": {"cnikit:bridge", []string{"10.244.1.1/24", "fd00:1::1/64"}, []string{
			"10.244.7.1/24", "fd00:7::1/64", "fd00:77::53/128",
		}},
		"another bridge": {"docker", nil, []string{"10.244.1.1/24", "fd00:1::1/64", "fd00:77::53/128"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, nodeA())
			h.startReady(t)

			h.do(t, "ip link add cni0 type bridge")
			h.do(t, "ip link set cni0 alias "+c.alias)
			for _, address := range []string{"10.244.1.1/24", "fd00:1::1/64", "fd00:77::53/128"} {
				h.do(t, "ip addr replace "+address+" dev cni0") // the agent may already have removed it
			}

			h.publish(t, recreatedNodeA())
			h.awaitStatus(t, func(r report) bool { return r.Ready && strings.Contains(fmt.Sprint(r.PodCIDRs), "10.244.7.0/24") })
			state := h.state(t).String()
			for _, address := range c.stay {
				assert.Contains(t, state, " "+address)
			}
			for _, address := range c.gone {
				assert.NotContains(t, state, " "+address)
			}
		})
	}
}
