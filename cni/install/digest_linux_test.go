package install

import (
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// bytesRead returns how much the calling thread has read.
func bytesRead(t *testing.T) (count int) {
	stats, err := os.ReadFile("/proc/thread-self/io")
	testenv.Need(t, "I/O accounting", err)
	_, err = fmt.Sscanf(string(stats), "rchar: %d", &count)
	require.NoError(t, err)
	return count
}

// The files are brand new, as they are when an agent starts right after its init container.
func TestAFileWithManyNamesIsHashedOnce(t *testing.T) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()

	const size = 1 << 20
	s := newSite(t)
	names := strings.Fields("a b c d e f g h")
	for _, name := range names {
		require.NoError(t, os.Symlink(plugin, filepath.Join(s.from, name)))
	}
	install := func(content string) (reads int) {
		put(t, filepath.Join(s.from, plugin), script(strings.Repeat(content, size)), 0o755)
		before := bytesRead(t)
		require.NoError(t, s.open(t, func(o *ExecutablesOptions) { o.Names = names }).Install(t.Context()))
		return (bytesRead(t) - before) / size
	}

	assert.Equal(t, 2, install("1"), "the first start hashes the source and copies it")
	assert.Equal(t, 2, install("1"), "a restart hashes the source and the copy")
	assert.Equal(t, 3, install("2"), "an upgrade hashes both, and copies the source")
}
