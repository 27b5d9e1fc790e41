package attach_test

import (
	"errors"
	"io/fs"
	"path/filepath"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/attach"
)

// pinnable is a program or a map.
type pinnable interface {
	Pin(path string) error
	Unpin() error
	IsPinned() bool
}

// tree returns all paths below a directory.
func tree(t testing.TB, dir string) (all []string) {
	t.Helper()
	require.NoError(t, filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		all = append(all, path)
		return err
	}))
	return all
}

// In cilium/ebpf, Pin moves the pin that a handle was opened from, and Unpin removes it.
func TestHandlesLeaveThePinsAlone(t *testing.T) {
	t.Parallel()
	w := &wire{paths: paths{Root: bpffs(t) + "/acme"}}
	use := func(what string, handle pinnable) {
		before := tree(t, w.Root)
		assert.False(t, handle.IsPinned(), what)
		require.NoError(t, errors.Join(handle.Pin(w.Root+"-tools"), handle.Unpin()), what)
		require.Equal(t, before, tree(t, w.Root), what)
	}
	useAll := func(when string, c *ebpf.Collection) {
		use("a program "+when, c.Programs["p"])
		use("a map "+when, c.Maps["state"])
	}

	a, plan := w.open(t, "a"), bare(t, withMap(hash(4, structOf("stats", "packets", "bytes"))))
	useAll("of the first generation", must(a.Apply(plan, attach.Points{}))(t).Collection)
	require.NoError(t, a.Close())

	a = w.open(t, "a")
	useAll("after a restart", a.Active().Collection)

	g := must(a.Load(plan, attach.LoadOptions{
		Loader: func(spec *ebpf.CollectionSpec, o ebpf.CollectionOptions) (*ebpf.Collection, error) {
			use("a map for the loader", o.MapReplacements["state"])
			return ebpf.NewCollectionWithOptions(spec, o)
		},
	}))(t)
	useAll("of the next generation", g.Collection)

	migrated := false
	swapped := bare(t, withMap(hash(4, structOf("stats", "bytes", "packets"))))
	must(a.Load(swapped, attach.LoadOptions{Migrate: map[string]func(from, to *ebpf.Map) error{
		"state": func(from, to *ebpf.Map) error {
			use("the source of a migration", from)
			use("the target of a migration", to)
			migrated = true
			return nil
		},
	}}))(t)
	require.True(t, migrated)

	require.NoError(t, a.Close())
	assert.Equal(t, 1, w.open(t, "a").Active().Number)
}
