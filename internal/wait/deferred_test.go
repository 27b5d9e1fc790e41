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

func TestDeferLeavesItsErrorToTheCallerThatAsks(t *testing.T) {
	failed := errors.New("no disk")
	require.False(t, Defer(t.Context(), func() error { return failed }))

	var d Deferred
	proceed := make(chan struct{})
	require.True(t, Defer(WithDeferred(t.Context(), &d), func() error {
		<-proceed
		return failed
	}))

	close(proceed)
	require.ErrorIs(t, d.Wait(), failed)
	require.NoError(t, d.Wait())
}
