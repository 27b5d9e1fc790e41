package netif

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

func prefixes(list ...string) []netip.Prefix {
	var parsed []netip.Prefix
	for _, s := range list {
		parsed = append(parsed, netip.MustParsePrefix(s))
	}
	return parsed
}

func TestPlanGateways(t *testing.T) {
	for _, test := range []struct {
		rule           string
		has, wanted    []string
		force          bool
		added, removed []string
		conflict       string // the conflicting address
	}{
		{rule: "nothing there", wanted: []string{"10.1.0.1/24", "fd00::1/64"}, added: []string{"10.1.0.1/24", "fd00::1/64"}},
		{rule: "all there", has: []string{"10.1.0.1/24"}, wanted: []string{"10.1.0.1/24"}},
		{rule: "named twice", wanted: []string{"10.1.0.1/24", "10.1.0.1/24"}, added: []string{"10.1.0.1/24"}},
		{
			rule: "two ranges of one family", has: []string{"10.1.0.1/24"}, wanted: []string{"10.1.0.1/24", "10.2.0.1/24"},
			added: []string{"10.2.0.1/24"},
		},
		{
			rule: "other IPv4 subnet conflicts", has: []string{"10.9.0.1/24"},
			wanted: []string{"10.1.0.1/24"}, conflict: "10.9.0.1/24",
		},
		{
			rule: "other length conflicts", has: []string{"10.1.0.1/16"},
			wanted: []string{"10.1.0.1/24"}, conflict: "10.1.0.1/16",
		},
		{
			rule: "other IPv6 subnet may stay", has: []string{"fd09::1/64"}, wanted: []string{"fd00::1/64"},
			added: []string{"fd00::1/64"},
		},
		{
			rule: "overlapping IPv6 subnet conflicts", has: []string{"fd00::2/48"},
			wanted: []string{"fd00::1/64"}, conflict: "fd00::2/48",
		},
		{
			rule: "families do not conflict", has: []string{"10.9.0.1/24"}, wanted: []string{"fd00::1/64"},
			added: []string{"fd00::1/64"},
		},
		{
			rule: "addresses in the subnets of present gateways stay", force: true,
			has:    []string{"10.1.0.200/24", "10.1.0.1/24", "10.1.0.201/32", "fd00::1/64", "fd00::200/64"},
			wanted: []string{"10.1.0.1/24", "fd00::1/64"},
		},
		{
			rule: "they also stay beside a new gateway", has: []string{"10.1.0.1/24", "10.1.0.200/24"},
			wanted: []string{"10.1.0.1/24", "10.2.0.1/24"}, added: []string{"10.2.0.1/24"},
		},
		{
			rule: "they conflict without their gateway", has: []string{"10.1.0.200/24"},
			wanted: []string{"10.1.0.1/24"}, conflict: "10.1.0.200/24",
		},
		{
			rule: "only a gateway that is added has conflicts", has: []string{"10.1.0.1/24", "10.9.0.1/24"},
			wanted: []string{"10.1.0.1/24", "fd00::1/64"}, added: []string{"fd00::1/64"},
		},
		{
			rule: "force leaves what was added to a present gateway", force: true,
			has:    []string{"10.1.0.1/24", "198.51.100.53/32", "10.9.0.1/24", "fd00::2/48", "fd00::1/64"},
			wanted: []string{"10.1.0.1/24", "fd00::1/64"},
		},
		{
			rule: "force leaves it when the other family gets its gateway", has: []string{"10.1.0.1/24", "10.9.0.1/24"},
			wanted: []string{"10.1.0.1/24", "fd00::1/64"}, force: true, added: []string{"fd00::1/64"},
		},
		{
			rule: "force removes a subnet that is older than a present gateway", force: true,
			has:    []string{"198.51.100.53/32", "10.9.0.1/24", "10.1.0.1/24", "10.8.0.1/24", "10.9.0.53/24"},
			wanted: []string{"10.1.0.1/24"}, removed: []string{"10.9.0.1/24", "10.9.0.53/24"},
		},
		{
			rule: "a single address stays when a second range gets its gateway", force: true,
			has:    []string{"10.1.0.1/24", "198.51.100.53/32"},
			wanted: []string{"10.2.0.1/24", "10.1.0.1/24"}, added: []string{"10.2.0.1/24"},
		},
		{
			rule: "a single address conflicts with the first gateway", has: []string{"198.51.100.53/32"},
			wanted: []string{"10.1.0.1/24"}, conflict: "198.51.100.53/32",
		},
		{
			rule: "without force an older subnet stays", has: []string{"10.9.0.1/24", "10.1.0.1/24"},
			wanted: []string{"10.1.0.1/24"},
		},
		{rule: "force removes conflicting addresses", has: []string{"10.9.0.1/24", "10.1.0.7/24", "fd09::1/64"},
			wanted: []string{"10.1.0.1/24", "fd00::1/64"}, force: true,
			added: []string{"10.1.0.1/24", "fd00::1/64"}, removed: []string{"10.9.0.1/24", "10.1.0.7/24"}},
		{rule: "force removes an address once", has: []string{"10.9.0.1/24"},
			wanted: []string{"10.1.0.1/24", "10.2.0.1/24"}, force: true,
			added: []string{"10.1.0.1/24", "10.2.0.1/24"}, removed: []string{"10.9.0.1/24"}},
	} {
		t.Run(test.rule, func(t *testing.T) {
			change, err := planGateways("cni0", prefixes(test.has...), prefixes(test.wanted...), test.force)
			if test.conflict != "" {
				var conflict *AddressConflict
				require.ErrorAs(t, err, &conflict)
				require.Equal(t, test.conflict, conflict.Has.String())
				require.Contains(t, err.Error(), "cni0")
				return
			}
			require.NoError(t, err)
			require.Equal(t, AddressChange{Added: prefixes(test.added...), Removed: prefixes(test.removed...)}, change)
		})
	}
}
