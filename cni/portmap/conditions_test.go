package portmap

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/nat"
)

// The model: an address passes if it meets each condition.
func TestConditionsInAnyOrder(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	host := func(n int) netip.Addr { return netip.AddrFrom4([4]byte{10, 0, 0, byte(n)}) }
	for range 500 {
		var c Config
		refused := map[netip.Addr]bool{}
		for range 1 + random.IntN(4) {
			negated := random.IntN(2) == 0
			c.ConditionsV4 = append(c.ConditionsV4, map[bool]string{false: "-s", true: "! -s"}[negated])

			prefixes := make([]netip.Prefix, 1+random.IntN(5))
			for i := range prefixes {
				prefixes[i] = netip.PrefixFrom(host(random.IntN(32)), 28+random.IntN(5))
				c.ConditionsV4 = append(c.ConditionsV4, prefixes[i].String())
			}
			for n := range 33 {
				if slices.ContainsFunc(prefixes, func(p netip.Prefix) bool { return p.Contains(host(n)) }) == negated {
					refused[host(n)] = true
				}
			}
		}

		from, _, err := families()[0].parseConditions(c)
		require.NoError(t, err)
		for i := 1; i < len(from); i++ {
			require.True(t, from[i-1].Last.Less(from[i].First), "%v: %v", c.ConditionsV4, from)
		}
		for n := range 33 {
			passes := slices.ContainsFunc(from, func(r nat.Range) bool { return r.Contains(host(n)) })
			require.Equal(t, !refused[host(n)], passes, "%v: %v", c.ConditionsV4, host(n))
		}
	}
}

// Running pods have these ranges in their elements.
func TestConditionsKeepNeighborsApart(t *testing.T) {
	from, _, err := families()[0].parseConditions(Config{ConditionsV4: []string{"-s", "10.0.0.4/30,10.0.0.0/28"}})
	require.NoError(t, err)

	var bounds []string
	for _, r := range from {
		bounds = append(bounds, fmt.Sprint(r.First, "-", r.Last))
	}
	require.Equal(t, []string{"10.0.0.0-10.0.0.3", "10.0.0.4-10.0.0.7", "10.0.0.8-10.0.0.15"}, bounds)
}
