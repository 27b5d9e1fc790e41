package disk

import (
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Callers tell a lasting failure from a new one by its text.
func TestErrorsNameTheDestination(t *testing.T) {
	if !testenv.OwnMounts(t) {
		return
	}

	writers := map[string]func(_, _ string, _ []byte, _ fs.FileMode) error{
		"Replace": Replace, "ReplaceUnsynced": ReplaceUnsynced,
	}
	tooLarge := make([]byte, 2*os.Getpagesize())
	for _, fault := range []struct {
		name, mount string
		content     []byte
		want        error
	}{
		{"read-only", "ro", nil, unix.EROFS},
		{"no inodes", "nr_inodes=1", nil, unix.ENOSPC},
		{"full", "nr_blocks=1", tooLarge, unix.ENOSPC},
		{"a directory in the way", "", nil, fs.ErrExist},
	} {
		dir := t.TempDir()
		path := filepath.Join(dir, "file")
		require.NoError(t, unix.Mount("tmpfs", dir, "tmpfs", 0, fault.mount))
		t.Cleanup(func() { assert.NoError(t, unix.Unmount(dir, 0)) })
		if fault.mount == "" {
			require.NoError(t, os.Mkdir(path, 0o700))
		}

		for name, write := range writers {
			err := write(path, ".new-*", fault.content, 0o600)
			require.ErrorIs(t, err, fault.want, "%s: %s", name, fault.name)
			assert.EqualError(t, write(path, ".new-*", fault.content, 0o600), err.Error(), "%s: %s", name, fault.name)

			var failure *fs.PathError
			if assert.ErrorAs(t, err, &failure, "%s: %s", name, fault.name) {
				assert.Equal(t, path, failure.Path, "%s: %s", name, fault.name)
			}
		}
	}
}

func TestAnErrorOfTheSourceKeepsItsPath(t *testing.T) {
	unreadable := &fs.PathError{Op: "read", Path: "/source", Err: unix.EIO}
	_, err := Stage(filepath.Join(t.TempDir(), "file"), ".new-*", iotest.ErrReader(unreadable), 0o600)
	require.Equal(t, unreadable, err)
}
