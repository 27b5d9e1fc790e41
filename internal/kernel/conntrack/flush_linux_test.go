package conntrack

import (
	"maps"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// flowsIn returns the original tuples of all entries.
func flowsIn(t *testing.T, ns *netns.NS) (all []Tuple) {
	require.NoError(t, Delete(ns, func(f Flow) bool {
		all = append(all, f.Orig)
		return false
	}))
	return all
}

func tuple(from, to string) Tuple {
	return Tuple{netip.MustParseAddrPort(from), netip.MustParseAddrPort(to)}
}

func TestFlushDeletesOnlyTheMatchingFlows(t *testing.T) {
	pod4, pod6 := netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("fd00::1")
	from4, to4 := tuple("10.0.0.1:1000", "10.0.0.2:53"), tuple("10.0.0.2:1000", "10.0.0.1:53")
	from6, to6 := tuple("[fd00::1]:1000", "[fd00::2]:53"), tuple("[fd00::2]:1000", "[fd00::1]:53")
	all := []Tuple{from4, to4, from6, to6, tuple("10.0.0.2:1", "10.0.0.3:1"), tuple("[fd00::2]:1", "[fd00::3]:1")}

	dualStack := []Filter{{Src: pod4}, {Src: pod4, Reply: true}, {Src: pod6}, {Src: pod6, Reply: true}}
	for name, c := range map[string]struct {
		filters []Filter
		gone    []Tuple
	}{
		"no filter":       {},
		"from IPv4":       {dualStack[0:1], []Tuple{from4}},
		"to IPv4":         {dualStack[1:2], []Tuple{to4}},
		"from IPv6":       {dualStack[2:3], []Tuple{from6}},
		"to IPv6":         {dualStack[3:4], []Tuple{to6}},
		"a dual-stack IP": {dualStack, all[:4]},
		"many filters":    {slices.Repeat(dualStack, maxFilters), all[:4]},
	} {
		t.Run(name, func(t *testing.T) {
			ns, create := newTable(t)
			for _, f := range all {
				testenv.Need(t, "nf_conntrack_netlink", create(f.Src, f.Dst, 0))
			}
			for _, f := range c.gone {
				_ = create(f.Src, f.Dst, 7) // a kernel may lack zones
			}

			require.NoError(t, Flush(ns, c.filters...))
			rest := slices.DeleteFunc(slices.Clone(all), func(f Tuple) bool { return slices.Contains(c.gone, f) })
			require.ElementsMatch(t, rest, flowsIn(t, ns))
		})
	}
}

// flushingKernel has entries by their original tuples, and flushes them by source address and port.
type flushingKernel struct {
	entries              map[Tuple]bool
	refuses, invertsIPv6 bool
}

func (k flushingKernel) Scan(kind, _ uint16, request nlmsg.Object, _ func(nlmsg.Object)) error {
	protocol, want := tupleOf(request.Get(ctaTupleOrig))
	isFlush := request.Get(ctaFilter) != nil

	switch {
	case kind == conntrackNew:
		k.entries[want] = true
	case isFlush && k.refuses:
		return unix.EINVAL
	case isFlush:
		maps.DeleteFunc(k.entries, func(has Tuple, _ bool) bool {
			inverts := k.invertsIPv6 && want.Src.Addr().Is6()
			sameFamily := has.Src.Addr().Is6() == want.Src.Addr().Is6()
			samePort := protocol == 0 || has.Dst.Port() == want.Dst.Port()
			return sameFamily && samePort && (has.Src.Addr() == want.Src.Addr()) != inverts
		})
	case !k.entries[want]:
		return unix.ENOENT
	default:
		delete(k.entries, want)
	}
	return nil
}

func TestKernelBugsFlushNoOtherFlow(t *testing.T) {
	own, other := tuple("[fd00::1]:1", "[fd00::9]:53"), tuple("[fd00::2]:1", "[fd00::9]:53")
	for _, k := range []flushingKernel{{}, {invertsIPv6: true}, {refuses: true}} {
		k.entries = map[Tuple]bool{own: true, other: true}
		flushed := flushInKernel(k, []Filter{{Src: own.Src.Addr()}})

		left := []Tuple{other}
		if !flushed {
			left = append(left, own)
		}
		require.Equal(t, !k.invertsIPv6 && !k.refuses, flushed, "%+v", k)
		require.ElementsMatch(t, left, slices.Collect(maps.Keys(k.entries)), "%+v", k)
	}
}
