package filter_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay/filter"
)

// listedRule is a rule in the JSON of nft(8).
type listedRule struct {
	Chain, Comment string
	Handle         int
	Expr           []struct{ Counter *struct{ Packets int } }
}

func (n *node) listRules() (rules []listedRule) {
	var listed struct{ Nftables []struct{ Rule *listedRule } }
	require.NoError(n.t, json.Unmarshal([]byte(n.ns.Run("nft --json list table "+ownTable)), &listed))
	for _, object := range listed.Nftables {
		if object.Rule != nil {
			rules = append(rules, *object.Rule)
		}
	}
	return rules
}

// visits stops the agent, and puts a counter for the packets of a size before each rule. The function returns the
// number of rules that these packets have reached, by chain.
func (n *node) visits(sizes string) func() map[string]int {
	n.stop()
	var probes strings.Builder
	for _, r := range n.listRules() {
		fmt.Fprintf(&probes, "insert rule %s %s position %d meta length %s counter comment probe\n",
			ownTable, r.Chain, r.Handle, sizes)
	}
	n.ns.Exec(probes.String(), "nft", "-f", "-")
	return func() map[string]int {
		counts := map[string]int{}
		for _, r := range n.listRules() {
			isNAT := strings.HasSuffix(r.Chain, "postrouting") // only the first packet of a flow passes these chains
			if r.Comment == "probe" && !isNAT {
				if packets := r.Expr[1].Counter.Packets; packets > 0 {
					counts[r.Chain] += packets
				}
			}
		}
		return counts
	}
}

// The counts are for one datagram, inside and outside of the tunnel.
func TestAPacketBetweenPodsPassesFewRules(t *testing.T) {
	cnitest.Need(t, "nft_fib")
	t.Parallel()
	for name, test := range map[string]struct {
		config           filter.Config
		underlay         string
		sender, receiver map[string]int
	}{
		"IPv4": {
			underlay: "IPv4",
			sender:   map[string]int{"prerouting": 1, "forward": 1, "output": 3},
			receiver: map[string]int{"prerouting": 3 + 1, "input": 2, "last_input": 1, "forward": 1},
		},
		"IPv6": {
			underlay: "IPv6",
			sender:   map[string]int{"prerouting": 1, "forward": 1, "output": 4},
			receiver: map[string]int{"prerouting": 3 + 1, "input": 2, "last_input": 1, "forward": 1},
		},
		"tracked": {
			config: filter.Config{Tracking: filter.TrackAlways}, underlay: "IPv4",
			sender:   map[string]int{"prerouting": 1, "forward": 1, "output": 2},
			receiver: map[string]int{"prerouting": 2 + 1, "input": 2, "last_input": 1, "forward": 1},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newLooseSite(t, test.config, underlays()[test.underlay])
			s.podsConnect("before the counters") // neighbor discovery could lose a single datagram
			sender, receiver := s.a.visits("1000-1200"), s.b.visits("1000-1200")
			there := listen(t, s.b.pod, s.b.addr(0), 7000)
			send(t, s.a.pod, s.b.addr(0), 7000, make([]byte, 1000))
			_, err := there.Read(make([]byte, 1000))
			require.NoError(t, err)
			require.Equal(t, test.sender, sender())
			require.Equal(t, test.receiver, receiver())
		})
	}
}

// The rules name the link that has the address of the node. A pod's link must not inherit its rights with that name.
func TestTheUsualUplinkFollowsTheAddress(t *testing.T) {
	t.Parallel()
	s := newLooseSite(t, filter.Config{}, underlays()["IPv4"])
	n, addr := s.a, netip.PrefixFrom(s.a.peer.Underlay, 32)
	require.Contains(t, n.ruleset(), `iifname "eth0"`)
	n.plug("other", fmt.Sprintf("address add %v dev other", addr))
	n.ns.IP("address del 192.0.2.1/24 dev eth0")
	n.eventually("rules for the other link", func() bool {
		rules := n.ruleset()
		return strings.Contains(rules, `iifname "other"`) && !strings.Contains(rules, `iifname "eth0"`)
	})
	n.ns.IP("link set other alias any:cnikit:c:eth0")
	n.eventually("rules without a pod's link", func() bool { return !strings.Contains(n.ruleset(), `"other"`) })
}

func TestHooksWithoutRulesAreRemoved(t *testing.T) {
	t.Parallel()
	s := newSite(t, filter.Config{})
	restart := func(start func()) string {
		s.a.stop()
		start()
		s.setNodes(s.a, s.b)
		return s.a.ruleset()
	}
	authenticated := describe(60, vpnPort, 0)
	authenticated.description.Authenticated = true
	require.NotContains(t, restart(func() { s.a.run(authenticated, filter.Config{}) }), "hook output")
	s.a.ns.Exec("add chain "+ownTable+" output { type filter hook output priority raw; }", "nft", "-f", "-")
	s.a.eventually("repair", func() bool { return !strings.Contains(s.a.ruleset(), "hook output") })
	require.Contains(t, restart(func() { s.a.start(filter.Config{}) }), "hook output")
	s.podsConnect("with all hooks again")
	require.NotContains(t, restart(func() { s.a.run(describe(0, 0, 0), filter.Config{}) }), "type filter")
}
