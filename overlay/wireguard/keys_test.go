package wireguard

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestKeysAreMadeOnce(t *testing.T) {
	path := filepath.Join(t.TempDir(), "new", "key")
	_, err := ReadKeys(path)
	require.ErrorIs(t, err, fs.ErrNotExist)
	_, err = Rotate(path)
	require.ErrorIs(t, err, fs.ErrNotExist)
	require.NoDirExists(t, filepath.Dir(path))

	var last Keys
	for _, call := range []func(string) (Keys, error){MakeKey, Rotate} {
		got := make([]Keys, 4)
		var callers sync.WaitGroup
		for i := range got {
			callers.Go(func() {
				var err error
				got[i], err = call(path)
				assert.NoError(t, err)
			})
		}
		callers.Wait()
		assert.Equal(t, []Keys{got[0], got[0], got[0], got[0]}, got)
		assert.NotEqual(t, last.Published(), got[0].Published())
		last = got[0]
	}
	files, err := os.ReadDir(filepath.Dir(path))
	require.NoError(t, err)
	require.Len(t, files, 2)
	for _, f := range files {
		info, err := f.Info()
		require.NoError(t, err)
		assert.True(t, info.Mode().Perm() == 0o600 || runtime.GOOS == "windows", info.Mode())
	}

	for _, name := range []string{".key.123.tmp", ".key.next.123.tmp", "key.other"} {
		require.NoError(t, os.WriteFile(filepath.Join(filepath.Dir(path), name), nil, 0o600))
	}
	require.NoError(t, removeSecrets(path))
	files, err = os.ReadDir(filepath.Dir(path))
	require.NoError(t, err)
	require.Len(t, files, 1)
	assert.Equal(t, "key.other", files[0].Name())
}

// The pair is Alice's of RFC 7748, section 6.1.
func TestKeyFileOfAnotherProgram(t *testing.T) {
	const private = "dwdtCnMYpX08FsFyUbJmRd9ML4frwJkqsXf7pR25LCo="
	path := filepath.Join(t.TempDir(), "key")
	require.NoError(t, os.WriteFile(path, []byte(private+"\n"), 0o600))
	keys, err := MakeKey(path)
	require.NoError(t, err)
	assert.Equal(t, Keys{Current: "hSDwCYkwp1R0i33ctD73Wg2/Og0mOBr066SpjqqbTmo="}, keys)

	for _, content := range []string{"", private[:40], private + private, "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="} {
		require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
		_, err := MakeKey(path)
		assert.EqualError(t, err,
			fmt.Sprintf("key file %s: does not contain a key of 32 bytes in base64; restore the file, or remove it", path))
	}
	_, err = ReadKeys(filepath.Dir(path))
	assert.ErrorContains(t, err, "is not a regular file")
}
