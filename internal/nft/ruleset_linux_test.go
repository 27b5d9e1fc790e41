package nft

import (
	"encoding/binary"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/netns"
	"github.com/cnikit/cnikit/internal/testenv"
)

func TestRepeats(t *testing.T) {
	part := func(m Member) message {
		list, _ := elementList([]Member{m})
		return decode(append(make([]byte, 4), list...))
	}
	start, end := part(Member{Key: []byte{1}}), part(Member{Key: []byte{1}, Behind: true})
	require.False(t, repeats([]message{start, end}), "adjacent ranges")
	require.True(t, repeats([]message{start, end, start}))
}

// The kernel may still resize the hash table while the test reads it.
func TestGrowingSetIsReadWhole(t *testing.T) {
	testenv.NetAdmin(t)
	ns, err := netns.New()
	require.NoError(t, err)
	defer ns.Close()
	var w *Writer
	require.NoError(t, ns.Do(func() (err error) {
		w, err = WriteTable(unix.NFPROTO_INET, "growing")
		return err
	}))
	defer w.Close()
	keys := Keys{Type: SetType{}.Of(Dest4)}
	for i := range uint32(6146) { // just above three quarters of 8,192 buckets
		keys.Items = append(keys.Items, Item{Key: string(binary.BigEndian.AppendUint32(nil, i))})
	}
	want, rounds := Ruleset{Active: true, Sets: map[string]Keys{"set": keys}}, 1
	if testenv.Everything(t) {
		rounds = testenv.Scale(t, 5)
	}
	for round := range rounds {
		require.NoError(t, w.Update(Ruleset{}, want))
		have, err := w.Read()
		require.NoError(t, err)
		require.True(t, have.Equal(want), "round %d: %d keys", round, len(have.Sets["set"].Items))
	}
}
