package archtest

import (
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestSudoReturnsOnlyBuiltFilesToTheUser(t *testing.T) {
	testenv.SecondUser(t)
	const user, superuser = 1001, 0
	want := map[string]uint32{
		"clone/bin/program":             user,
		"home/.cache":                   user,
		"home/.cache/go-build/00":       user,
		"home/.cache/cnikit/helm":       user,
		"home/.cache/cnikit/kind/root":  superuser,
		"home/.cache/other":             superuser,
		"shared/pkg/mod":                superuser,
		"shared/target-of-a-link/child": superuser,
	}

	dir := t.TempDir()
	path := func(name string) string { return filepath.Join(dir, name) }
	for name := range want {
		require.NoError(t, os.MkdirAll(path(name), 0o755))
	}
	for _, link := range []string{"clone/.cache", "clone/bin/link"} {
		require.NoError(t, os.Symlink(path("shared/target-of-a-link"), path(link)))
	}
	require.NoError(t, os.CopyFS(path("clone/scripts"), os.DirFS("../../../scripts")))
	require.NoError(t, os.Chown(path("home"), user, user))
	require.NoError(t, os.Chown(path("clone"), user, user))

	// Go's telemetry would still write into the directory while the test removes it.
	require.NoError(t, os.MkdirAll(path("home/.config/go/telemetry"), 0o755))
	require.NoError(t, os.WriteFile(path("home/.config/go/telemetry/mode"), []byte("off"), 0o644))

	restore := exec.CommandContext(t.Context(), "bash", path("clone/scripts/restore-owner.sh"))
	restore.Env = []string{
		"PATH=" + os.Getenv("PATH"), "HOME=" + path("home"), "GOPATH=" + path("shared"), "SUDO_UID=1001", "SUDO_GID=1001",
	}
	out, err := restore.CombinedOutput()
	require.NoError(t, err, "%s", out)

	for name, owner := range want {
		var stat syscall.Stat_t
		require.NoError(t, syscall.Stat(path(name), &stat))
		assert.Equal(t, owner, stat.Uid, name)
	}
}

// Our sudo command passes on the user's PATH, which on Debian lacks the directory of nft.
func TestMakeAddsTheSystemDirectoriesToPATH(t *testing.T) {
	recipe := exec.CommandContext(t.Context(), testenv.Tool(t, "make"), "-s", "--eval", "path: ; printenv PATH", "path")
	recipe.Dir = root(t)
	recipe.Env = []string{"PATH=/usr/bin:/bin"}

	out, err := recipe.Output()
	require.NoError(t, err)
	assert.Equal(t, "/usr/bin:/bin:/usr/sbin:/sbin\n", string(out))
}
