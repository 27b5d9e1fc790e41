package plugin

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// Ranges of one subnet get only their own exclusions, so the cost is not the product of both numbers.
func TestManyExclusionsOfManyRanges(t *testing.T) {
	var c Config
	var set []Range
	for i := range 500 {
		start := fmt.Sprintf("fd00::%x:", i+1)
		set = append(set, Range{Subnet: "fd00::/64", RangeStart: start + "1", RangeEnd: start + "9"})
		c.IPAM.Exclude = append(c.IPAM.Exclude, start+"9")
	}
	c.IPAM.Ranges = append(c.IPAM.Ranges, set)
	sets, err := c.RangeSets()
	require.NoError(t, err)
	require.NoError(t, c.checkExclude(sets))
	for _, r := range sets[0] {
		require.Equal(t, []netip.Prefix{netip.PrefixFrom(r.End, 128)}, r.Exclude)
	}
}

// The search finds an overlap exactly if a comparison with each prefix does.
func TestCoverAgainstEachPrefix(t *testing.T) {
	rnd := rand.New(rand.NewPCG(1, 2))
	pick := func() netip.Prefix {
		addr := netip.MustParseAddr(fmt.Sprintf([]string{"10.0.0.%d", "fd00::%x"}[rnd.IntN(2)], rnd.IntN(64)))
		return netip.PrefixFrom(addr, addr.BitLen()-rnd.IntN(6)).Masked()
	}
	for range 2000 {
		x, prefixes := pick(), []netip.Prefix{pick(), pick(), pick(), pick(), pick()}
		rest := newCover(prefixes).from(x.Addr())
		require.Equal(t, slices.ContainsFunc(prefixes, x.Overlaps), len(rest) > 0 && rest[0].Overlaps(x),
			"%s in %s", x, prefixes)
	}
}
