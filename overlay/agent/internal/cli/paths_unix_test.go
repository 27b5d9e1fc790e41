//go:build unix

package cli

import (
	"context"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// parsePaths returns the values of -file, -list and -name, and the arguments that other commands would inherit.
func parsePaths(t *testing.T, args ...string) (values [3]string, inherited []string) {
	t.Helper()
	program := Program{Commands: []Command{{
		Flags: func(f *Flags) {
			PathVar(f.FlagSet, &values[0], "file", "default", "")
			f.Var((*Paths)(&values[1]), "list", "")
			f.StringVar(&values[2], "name", "", "")
		},
		Run: func(_ context.Context, f *Flags) error {
			inherited = f.Arguments
			return nil
		},
	}}}
	require.NoError(t, program.Dispatch(t.Context(), args))
	return values, inherited
}

func enterTempDir(t *testing.T) string {
	t.Helper()
	dir, err := filepath.EvalSymlinks(t.TempDir())
	require.NoError(t, err)
	t.Chdir(dir)
	return dir
}

func TestRelativePathsKeepTheirMeaningInAnotherDirectory(t *testing.T) {
	dir := enterTempDir(t)
	want := [3]string{filepath.Join(dir, "a,b"), "/c," + filepath.Join(dir, "d"), "e"}
	got, inherited := parsePaths(t, "-file", "a,b", "-list=/c,./d", "-name=e")
	assert.Equal(t, want, got)

	enterTempDir(t)
	got, _ = parsePaths(t, inherited...)
	assert.Equal(t, want, got)
}

func TestOnlyRelativePathsOnTheCommandLineAreResolved(t *testing.T) {
	for _, value := range []string{"", "/run/../a", "unix:///a", "~/a", "$(DIR)/a", "-name=a"} {
		got, inherited := parsePaths(t, "-file", value)
		assert.Equal(t, value, got[0])
		assert.Equal(t, []string{"-file", value}, inherited)
	}

	got, _ := parsePaths(t)
	assert.Equal(t, "default", got[0])
}

func TestDotDotFollowsTheRealWorkingDirectory(t *testing.T) {
	dir := enterTempDir(t)
	require.NoError(t, os.MkdirAll("real/child", 0o700))
	require.NoError(t, os.Symlink("real/child", "link"))
	t.Chdir(filepath.Join(dir, "link"))

	got, _ := parsePaths(t, "-file=../a")
	assert.Equal(t, filepath.Join(dir, "real/a"), got[0])
}
