package nft

import (
	"testing"

	"github.com/stretchr/testify/require"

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
