package wireguard

import (
	"io/fs"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestAnUnwritableKeyFileIsNamed(t *testing.T) {
	const keyFile = "/proc/key" // not even root can create it
	_, err := MakeKey(keyFile)

	var failure *fs.PathError
	require.ErrorAs(t, err, &failure)
	require.Equal(t, keyFile, failure.Path)
}

// Every uninstall removes the keys, also on a node that never had any.
func TestAReadOnlyDirectoryWithoutKeysIsClean(t *testing.T) {
	if !testenv.OwnMounts(t) {
		return
	}
	dir := t.TempDir()
	require.NoError(t, unix.Mount("keys", dir, "tmpfs", unix.MS_RDONLY, ""))
	defer func() { require.NoError(t, unix.Unmount(dir, 0)) }()

	require.NoError(t, removeSecrets(filepath.Join(dir, "key")))
}
