package extensions

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/wait"
)

// lists is a source that delivers each of its lists, and then ends.
type lists [][]extension.Extension

func (l lists) Run(_ context.Context, deliver func([]extension.Extension)) error {
	for _, list := range l {
		deliver(list)
	}
	return nil
}

func TestOnlyANewListCausesARefresh(t *testing.T) {
	x := New(Options{})
	x.changed = make(chan struct{}, 10)
	optional := []extension.Extension{{Name: "a", Policy: extension.Eventually}}
	required := []extension.Extension{{Name: "a", Policy: extension.Always}}

	run := func(source lists) {
		delivered := 0
		require.NoError(t, recordingSource{source, x}.Run(t.Context(), func([]extension.Extension) { delivered++ }))
		require.Equal(t, len(source), delivered)
	}

	run(lists{nil, nil, optional, optional, required, required})
	require.Len(t, x.changed, 3)
	run(lists{required, required})
	require.Len(t, x.changed, 4, "the source has recovered")
}

func TestChangesOfManyPodsShareARefresh(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		changed, refreshes := make(chan struct{}, 1), make(chan struct{}, 100)
		go followChanges(t.Context(), changed, func() { refreshes <- struct{}{} })

		for range cap(refreshes) {
			wait.Notify(changed)
			synctest.Wait()
		}
		require.Len(t, refreshes, 1, "the first change doesn't wait")

		time.Sleep(refreshPause)
		synctest.Wait()
		require.Len(t, refreshes, 2, "the last change isn't lost")

		time.Sleep(time.Hour)
		require.Len(t, refreshes, 2)
	})
}
