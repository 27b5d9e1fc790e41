package ipam

import (
	"math/rand/v2"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// A tree gives the same answers as a map of addresses, and keeps its runs maximal.
func TestTreeAgainstMap(t *testing.T) {
	testenv.Long(t)
	for seed := range uint64(testenv.Scale(t, 20)) {
		rnd := rand.New(rand.NewPCG(seed, 2))
		addrs := edges()
		set := map[netip.Addr]bool{}
		var tr tree
		for range 600 {
			a := addrs[rnd.IntN(len(addrs))]
			if set[a] {
				tr.remove(a)
				delete(set, a)
			} else {
				tr.add(a)
				set[a] = true
			}
			first, last := addrs[rnd.IntN(len(addrs))], addrs[rnd.IntN(len(addrs))]
			require.Equal(t, countIn(set, first, last), tr.count(first, last), "seed %d: %s to %s", seed, first, last)
			require.Equal(t, gapIn(set, first), tr.gap(first), "seed %d: behind %s", seed, first)
			require.EqualValues(t, len(set), checkTree(t, tr.root))
			tr.remove(netip.MustParseAddr("10.7.0.1")) // never there
		}
	}
}

// edges returns runs of addresses, including the ends of the families.
func edges() (addrs []netip.Addr) {
	for _, first := range []string{
		"0.0.0.0", "10.1.0.0", "255.255.255.248", "::", "fd00::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:fff8",
	} {
		for a, n := addr(first), 0; n < 8; a, n = a.Next(), n+1 {
			addrs = append(addrs, a)
		}
	}
	return addrs
}

func countIn(set map[netip.Addr]bool, first, last netip.Addr) (n uint64) {
	for a := range set {
		if !a.Less(first) && !last.Less(a) {
			n++
		}
	}
	return n
}

func gapIn(set map[netip.Addr]bool, a netip.Addr) netip.Addr {
	for set[a] {
		a = a.Next()
	}
	return a
}

// checkTree checks the rules of the treap below r and returns its number of addresses.
func checkTree(t *testing.T, r *run) (size uint64) {
	t.Helper()
	if r == nil {
		return 0
	}
	size = checkTree(t, r.left) + checkTree(t, r.right) + count(r.first, r.last)
	require.Equal(t, size, r.size)
	require.False(t, r.last.Less(r.first))
	if r.left != nil {
		require.True(t, r.left.last.Less(r.first))
		require.LessOrEqual(t, r.left.priority, r.priority)
	}
	if r.right != nil {
		require.True(t, r.last.Less(r.right.first))
		require.LessOrEqual(t, r.right.priority, r.priority)
	}
	return size
}
