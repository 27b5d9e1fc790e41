package install

import (
	"context"
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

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

// A shortContext expires after a number of reads.
type shortContext struct {
	context.Context
	reads int
}

func (c *shortContext) Err() error {
	c.reads--
	if c.reads < 0 {
		return context.DeadlineExceeded
	}
	return nil
}

// On a starved node, hashing one executable can take longer than a store's call may.
func TestAnInterruptedDigestIsResumed(t *testing.T) {
	const size = 256 << 10
	original := strings.Repeat("a", size)

	for name, final := range map[string]string{"unchanged": original, "replaced meanwhile": strings.Repeat("b", size)} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "file")
			d := newDigester()
			d.now = func() time.Time { return time.Now().Add(time.Minute) } // so that the files are old
			try := func() (program, error) {
				info, err := os.Lstat(path)
				require.NoError(t, err)
				d.beginPass()
				return d.read(&shortContext{Context: t.Context(), reads: 2}, path, info)
			}

			put(t, path, original, 0o755)
			p, err := try()
			require.ErrorIs(t, err, context.DeadlineExceeded)
			if final != original {
				put(t, path+".new", final, 0o755)
				require.NoError(t, os.Rename(path+".new", path))
			}

			for tries := 0; err != nil && tries < 10; tries++ {
				p, err = try()
			}
			require.NoError(t, err)
			require.Equal(t, fmt.Sprintf("%x", sha256.Sum256([]byte(final))), p.digest)
		})
	}
}

func TestACopyThatHasBegunOutlastsTheDeadline(t *testing.T) {
	s := newSite(t)
	content := script(strings.Repeat("a", 256<<10))
	put(t, filepath.Join(s.from, plugin), content, 0o755)
	store := s.open(t, func(o *ExecutablesOptions) { o.Names = []string{plugin} }).store
	want := store.sources(t.Context())[plugin]

	_, err := store.stage(&shortContext{Context: t.Context()}, plugin, want, record{})
	require.ErrorIs(t, err, context.DeadlineExceeded, "none begins after it")

	staged, err := store.stage(&shortContext{Context: t.Context(), reads: 2}, plugin, want, record{})
	require.NoError(t, err)
	copied, err := os.ReadFile(staged)
	require.NoError(t, err)
	require.Equal(t, content, string(copied))
}
