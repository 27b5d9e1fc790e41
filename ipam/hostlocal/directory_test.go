package hostlocal

import (
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/ipam"
)

// A directory may be removed or replaced while a store is in use, and may be behind links.
func TestDirectoryMoves(t *testing.T) {
	t.Run("removed", func(t *testing.T) {
		s, p, eyes := watched(t, Options{})
		require.NoError(t, os.RemoveAll(filepath.Dir(s.dir)))
		assert.Empty(t, has(t, p, "one"))
		assert.NoDirExists(t, s.dir)
		assert.Equal(t, "10.1.0.2/28", allocate(t, p, "four"))
		requireKept(t, p, eyes)
	})
	t.Run("removed in the middle of a call", func(t *testing.T) {
		s, p, _ := watched(t, Options{})
		err := s.Update(t.Context(), func(tx ipam.Tx) error {
			require.NoError(t, os.RemoveAll(s.dir))
			_, err := tx.Reserve(netip.MustParseAddr("10.1.0.9"), owner("four"))
			return err
		})
		require.ErrorIs(t, err, os.ErrNotExist)
		assert.Equal(t, "10.1.0.2/28", allocate(t, p, "five"))
		requireTrue(t, s)
	})
	t.Run("replaced by a copy of an earlier state, its time included", func(t *testing.T) {
		s, p, _ := watched(t, Options{})
		info, err := os.Stat(s.dir)
		require.NoError(t, err)
		require.NoError(t, os.CopyFS(s.dir+".copy", os.DirFS(s.dir)))
		require.NoError(t, os.Chtimes(s.dir+".copy", time.Time{}, info.ModTime()))
		allocate(t, p, "four")
		require.NoError(t, p.Release(t.Context(), "", owner("one")))
		require.NoError(t, os.RemoveAll(s.dir))
		require.NoError(t, os.Rename(s.dir+".copy", s.dir))
		assert.Equal(t, "10.1.0.2", has(t, p, "one"))
		assert.Empty(t, has(t, p, "four"))
	})
	t.Run("behind a link", func(t *testing.T) {
		target, link := filepath.Join(fastDir(t), "real"), filepath.Join(fastDir(t), "link")
		require.NoError(t, os.Mkdir(target, 0o755))
		require.NoError(t, os.Symlink(target, link))
		s, err := New(link, "net", Options{})
		require.NoError(t, err)
		eyes := newProbe()
		s.sys = eyes
		p := poolOver(t, s, "10.1.0.0/28")
		allocate(t, p, "one")
		requireKept(t, p, eyes)
		direct, err := New(target, "net", Options{})
		require.NoError(t, err)
		assert.Equal(t, "10.1.0.2", has(t, poolOver(t, direct, "10.1.0.0/28"), "one"))
	})
	t.Run("on another file system than the scratch directory", func(t *testing.T) {
		elsewhere := fastDir(t)
		s := newStore(t, Options{})
		eyes := newProbe()
		s.sys = eyes
		require.NoError(t, os.MkdirAll(filepath.Dir(s.dir), 0o755))
		require.NoError(t, os.Symlink(elsewhere, s.dir))
		p := poolOver(t, s, "10.1.0.0/28", "fd00::/124")
		allocate(t, p, "one")
		put(t, s, "10.1.0.3", "")
		assert.Equal(t, "10.1.0.3/28", allocate(t, p, "two"))
		requireTrue(t, s)
		eyes.reset()
		leases, err := p.Leases(t.Context(), "", owner("unknown"))
		require.NoError(t, err)
		require.Empty(t, leases)
		require.Zero(t, eyes.calls["list"])
		require.NoError(t, p.Release(t.Context(), "", owner("one")))
		assert.Equal(t, []string{"10.1.0.3", "fd00::3", "last_reserved_ip.0", "last_reserved_ip.1", "lock"},
			names(t, elsewhere))
		assert.Equal(t, []string{"index"}, names(t, s.scratch))
	})
	t.Run("with the longest name", func(t *testing.T) {
		s, err := New(fastDir(t), strings.Repeat("n", 255), Options{})
		require.NoError(t, err)
		p := poolOver(t, s, "10.1.0.0/28")
		allocate(t, p, "one")
		assert.Equal(t, "10.1.0.2", has(t, p, "one"))
		assert.FileExists(t, s.indexPath())
	})
}

// The names of files are the same as in the reference plugin, which uses net.IP.
func TestFileNames(t *testing.T) {
	for _, text := range []string{
		"10.1.0.2", "::", "::1", "fd00::", "fd00::1:0:0:1", "fd00:0:0:1::1", "2001:db8:0:0:1:0:0:1",
		"1:2:3:4:5:6:7:8", "fe80::", "::1.2.3.4",
	} {
		addr := netip.MustParseAddr(text)
		assert.Equal(t, net.ParseIP(text).String(), addr.String())
		got, ok := addrOf(addr.String())
		assert.True(t, ok)
		assert.Equal(t, addr, got)
	}
}

// After a change from host-local a node does not have an index. The first changing call
// creates it, even a DEL: otherwise calls would be slow until the next ADD.
func TestFirstReleaseMakesTheIndex(t *testing.T) {
	s, p := newPool(t, "10.1.0.0/24")
	eyes := newProbe()
	s.sys = eyes
	for _, id := range []string{"2", "3", "4"} {
		put(t, s, "10.1.0."+id, id+"\r\neth0")
	}
	put(t, s, lockName, "")
	require.NoError(t, p.Release(t.Context(), "", owner("unknown")))
	require.NoDirExists(t, s.scratch, "a call that does not find leases does not create files")
	require.NoError(t, p.Release(t.Context(), "", owner("2")))
	require.FileExists(t, s.indexPath())
	requireTrue(t, s)
	eyes.reset()
	require.NoError(t, p.Release(t.Context(), "", owner("3")))
	require.Zero(t, eyes.calls["list"])
	requireTrue(t, s)

	eyes.noTouch = true // as in a directory of another user
	require.NoError(t, os.RemoveAll(s.scratch))
	eyes.reset()
	require.NoError(t, p.Release(t.Context(), "", owner("4")))
	require.Equal(t, 1, eyes.calls["list"], "the directory is listed once if it cannot have an index")
}

// The remains of a crash do not count as a lease outside of the ranges.
func TestUsageOfTorn(t *testing.T) {
	s, p, _ := watched(t, Options{})
	put(t, s, "10.9.0.8", "")
	put(t, s, "10.9.0.9", "other\r\neth0")
	u, err := p.Usage(t.Context())
	require.NoError(t, err)
	require.Len(t, u.Outside, 1)
	assert.Equal(t, "10.9.0.9/32", u.Outside[0].Address.String())
}

func TestDamaged(t *testing.T) { synctest.Test(t, checkDamaged) }

func checkDamaged(t *testing.T) {
	s, _, _ := watched(t, Options{})
	put(t, s, "10.1.0.5", "")
	put(t, s, "10.1.0.6", "\x01")
	put(t, s, "10.1.0.8", strings.Repeat("a", maxRecord+1))
	put(t, s, "FD00::7", "x\r\neth0")
	put(t, s, "README", "")
	putYoung(t, s, "10.1.0.7")
	require.NoError(t, os.Mkdir(filepath.Join(s.dir, "10.1.0.9"), 0o755))
	require.NoError(t, os.Symlink("nowhere", filepath.Join(s.dir, "10.1.0.10")))
	before := names(t, s.dir)
	problems, err := s.Damaged(t.Context())
	require.NoError(t, err)
	got := map[string]string{}
	for _, p := range problems {
		assert.NotEmpty(t, p.Fix)
		assert.Equal(t, s.dir, filepath.Dir(p.Path))
		text := p.Reason
		if p.Address.IsValid() {
			text = "taken: " + text
		}
		got[filepath.Base(p.Path)] = text
		assert.Equal(t, p.Path+": "+p.Reason+"; "+p.Fix, p.String())
	}
	assert.Equal(t, map[string]string{
		"10.1.0.5":  "is empty, probably after a crash",
		"10.1.0.6":  "taken: is not a valid lease file",
		"10.1.0.7":  "taken: has no content, but a writer may be about to fill it: it is less than 10s old",
		"10.1.0.8":  "taken: is not a regular file, or is too large for a lease",
		"10.1.0.9":  "taken: is not a regular file, or is too large for a lease",
		"10.1.0.10": "taken: is not a regular file, or is too large for a lease",
		"FD00::7":   "is named after an IP in non-canonical form, so it does not reserve that IP",
	}, got)
	assert.Equal(t, before, names(t, s.dir))
	assert.Contains(t, problems[len(problems)-1].Fix, "rename it to fd00::7")

	problems, err = newStore(t, Options{}).Damaged(t.Context())
	require.NoError(t, err)
	assert.Empty(t, problems)
}

func names(t *testing.T, dir string) (names []string) {
	t.Helper()
	entries, err := os.ReadDir(dir)
	require.NoError(t, err)
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names
}
