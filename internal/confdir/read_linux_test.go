package confdir

import (
	"context"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestAwaitRead(t *testing.T) {
	path := filepath.Join(t.TempDir(), "a.conf")
	require.NoError(t, os.WriteFile(path, []byte("{}"), 0o600))
	readBy := func(read func(string) ([]byte, error)) func() error {
		return func() error {
			content, err := read(path)
			assert.Equal(t, "{}", string(content))
			return err
		}
	}
	assert.NoError(t, AwaitRead(t.Context(), path, readBy(os.ReadFile)))

	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	assert.ErrorIs(t, AwaitRead(ctx, path, readBy(ReadDropIn)), os.ErrDeadlineExceeded)
	assert.ErrorContains(t, AwaitRead(t.Context(), path, func() error { return os.Remove(path) }), "removed")
}

func TestReadDropInSurvivesTruncation(t *testing.T) {
	path := filepath.Join(t.TempDir(), "a.conf")
	require.NoError(t, os.WriteFile(path, nil, 0o600))

	ctx, cancel := context.WithCancel(t.Context())
	var writer sync.WaitGroup
	defer writer.Wait()
	defer cancel()
	writer.Go(func() {
		for size := int64(0); ctx.Err() == nil; size ^= MaxFile {
			assert.NoError(t, os.Truncate(path, size))
		}
	})

	for range 500 {
		_, err := ReadDropIn(path)
		require.NoError(t, err)
	}
}
