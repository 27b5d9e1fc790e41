package ipam_test

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/ipam"
)

var cidr = netip.MustParsePrefix

func newBlocks(t *testing.T, r ipam.Range, o ipam.BlockOptions) *ipam.Blocks {
	t.Helper()
	b, err := ipam.NewBlocks(r, o)
	require.NoError(t, err)
	return b
}

func TestEveryBlockOfARange(t *testing.T) {
	for want, c := range map[string]struct {
		ipam.Range
		bits int
	}{
		"[10.1.0.0/24]":                         {ipam.Range{Subnet: cidr("10.1.0.0/24")}, 24},
		"[255.255.255.0/25 255.255.255.128/25]": {ipam.Range{Subnet: cidr("255.255.255.0/24")}, 25},
		"[::/1 8000::/1]":                       {ipam.Range{Subnet: cidr("::/0")}, 1},
		"[fd00::/64 fd00:0:0:1::/64]":           {ipam.Range{Subnet: cidr("fd00::/63")}, 64},
		"[10.1.0.1/32 10.1.0.2/32]":             {ipam.Range{Subnet: cidr("10.1.0.0/30")}, 32},
		"[10.1.127.0/24 10.1.128.0/24]": {ipam.Range{
			Subnet: cidr("10.1.0.0/16"), Start: netip.MustParseAddr("10.1.127.9"), End: netip.MustParseAddr("10.1.128.0"),
		}, 24},
		"[10.1.3.0/24]": {ipam.Range{
			Subnet: cidr("10.1.0.0/22"), Exclude: []netip.Prefix{cidr("10.1.0.0/23"), cidr("10.1.2.7/32")},
		}, 24},
	} {
		for _, spread := range []bool{false, true} {
			b := newBlocks(t, c.Range, ipam.BlockOptions{Bits: c.bits, Spread: spread})
			var err error
			for n := 1; err == nil && n < 9; n++ {
				_, err = b.Allocate("a", n)
			}
			require.ErrorIs(t, err, ipam.ErrExhausted)
			got := b.Held("a")
			slices.SortFunc(got, func(a, b netip.Prefix) int { return a.Addr().Compare(b.Addr()) })
			assert.Equal(t, want, fmt.Sprint(got))
		}
	}
}

func TestBlocksSkipALargeObstacleAndRest(t *testing.T) {
	b := newBlocks(t, ipam.Range{Subnet: cidr("fd00::/8"), Exclude: []netip.Prefix{cidr("fd00::/9")}},
		ipam.BlockOptions{Bits: 122})
	require.NoError(t, b.Reserve(cidr("fd80::/10"), "large"))
	got, err := b.Allocate("a", 1)
	require.NoError(t, err)
	assert.Equal(t, "[fdc0::/122]", fmt.Sprint(got))
	b.Release(got[0], "a")
	got, err = b.Allocate("b", 1)
	require.NoError(t, err)
	assert.Equal(t, "[fdc0::40/122]", fmt.Sprint(got))
}

func TestBlocksRefuse(t *testing.T) {
	r := ipam.Range{Subnet: cidr("10.1.0.0/16")}
	for _, bits := range []int{0, 15, 33} {
		_, err := ipam.NewBlocks(r, ipam.BlockOptions{Bits: bits})
		require.ErrorContains(t, err, "is not a valid prefix length for 10.1.0.0/16; use 16 to 32")
	}
	_, err := ipam.NewBlocks(ipam.Range{}, ipam.BlockOptions{Bits: 24})
	require.ErrorAs(t, err, new(*ipam.RangeError))
	b := newBlocks(t, r, ipam.BlockOptions{Bits: 24})
	_, err = b.Allocate("", 1)
	require.ErrorIs(t, err, ipam.ErrInvalidOwner)
	require.ErrorIs(t, b.Reserve(cidr("10.1.0.0/24"), "a b"), ipam.ErrInvalidOwner)
	for _, p := range []netip.Prefix{{}, cidr("10.1.0.1/24"), cidr("::ffff:10.1.0.0/120")} {
		require.ErrorIs(t, b.Reserve(p, "a"), ipam.ErrNotAllocatable)
	}
}

func TestBlocksAgainstAMap(t *testing.T) {
	for seed := range uint64(20) {
		random := rand.New(rand.NewPCG(seed, 0))
		b := newBlocks(t, ipam.Range{Subnet: cidr("10.1.0.0/24")}, ipam.BlockOptions{Bits: 28, Spread: seed%2 == 0})
		model := map[netip.Prefix]string{}
		at := func(last, bits int) netip.Prefix { return cidr(fmt.Sprintf("10.1.0.%d/%d", last, bits)).Masked() }
		taken := func(p netip.Prefix) bool { return slices.ContainsFunc(slices.Collect(maps.Keys(model)), p.Overlaps) }
		for range 300 {
			node, p := fmt.Sprint("n", random.IntN(3)), at(random.IntN(256), 27+random.IntN(3))
			switch had := b.Held(node); random.IntN(4) {
			case 0:
				if err := b.Reserve(p, node); taken(p) && model[p] != node {
					require.ErrorIs(t, err, ipam.ErrTaken)
				} else {
					require.NoError(t, err)
					model[p] = node
				}
			case 1:
				free := 0
				for i := range 16 {
					if !taken(at(16*i, 28)) {
						free++
					}
				}
				more := random.IntN(4)
				got, err := b.Allocate(node, len(had)+more)
				if more > free {
					require.ErrorIs(t, err, ipam.ErrExhausted)
					break
				}
				require.Len(t, got, len(had)+more)
				for _, p := range got[len(had):] {
					require.False(t, taken(p))
					model[p] = node
				}
			default:
				b.Release(p, node)
				if model[p] == node {
					delete(model, p)
				}
			}
			want := maps.Clone(model)
			maps.DeleteFunc(want, func(_ netip.Prefix, holder string) bool { return holder != node })
			require.ElementsMatch(t, slices.Collect(maps.Keys(want)), b.Held(node))
		}
	}
}

// By chance, 5,000 nodes choose about 4,640 different blocks of 32,768.
func TestSpreadNodesRarelyChooseTheSameBlock(t *testing.T) {
	r, o := ipam.Range{Subnet: cidr("10.0.0.0/11")}, ipam.BlockOptions{Bits: 26, Spread: true}
	chosen := map[netip.Prefix]bool{}
	for n := range 5000 {
		got, err := newBlocks(t, r, o).Allocate(fmt.Sprint("node-", n), 1)
		require.NoError(t, err)
		chosen[got[0]] = true
	}
	assert.Greater(t, len(chosen), 4500)
}

func TestBlocksAtOnce(t *testing.T) {
	b := newBlocks(t, ipam.Range{Subnet: cidr("10.1.0.0/20")}, ipam.BlockOptions{Bits: 24})
	var all sync.WaitGroup
	var chosen sync.Map
	for n := range 16 {
		all.Go(func() {
			if got, err := b.Allocate(fmt.Sprint(n), 1); assert.NoError(t, err) {
				_, twice := chosen.LoadOrStore(got[0], n)
				assert.False(t, twice)
			}
		})
	}
	all.Wait()
}

func TestWithin(t *testing.T) {
	r, err := ipam.Range{Subnet: cidr("10.1.0.0/24"), Exclude: []netip.Prefix{cidr("10.1.0.64/26")}}.Normalize()
	require.NoError(t, err)
	for block, want := range map[string]string{
		"10.1.0.0/26": "10.1.0.1-10.1.0.63", "10.1.0.128/26": "10.1.0.128-10.1.0.191", "10.0.0.0/8": "10.1.0.1-10.1.0.254",
		"10.1.0.64/26": "", "10.1.0.0/31": "", "10.1.0.255/32": "", "10.2.0.0/26": "", "fd00::/64": "",
	} {
		part, ok := r.Within(cidr(block))
		if assert.Equal(t, want != "", ok, block) && ok {
			assert.Equal(t, want, part.String())
			assert.Equal(t, r.Gateway, part.Gateway)
		}
	}
}
