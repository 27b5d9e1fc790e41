package policies

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAnADDWaitsForAFailedSourceToTryAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, down := &policies{}, errors.New("down")
		p.sourceErr.Store(&down)
		require.ErrorIs(t, p.awaitSource(t.Context()), down)
		require.Zero(t, p.waiting.Load())

		result := make(chan error)
		go func() { result <- p.awaitSource(t.Context()) }()
		time.Sleep(5 * time.Second)
		require.EqualValues(t, 1, p.waiting.Load())
		p.sourceErr.Store(nil)
		require.NoError(t, <-result)
	})
}
