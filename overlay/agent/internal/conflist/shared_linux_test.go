package conflist

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/confdir"
)

// A plugin's installer becomes ready when it sees the runtime read its drop-in.
func TestTheAgentDoesNotPassForTheRuntime(t *testing.T) {
	s := podSettings(t)
	path := filepath.Join(s.dropInDir(), "mesh.conf")
	require.NoError(t, os.Mkdir(s.dropInDir(), 0o700))
	require.NoError(t, os.WriteFile(path, []byte(meshEntry), 0o600))

	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	err := confdir.AwaitRead(ctx, path, func() error {
		foreign, _ := s.foreignPlugins([]byte(listOf(bridgeEntry)))
		require.Len(t, foreign, 1)
		return nil
	})
	require.ErrorIs(t, err, os.ErrDeadlineExceeded)
}
