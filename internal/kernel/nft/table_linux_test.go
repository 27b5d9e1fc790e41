package nft

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestRepeats(t *testing.T) {
	part := func(e Element) nlmsg.Object {
		list, _ := encodeElements([]Element{e})
		return nlmsg.Object{Attrs: list}
	}
	start, end := part(Element{Key: []byte{1}}), part(Element{Key: []byte{1}, Behind: true})
	require.False(t, hasDuplicates([]nlmsg.Object{start, end}), "adjacent ranges")
	require.True(t, hasDuplicates([]nlmsg.Object{start, end, start}))
}

// The kernel may still resize the hash table while the test reads it.
func TestGrowingSetIsReadWhole(t *testing.T) {
	w := newWatched(t, 0).writer
	const count = 6146 // just above three quarters of 8,192 buckets
	want, rounds := Table{Active: true, Sets: map[string]Set{"set": addresses(count)}}, 1
	if testenv.Everything(t) {
		rounds = testenv.Scale(t, 5)
	}
	for round := range rounds {
		require.NoError(t, w.Update(Table{}, want))
		have, err := w.Read()
		require.NoError(t, err)
		require.True(t, have.Equal(want), "round %d: %d keys", round, len(have.Sets["set"].Keys))
	}
}

// Only some kernels show packets an empty set, so this test checks the order of the transactions instead.
func TestNewRangesAreCommittedBeforeTheirRules(t *testing.T) {
	w := newWatched(t, 0)
	span := Range{First: netip.MustParseAddr("10.0.0.0"), Last: netip.MustParseAddr("10.0.0.255")}
	ranges := Set{Type: SetType{Ranges: true}.Of(Dest4), Keys: RangeKeys([]Range{span}, 32)}
	dropping := func(set string) Table {
		rule := NewRule("drop", Is(Family, unix.NFPROTO_IPV4), In(set, Dest4), Drop())
		return Table{
			Active: true, Sets: map[string]Set{"ranges": ranges, "addresses": addresses(1)},
			Chains: map[string]Chain{"base": {Hook: Filter(Forward, 0), Rules: []Rule{rule}}},
		}
	}
	requireContent := func(want Table) {
		t.Helper()
		have, err := w.writer.Read()
		require.NoError(t, err)
		require.True(t, have.Equal(want), "%+v", have)
	}

	require.Error(t, w.writer.Update(w.content, dropping("missing")))
	prepared := w.content
	prepared.Sets = map[string]Set{"s": addresses(0), "ranges": ranges}
	requireContent(prepared)

	require.NoError(t, w.writer.Repair(w.content, dropping("ranges")))
	requireContent(dropping("ranges"))
}

func TestOnlyAChangedCommentRewritesASet(t *testing.T) {
	w := newWatched(t, 0).writer
	keys := addresses(4).Keys
	withComments := func(comments ...string) Table { // an empty comment leaves its key out
		set := Set{Type: addresses(0).Type, Comments: map[string]string{}}
		for i, comment := range comments {
			if comment != "" {
				set.Keys = append(set.Keys, keys[i])
				set.Comments[keys[i].Bytes] = comment
			}
		}
		return Table{Active: true, Sets: map[string]Set{"set": set}}
	}
	requireContent := func(want Table) {
		t.Helper()
		have, err := w.Read()
		require.NoError(t, err)
		require.True(t, have.Equal(want), "%+v", have)
	}

	// The updates don't know of the last key, so only a rewrite removes it.
	require.NoError(t, w.Update(Table{}, withComments("a", "b", "", "unknown")))
	require.NoError(t, w.Update(withComments("a", "b"), withComments("a", "", "c")))
	requireContent(withComments("a", "", "c", "unknown"))

	require.NoError(t, w.Update(withComments("a", "", "c"), withComments("changed", "", "c")))
	requireContent(withComments("changed", "", "c"))
}
