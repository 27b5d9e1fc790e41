package foreign_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/foreign"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestNotes(t *testing.T) {
	testenv.NetAdmin(t)
	testenv.Kernel(t, testenv.Veth)
	ns, err := netns.New()
	require.NoError(t, err)
	defer ns.Close()

	tool := testenv.Tool(t, "ip")
	ip := func(args ...string) { require.NoError(t, ns.Do(exec.Command(tool, args...).Run)) }
	create := func() foreign.Link {
		ip("link", "add", "eth0", "type", "veth", "peer", "name", "peer0")
		link, found := foreign.Find(ns.Path(), "eth0")
		require.True(t, found)
		return link
	}

	notes := foreign.Notes(filepath.Join(t.TempDir(), "notes"))
	require.NoError(t, notes.Add("a", create()))
	notes.Sweep()
	assert.True(t, notes.Has("a", ns.Path()))
	assert.False(t, notes.Has("b", ns.Path()))

	ip("link", "del", "eth0")
	successor := create()
	assert.False(t, notes.Has("a", ns.Path()), "the name is another interface's now")

	require.NoError(t, notes.Add("b", successor))
	files, err := os.ReadDir(string(notes))
	require.NoError(t, err)
	assert.Len(t, files, 1, "the stale note is swept")

	notes.Remove("b")
	assert.False(t, notes.Has("b", ns.Path()))

	_, found := foreign.Find(ns.Path(), "lo")
	assert.False(t, found)
}

func TestFindWithoutANamespace(t *testing.T) {
	fifo := filepath.Join(t.TempDir(), "fifo")
	require.NoError(t, syscall.Mkfifo(fifo, 0o600))
	for _, path := range []string{"", fifo, os.DevNull, "/absent", "/proc/self/ns/uts"} {
		_, found := foreign.Find(path, "eth0")
		assert.False(t, found, path)
	}
}
