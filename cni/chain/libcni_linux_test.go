package chain

import (
	"io/fs"
	"log/slog"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestAnUnwritableResultIsNamed(t *testing.T) {
	const cache = libcniCache("/proc") // not even root can create a file there
	r := record{
		Network: "pods", ContainerID: "a", IfName: "eth0", Result: []byte(`{"cniVersion":"1.0.0"}`),
		Config: []byte(`{"cniVersion":"1.0.0","name":"pods","plugins":[{"type":"bridge"}]}`),
	}

	var failure *fs.PathError
	require.ErrorAs(t, cache.create(r), &failure)
	require.Equal(t, cache.path(r.key()), failure.Path)
}

func TestReadOnlyLibcniDir(t *testing.T) {
	testenv.Root(t)
	for name, hasResults := range map[string]bool{"with results": true, "empty": false} {
		t.Run(name, func(t *testing.T) {
			k, results := writingLibcni(t, map[string]script{"a": nil})
			l, dir := conflist(t, "1.0.0", "a"), k.LibcniDirs[0]
			var log strings.Builder
			k.Log = slog.New(slog.NewTextHandler(&log, nil))

			require.NoError(t, os.Mkdir(dir, 0o700))
			require.NoError(t, unix.Mount("tmpfs", dir, "tmpfs", 0, ""))
			t.Cleanup(func() { assert.NoError(t, unix.Unmount(dir, unix.MNT_DETACH)) })
			if hasResults {
				require.NoError(t, os.Mkdir(results, 0o700))
			}
			require.NoError(t, unix.Mount("", dir, "", unix.MS_REMOUNT|unix.MS_RDONLY, ""))

			require.NoError(t, k.attach(t.Context(), l, "c1"))
			assert.Contains(t, log.String(), "libcni will not find it")
			require.NoError(t, k.Check(t.Context(), l, pod()))
			require.NoError(t, k.Del(t.Context(), l, pod()))
			require.NoError(t, k.GC(t.Context(), l, nil))
			assert.Empty(t, k.keys())
		})
	}
}
