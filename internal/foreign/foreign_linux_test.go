package foreign_test

import (
	"fmt"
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

// The file has the name and the keys that ab251a6772 gave it.
func TestAStoredNoteIsRead(t *testing.T) {
	testenv.NetAdmin(t)
	testenv.Kernel(t, testenv.Veth)
	ns, err := netns.New()
	require.NoError(t, err)
	defer ns.Close()

	create := exec.Command(testenv.Tool(t, "ip"), "link", "add", "eth0", "index", "7", "type", "veth")
	require.NoError(t, ns.Do(create.Run))
	link, _ := foreign.Find(ns.Path(), "eth0")

	const file = "a7f026afec4a0752c3c6d0c39718068bc933a9dd0ba1824e03db9a81d503962a"
	for index, want := range map[int]bool{7: true, 9: false} {
		notes := foreign.Notes(t.TempDir())
		text := fmt.Appendf(nil, `{"netns":%q,"inode":%d,"name":"eth0","index":%d}`, ns.Path(), link.Inode, index)
		require.NoError(t, os.WriteFile(filepath.Join(string(notes), file), text, 0o600))

		notes.Sweep()
		assert.Equal(t, want, notes.Has("bridge/net/c1/eth0", ns.Path()), "index %d", index)
	}
}

func TestFindWithoutANamespace(t *testing.T) {
	fifo := filepath.Join(t.TempDir(), "fifo")
	require.NoError(t, syscall.Mkfifo(fifo, 0o600))
	for _, path := range []string{"", fifo, os.DevNull, "/absent", "/proc/self/ns/uts"} {
		_, found := foreign.Find(path, "eth0")
		assert.False(t, found, path)
	}
}
