package install

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestMergeWaitsForAnotherWriter(t *testing.T) {
	truncate := func(path string) error { return os.Truncate(path, 0) }
	for _, begin := range []func(string) error{truncate, os.Remove} {
		synctest.Test(t, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "shared")
			files, err := NewFiles("shared", filepath.Dir(path), Options{
				Names: []string{"shared"},
				Merge: func(wanted, present File) File { return File{Content: slices.Concat(wanted.Content, present.Content)} },
			})
			require.NoError(t, err)
			ours, start := File{Content: []byte("ours, ")}, time.Now()
			require.NoError(t, files.store.Apply(t.Context(), "shared", ours, nil))
			require.Zero(t, time.Since(start), "the first write does not wait")

			require.NoError(t, begin(path))
			time.AfterFunc(sharedPatience/2, func() { assert.NoError(t, os.WriteFile(path, []byte("theirs"), 0o600)) })
			require.NoError(t, files.store.Apply(t.Context(), "shared", ours, nil))

			content, err := os.ReadFile(path)
			require.NoError(t, err)
			assert.Equal(t, "ours, theirs", string(content))
		})
	}
}

// Root can read these files, and other users cannot. Neither may lose their content.
func TestUnreadableFilesOfOthersStay(t *testing.T) {
	s := newSite(t)
	for _, n := range []string{plugin, "shared"} {
		put(t, filepath.Join(s.dir, n), "theirs", 0)
	}
	files, err := NewFiles("shared", s.dir, Options{
		Names: []string{"shared"},
		Merge: func(_, present File) File { return File{Content: present.Content} },
	})
	require.NoError(t, err)
	files.Replace(map[string]File{"shared": {}})

	round(t, files)
	require.Error(t, s.open(t).Install(t.Context()))

	for _, n := range []string{plugin, "shared"} {
		require.NoError(t, os.Chmod(filepath.Join(s.dir, n), executable))
		s.has(t, n, "theirs")
	}
}
