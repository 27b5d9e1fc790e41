package install

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// share makes the sources of further names links to the source of plugin.
func (s site) share(t *testing.T, names ...string) func(*ExecutablesOptions) {
	for _, name := range names {
		require.NoError(t, os.Symlink(plugin, filepath.Join(s.from, name)))
	}
	return func(o *ExecutablesOptions) { o.Names = append(o.Names, names...) }
}

func (s site) linked(t *testing.T, a, b string) bool {
	one, err := os.Lstat(filepath.Join(s.dir, a))
	require.NoError(t, err)
	two, err := os.Lstat(filepath.Join(s.dir, b))
	require.NoError(t, err)
	return os.SameFile(one, two)
}

func TestNamesOfOneSourceAreLinks(t *testing.T) {
	s := newSite(t)
	twins := s.share(t, "twin", "portmap")
	for _, version := range []string{"one", "two", "one"} {
		s.source(t, version)
		require.NoError(t, s.open(t, twins).Install(t.Context()))
		s.has(t, "twin", script(version))
		require.True(t, s.linked(t, plugin, "twin"))
		require.False(t, s.linked(t, plugin, other), "it is only equal")
		require.False(t, s.linked(t, plugin, "portmap"), "the reference plugins may overwrite it")
	}

	put(t, filepath.Join(s.dir, "twin"), "damaged in place", 0o755)
	require.NoError(t, s.open(t, twins).Install(t.Context()))
	s.has(t, plugin, script("one"))
	require.True(t, s.linked(t, plugin, "twin"))

	require.NoError(t, os.Remove(filepath.Join(s.from, "twin")))
	put(t, filepath.Join(s.from, "twin"), script("separate"), 0o755)
	require.NoError(t, s.open(t, twins).Install(t.Context()), "a rollback to a release with separate files")
	s.has(t, plugin, script("one"))
	s.has(t, "twin", script("separate"))

	require.NoError(t, s.open(t).Cleanup(t.Context()))
	require.Empty(t, list(t, s.dir))
}

func TestAForeignFileIsNotLinked(t *testing.T) {
	s := newSite(t)
	put(t, filepath.Join(s.dir, plugin), script("one"), 0o755)
	require.NoError(t, s.open(t, s.share(t, "twin")).Install(t.Context()))
	require.False(t, s.linked(t, plugin, "twin"))
}
