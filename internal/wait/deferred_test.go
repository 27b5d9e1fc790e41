package wait

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestStartContinuesAPanicInTheCaller(t *testing.T) {
	began := make(chan struct{})
	wait := Start(func() error {
		close(began)
		panic("in the background")
	})

	<-began
	require.PanicsWithValue(t, "in the background", func() { _ = wait() })
}

func TestFinishLeavesItsErrorToTheCallerThatAsks(t *testing.T) {
	failed := errors.New("no disk")
	require.Equal(t, failed, Finish(t.Context(), func() error { return failed }))

	var d Deferred
	proceed := make(chan struct{})
	require.NoError(t, Finish(WithDeferred(t.Context(), &d), func() error {
		<-proceed
		return failed
	}))

	close(proceed)
	require.ErrorIs(t, d.Wait(), failed)
	require.NoError(t, d.Wait())
}
