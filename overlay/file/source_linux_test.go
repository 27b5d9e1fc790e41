package file

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestChangesAreSeenWithoutInotify(t *testing.T) {
	if !testenv.OwnUser(t) {
		return
	}
	require.NoError(t, os.WriteFile("/proc/sys/user/max_inotify_instances", []byte("0"), 0))
	path := filepath.Join(t.TempDir(), "topology.json")
	require.NoError(t, Write(path, nodes("a")))
	w := follow(t, path)
	w.requireNames("a")
	require.NoError(t, Write(path, nodes("a", "b")))
	w.requireNames("a b")
}

func TestPipeInPlaceOfTheFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "topology.json")
	require.NoError(t, syscall.Mkfifo(path, 0o600))
	w := follow(t, path)
	w.requireError("is not a regular file; replace it with one; no nodes are known")
	require.NoError(t, Write(path, nodes("a")))
	w.requireNames("a")
}
