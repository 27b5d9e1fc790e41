package kernels

import (
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func cached(t *testing.T, dir, line, release string, files map[string]string) {
	t.Helper()
	tree := filepath.Join(dir, line, "lib", "modules", release)
	require.NoError(t, os.MkdirAll(tree, 0o755))
	for name, text := range files {
		require.NoError(t, os.WriteFile(filepath.Join(tree, name), []byte(text), 0o644))
	}
}

func TestFind(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("CNIKIT_GUEST_CACHE", dir)
	cached(t, dir, "6.1", "6.1.0-50-amd64", nil)
	cached(t, dir, "6.12", "6.12.117+deb13-amd64", nil)
	cached(t, dir, "6.18", "6.18.1-amd64", nil)
	cached(t, dir, "6.18", "6.18.2-amd64", nil)
	k, err := Find("6.1")
	require.NoError(t, err)
	assert.Equal(t, "6.1.0-50-amd64", k.Release)
	assert.Equal(t, filepath.Join(dir, "6.1", "image"), k.Image)
	_, err = Find(Newest)
	require.ErrorIs(t, err, fs.ErrNotExist)
	require.ErrorContains(t, err, "scripts/kernels.sh newest")
	_, err = Find("6.18")
	require.ErrorContains(t, err, "has 2 kernels, not one")
}

// Modules come after their dependencies, without duplicates, and without built-in ones.
func TestLoad(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("CNIKIT_GUEST_CACHE", dir)
	cached(t, dir, "6.1", "6.1.0", map[string]string{
		"modules.builtin": "kernel/net/built-in.ko\n",
		"modules.dep": "kernel/net/top.ko: kernel/net/right.ko kernel/net/left.ko kernel/lib/low-er.ko\n" +
			"kernel/net/left.ko: kernel/lib/low-er.ko\nkernel/lib/low-er.ko:\n",
	})
	k, err := Find("6.1")
	require.NoError(t, err)
	files, err := k.Load("left", "built-in", "top", "low_er")
	require.NoError(t, err)
	for i, file := range []string{"lib/low-er.ko", "net/left.ko", "net/right.ko", "net/top.ko"} {
		assert.Equal(t, filepath.Join(dir, "6.1/lib/modules/6.1.0/kernel", file), files[i])
	}
	assert.Len(t, files, 4)
	_, err = k.Load("gone")
	require.ErrorContains(t, err, "module gone: kernel 6.1.0 does not have it")
}
