package hostlocal

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/ipam"
)

// crash is an operation during which the process dies.
type crash struct {
	options Options
	subnet6 string // besides 10.1.0.0/29; empty: none
	before  func(t *testing.T, s *Store, p *ipam.Pool)
	call    func(ctx context.Context, s *Store, p *ipam.Pool) error
	done    func(leases map[netip.Addr]ipam.Owner) bool // after success
	own     []string                                    // containers whose leases the operation may reserve or release
	// the file system does not support links: a crash leaves an empty file
	bare bool
}

func crashes() map[string]crash {
	add := func(ctx context.Context, _ *Store, p *ipam.Pool) error {
		_, err := p.Allocate(ctx, owner("new"), ipam.Options{})
		return err
	}
	del := func(ctx context.Context, _ *Store, p *ipam.Pool) error { return p.Release(ctx, "", owner("one")) }
	added := func(leases map[netip.Addr]ipam.Owner) bool { return holds(leases, "new") }
	gone := func(leases map[netip.Addr]ipam.Owner) bool { return !holds(leases, "one") }
	two := func(t *testing.T, _ *Store, p *ipam.Pool) { allocate(t, p, "one"); allocate(t, p, "two") }
	strange := func(t *testing.T, s *Store, p *ipam.Pool) {
		two(t, s, p)
		put(t, s, "10.1.0.5", "foreign\r\neth0")
	}
	return map[string]crash{
		"first add":  {call: add, done: added, own: []string{"new"}},
		"add":        {subnet6: "fd00::/125", before: two, call: add, done: added, own: []string{"new"}},
		"del":        {subnet6: "fd00::/125", before: two, call: del, done: gone, own: []string{"one"}},
		"resting":    {options: Options{Rest: time.Hour}, before: two, call: del, done: gone, own: []string{"one"}},
		"resync/add": {before: strange, call: add, done: added, own: []string{"new"}},
		"resync/del": {before: strange, call: del, done: gone, own: []string{"one"}},
		"resync/del of an unknown owner": {before: strange, call: func(ctx context.Context, _ *Store, p *ipam.Pool) error {
			return p.Release(ctx, "", owner("unknown"))
		}, done: func(map[netip.Addr]ipam.Owner) bool { return true }},
		"gc": {
			subnet6: "fd00::/125",
			before: func(t *testing.T, s *Store, p *ipam.Pool) {
				two(t, s, p)
				allocate(t, p, "three")
				put(t, s, "10.1.0.6", "\x01")
			},
			call: func(ctx context.Context, _ *Store, p *ipam.Pool) error {
				return p.Retain(ctx, "", []ipam.Owner{owner("two")})
			},
			done: func(leases map[netip.Addr]ipam.Owner) bool {
				return !holds(leases, "one") && !holds(leases, "three") && !holds(leases, "")
			},
			own: []string{"one", "three", ""},
		},
		"add over a torn file": {
			before: func(t *testing.T, s *Store, p *ipam.Pool) {
				two(t, s, p)
				put(t, s, "10.1.0.4", "")
			},
			call: add, done: added, own: []string{"new"},
		},
		"add that makes the index grow": {
			before: func(t *testing.T, s *Store, p *ipam.Pool) {
				two(t, s, p)
				fillIndex(t, s)
			},
			call: add, done: added, own: []string{"new"},
		},
		"add over an ended lease": {
			before: func(t *testing.T, s *Store, p *ipam.Pool) {
				for _, id := range []string{"one", "two", "three", "four", "five"} {
					allocate(t, p, id)
				}
				s.boot = bootedAt("second", time.Now().Add(time.Hour))
				for _, id := range []string{"two", "three", "four", "five"} {
					allocate(t, p, id)
				}
			},
			call: add, done: added, own: []string{"new", "one"},
		},
		"add without links": {before: two, call: add, done: added, own: []string{"new"}, bare: true},
		"late/add": {
			options: Options{LateSync: true}, subnet6: "fd00::/125", before: two, call: add, done: added, own: []string{"new"},
		},
		"late/add without links": {
			options: Options{LateSync: true}, before: two, call: add, done: added, own: []string{"new"}, bare: true,
		},
	}
}

// chosenCrashes returns only the usual operations of a plugin for the short form of a test.
func chosenCrashes(t *testing.T) map[string]crash {
	all := crashes()
	if testenv.Everything(t) {
		return all
	}
	return map[string]crash{"late/add": all["late/add"], "del": all["del"]}
}

func holds(leases map[netip.Addr]ipam.Owner, container string) bool {
	for _, o := range leases {
		if o.ContainerID == container {
			return true
		}
	}
	return false
}

// fillIndex reserves addresses outside the range until the next one makes the index grow.
func fillIndex(t *testing.T, s *Store) {
	t.Helper()
	require.NoError(t, s.Update(t.Context(), func(open ipam.Tx) error {
		x, err := open.(*tx).index()
		require.NoError(t, err)
		addr := netip.MustParseAddr("10.2.0.0")
		for ; !x.Crowded(); addr = addr.Next() {
			ok, err := open.Reserve(addr, owner("filler"))
			require.NoError(t, err)
			require.True(t, ok)
		}
		return nil
	}))
}

// The process dies before each of its system calls, or in the middle of a write, and the
// directory is opened again: in the same boot, or after a power loss with an incomplete
// index and without the content that was not synced. No address is assigned twice. Only
// the lease of the operation itself may be lost, and its DEL releases it.
func TestCrash(t *testing.T) {
	for name, c := range chosenCrashes(t) {
		t.Run(name, func(t *testing.T) {
			deaths := 0
			for _, how := range []death{{}, {half: true}, {power: true}} {
				if c.bare && how.half {
					continue // a signal does not interrupt a short write
				}
				for how.cut = 1; c.run(t, how); how.cut++ {
					deaths++
				}
			}
			require.Greater(t, deaths, 8)
		})
	}
}

// death is the moment at which the process dies.
type death struct {
	cut   int  // before this change
	half  bool // which is incomplete if it is a write
	power bool // and the machine loses power
}

// run returns false when the process outlived the operation.
func (c crash) run(t *testing.T, how death) (died bool) {
	t.Helper()
	defer func() {
		if t.Failed() {
			t.Logf("the process died so: %+v", how)
		}
	}()
	c.options.NoSync = true
	s, p := c.open(t, fastDir(t))
	require.NoError(t, s.makeDir())
	if c.before != nil {
		c.before(t, s, p)
	}
	before := leasesOf(t, s)

	dying := *s
	system := newProbe()
	system.cut, system.half, system.linkless = how.cut, how.half, c.bare
	dying.sys, dying.noSync = system, false
	_, dyingPool := c.over(t, &dying)
	err := c.call(t.Context(), &dying, dyingPool)
	if !system.dead {
		require.NoError(t, err)
	}
	if how.power {
		// The boot seems older than all files, so that no lease counts as ended and each must stay.
		s.boot = bootedAt("another", time.Now().Add(-time.Hour))
		loseHalf(s.indexPath())
		system.losePower(s.dir)
	}
	if c.bare || how.power && c.options.LateSync {
		age(t, s)
	}
	require.True(t, system.dead || c.done(leasesOf(t, s)), "a success lasts")
	c.check(t, s, p, before)
	return system.dead
}

func (c crash) open(t *testing.T, dir string) (*Store, *ipam.Pool) {
	t.Helper()
	s, err := New(filepath.Join(dir, "networks"), "net", c.options)
	require.NoError(t, err)
	s.sys = newProbe() // does not sync
	return c.over(t, s)
}

func (c crash) over(t *testing.T, s *Store) (*Store, *ipam.Pool) {
	t.Helper()
	subnets := []string{"10.1.0.0/29"}
	if c.subnet6 != "" {
		subnets = append(subnets, c.subnet6)
	}
	return s, poolOver(t, s, subnets...)
}

// check checks the state after the death.
func (c crash) check(t *testing.T, s *Store, p *ipam.Pool, before map[netip.Addr]ipam.Owner) {
	t.Helper()
	own := map[string]bool{}
	for _, id := range c.own {
		own[id] = true
	}
	requireTrue(t, s)
	after := leasesOf(t, s)
	for addr, o := range before {
		if !own[o.ContainerID] {
			require.Equal(t, o, after[addr], "the lease of %s is as it was", addr)
		}
	}
	for addr, o := range after {
		was, held := before[addr]
		require.True(t, held && was == o || own[o.ContainerID], "%s belongs to %s, which did not request it", addr, o)
	}
	for _, id := range c.own {
		if id != "" {
			require.NoError(t, p.Release(t.Context(), "", owner(id)))
		}
	}
	requireTrue(t, s)
	for addr, o := range leasesOf(t, s) {
		require.False(t, own[o.ContainerID] && o.ContainerID != "", "%s is lost", addr)
	}
	requireUnused(t, s, p)
	requireTrue(t, s)
}

// requireUnused allocates the rest of the range, and checks that these are exactly the
// free addresses.
func requireUnused(t *testing.T, s *Store, p *ipam.Pool) {
	t.Helper()
	taken := leasesOf(t, s)
	for n := 0; ; n++ {
		leases, err := p.Allocate(t.Context(), owner(fmt.Sprint("last", n)), ipam.Options{})
		if err != nil {
			require.ErrorIs(t, err, ipam.ErrExhausted)
			break
		}
		for _, l := range leases {
			_, twice := taken[l.Address.Addr()]
			require.False(t, twice, "%s was given twice", l)
			taken[l.Address.Addr()] = l.Owner
		}
	}
	for a := netip.MustParseAddr("10.1.0.2"); a.Less(netip.MustParseAddr("10.1.0.7")); a = a.Next() {
		require.Contains(t, taken, a, "the address is lost")
	}
}

// leasesOf returns the leases in the files.
func leasesOf(t *testing.T, s *Store) map[netip.Addr]ipam.Owner {
	t.Helper()
	x := *s
	x.boot = noBoot // without the index
	all := map[netip.Addr]ipam.Owner{}
	names, err := os.ReadDir(s.dir)
	require.NoError(t, err)
	for _, e := range names {
		addr, ok := addrOf(e.Name())
		if !ok {
			continue
		}
		r, err := x.begin(false).read(e.Name())
		require.NoError(t, err)
		if !r.torn() {
			all[addr] = r.owner
		}
	}
	return all
}

// requireTrue checks that the index, if it is valid, matches the files.
func requireTrue(t *testing.T, s *Store) {
	t.Helper()
	tx := s.begin(false)
	defer tx.end()
	if !tx.openIndex() {
		return
	}
	fresh := s.begin(false)
	want, err := fresh.scan()
	require.NoError(t, err)
	fresh.end()
	require.Equal(t, want.String(), tx.loadedIndex.String())
}

// loseHalf truncates a file, as a power loss may do if the file was not synced.
func loseHalf(path string) {
	data, err := os.ReadFile(path)
	if err != nil {
		return
	}
	clear(data[len(data)/2:])
	_ = os.WriteFile(path, data, 0o600)
}

// age makes empty files a minute older.
func age(t *testing.T, s *Store) {
	t.Helper()
	old := time.Now().Add(-time.Minute)
	for name, content := range snapshot(t, s.dir) {
		if _, ok := addrOf(name); ok && content == "" {
			require.NoError(t, os.Chtimes(filepath.Join(s.dir, name), old, old))
		}
	}
}

// fastDir returns a directory in memory, if available.
func fastDir(t testing.TB) string {
	t.Helper()
	dir, err := os.MkdirTemp("/dev/shm", "hostlocal")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// put creates a file like another program, with a time one minute ago.
func put(t *testing.T, s *Store, name, content string) {
	t.Helper()
	path := filepath.Join(s.dir, name)
	require.NoError(t, os.MkdirAll(s.dir, 0o755))
	require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
	old := time.Now().Add(-time.Minute)
	require.NoError(t, os.Chtimes(path, old, old))
}
