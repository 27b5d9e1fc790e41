//go:build unix

package manifest

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAPipeWaitsForItsWriter(t *testing.T) {
	through := func(text string) (*Objects, error) {
		path := filepath.Join(t.TempDir(), "pipe")
		require.NoError(t, syscall.Mkfifo(path, 0o600))
		go func() { _ = os.WriteFile(path, []byte(text), 0o600) }() // the reader notices a failure
		return Read([]string{path}, nil, "ns")
	}
	o, err := through(podYAML)
	require.NoError(t, err)
	require.Equal(t, []string{"ns/a"}, podNames(o))
	_, err = through("")
	require.ErrorContains(t, err, "is empty")
}
