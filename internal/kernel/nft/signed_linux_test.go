package nft

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/wait"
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
		b.Sign()
		return b
	}

	require.NoError(t, signed(1).Commit())
	require.NoError(t, add(w.writer, []byte{10, 0, 0, 2}))
	require.NoError(t, signed(3).Commit())
	require.False(t, wakes())

	overtaken := signed(4)
	w.nft("flush set inet own s")
	require.NoError(t, overtaken.Commit())
	require.True(t, wakes(), "the signature does not cover the commit that came first")
	require.True(t, w.pollRested())

	require.NoError(t, signed(5).Commit())
	require.False(t, wakes())
	w.nft("delete element inet own s { 10.0.0.5 }")
	require.True(t, wakes())
	require.True(t, w.pollRested(), "the content is that of the last read")
}

// A pod's start makes three commits at once: the plugin's, and two of the agent.
func TestSimultaneousCommitsWakeNoWatcher(t *testing.T) {
	w := newWatched(t, 3)
	w.content.Sets[SignatureSet] = Signatures()
	p := &Poller{conn: w.foreign, watchers: map[*watcher]chan struct{}{}}
	w.own, w.trusts = &p.own, true
	other := w.sibling("other").writer
	require.NoError(t, other.Update(Table{}, w.content))
	w.restore()

	behind := p.add(w.watcher)
	p.poll()
	plugin := w.foreign.Beside(unix.NFPROTO_INET, "own")

	for pod := range byte(200) {
		signed := plugin.Batch()
		signed.AddElements("s", Element{Key: []byte{10, 0, 0, pod}})
		signed.Sign()

		first := wait.Start(func() error { return add(w.writer, []byte{10, 0, 1, pod}) })
		second := wait.Start(func() error { return add(other, []byte{10, 0, 2, pod}) })
		require.NoError(t, errors.Join(signed.Commit(), first(), second()))

		p.poll()
		require.Empty(t, behind, "pod %d", pod)
	}
}

func TestSignedCommitsSucceedWhenOthersKeepComingFirst(t *testing.T) {
	const plugins, pods = 32, 50
	w := newWatched(t, 0)
	w.content.Sets[SignatureSet] = Signatures()
	w.restore()

	var running []func() error
	for plugin := range byte(plugins) {
		conn := w.sibling("own").conn
		running = append(running, wait.Start(func() (err error) {
			for pod := range byte(pods) {
				b := conn.Batch()
				b.AddElements("s", Element{Key: []byte{10, 0, plugin, pod}})
				b.Sign()
				err = errors.Join(err, b.Commit())
			}
			return err
		}))
	}
	for _, finished := range running {
		assert.NoError(t, finished())
	}

	elements, err := w.conn.Elements("s")
	require.NoError(t, err)
	require.Len(t, elements, plugins*pods)
}
