package web

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestASocketDoesNotReplaceAnotherSocketOrAFile(t *testing.T) {
	t.Chdir(t.TempDir())
	first, err := ListenPrivately("socket")
	require.NoError(t, err)
	defer first.Close()
	require.NoError(t, os.WriteFile("file", nil, 0o600))
	for _, path := range []string{"socket", "file"} {
		_, err = ListenPrivately(path)
		require.ErrorContains(t, err, "address already in use")
	}
}
