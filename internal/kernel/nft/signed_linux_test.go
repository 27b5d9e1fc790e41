package nft

import (
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func TestSignedCommitsWakeNoWatcherAndHideNoChange(t *testing.T) {
	w := newWatched(t, 3)
	w.content.Sets[SignatureSet] = Signatures()
	w.restore()

	p := &Poller{conn: w.foreign, watchers: map[*watcher]chan struct{}{}}
	w.own, w.trusts = &p.own, true
	behind := p.add(w.watcher)
	wakes := func() bool {
		p.poll()
		select {
		case <-behind:
			return true
		default:
			return false
		}
	}
	require.False(t, wakes())

	plugin := w.foreign.Beside(unix.NFPROTO_INET, "own")
	signed := func(key byte) *Batch {
		b := plugin.Batch()
		b.AddElements("s", Element{Key: []byte{10, 0, 0, key}})
		require.NoError(t, b.Sign())
		return b
	}

	require.NoError(t, signed(1).Commit())
	require.NoError(t, add(w.writer, []byte{10, 0, 0, 2}))
	require.NoError(t, signed(3).Commit())
	require.False(t, wakes())

	overtaken := signed(4)
	w.nft("flush set inet own s")
	require.NoError(t, overtaken.Commit())
	require.True(t, wakes(), "the signature has the generation of another commit")
	require.True(t, w.pollRested())

	require.NoError(t, signed(5).Commit())
	require.False(t, wakes())
	w.nft("delete element inet own s { 10.0.0.5 }")
	require.True(t, wakes())
	require.True(t, w.pollRested(), "the content is that of the last read")
}
