package firewall

import (
	"math/rand/v2"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// The addresses end at the last one of their family, where ranges have no successor.
func TestRegionsAreSets(t *testing.T) {
	const size = 6
	random := rand.New(rand.NewPCG(1, 2))
	address := func(i int) netip.Addr { return netip.AddrFrom4([4]byte{255, 255, 255, byte(255 - size + i)}) }
	span := func() (first, last int) {
		a, b := 1+random.IntN(size), 1+random.IntN(size)
		return min(a, b), max(a, b)
	}
	some := func() region {
		var parts []region
		for range random.IntN(4) {
			from, to := span()
			first, last := span()
			parts = append(parts, region{{ports{first, last}, []nft.Range{{First: address(from), Last: address(to)}}}})
		}
		return union(parts)
	}

	for range 500 {
		a, b := some(), some()
		plus, minus, within := a.plus(b), a.minus(b), a.within(b)

		for cell := range size * size {
			port, source := 1+cell/size, address(1+cell%size)
			has := func(r region) bool { return nft.Covers(r.at(port), source) }

			want := [3]bool{has(a) || has(b), has(a) && !has(b), has(a) && has(b)}
			require.Equal(t, want, [3]bool{has(plus), has(minus), has(within)}, "%v and %v", a, b)
		}
	}
}
