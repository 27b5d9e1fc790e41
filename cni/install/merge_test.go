package install

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestMergeWaitsForAnotherWriter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "shared")
		files, err := NewFiles("shared", filepath.Dir(path), Options{
			Names: []string{"shared"},
			Merge: func(wanted, present File) File { return File{Content: append(wanted.Content, present.Content...)} },
		})
		require.NoError(t, err)

		other, err := os.Create(path)
		require.NoError(t, err)
		time.AfterFunc(time.Second/4, func() {
			_, err := other.WriteString("theirs")
			assert.NoError(t, errors.Join(err, other.Close()))
		})

		require.NoError(t, files.store.Apply(t.Context(), "shared", File{Content: []byte("ours, ")}, nil))
		content, err := os.ReadFile(path)
		require.NoError(t, err)
		assert.Equal(t, "ours, theirs", string(content))
	})
}
