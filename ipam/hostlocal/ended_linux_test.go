package hostlocal

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/ipam"
)

// A machine has a full range: the containers old2 to old6 hold 10.1.0.2 to 10.1.0.6.
type machine struct {
	*Store
	*faultySystem
	t      *testing.T
	pool   *ipam.Pool
	name   string
	remote bool // the directory is on a network file system
	boots  int
}

func (m *machine) Hostname() string        { return m.name }
func (m *machine) IsLocal(dir string) bool { return !m.remote && m.host.IsLocal(dir) }

func newMachine(t *testing.T, subnets ...string) *machine {
	m := &machine{Store: newStore(t, Options{Rest: time.Hour}), faultySystem: newProbe(), t: t}
	m.name = host{}.Hostname() // which an executable sees too
	m.sys = m
	m.pool = poolOver(t, m.Store, append([]string{"10.1.0.0/29"}, subnets...)...)
	for n := 2; n <= 6; n++ {
		allocate(t, m.pool, fmt.Sprint("old", n))
	}
	return m
}

// reboot starts a new boot. It seems to begin in an hour, so that every file looks older, as after a step of the clock:
// the time of a file protects no lease in these tests.
func (m *machine) reboot() {
	m.boots++
	m.boot = bootedAt(fmt.Sprint("boot", m.boots), time.Now().Add(time.Hour))
}

// drain allocates addresses until the pool has none, and returns those of the first set. STATUS must predict each ADD.
func (m *machine) drain() (got []string) {
	m.t.Helper()
	for {
		status := m.pool.Status(m.t.Context())
		leases, err := m.pool.Allocate(m.t.Context(), owner(fmt.Sprint("new", m.boots, "-", len(got))), ipam.Options{})
		requireTrue(m.t, m.Store)
		if err != nil {
			require.ErrorIs(m.t, err, ipam.ErrExhausted)
			require.ErrorIs(m.t, status, ipam.ErrExhausted)
			return got
		}

		require.NoError(m.t, status)
		require.Less(m.t, len(got), 5, "an address was given twice")
		got = append(got, leases[0].Address.Addr().String())
	}
}

// replace does what host-local does for a container that returns: a DEL, and an ADD that gets the only free address.
func (m *machine) replace(n int) {
	path := filepath.Join(m.dir, fmt.Sprint("10.1.0.", n))
	require.NoError(m.t, os.Rename(path, filepath.Join(m.scratch, "deleted"))) // keeps the inode, for coarse clocks
	require.NoError(m.t, os.WriteFile(path, encodeRecord(owner(fmt.Sprint("old", n))), 0o600))
}

func hosts(numbers ...int) (addrs []string) {
	for _, n := range numbers {
		addrs = append(addrs, fmt.Sprint("10.1.0.", n))
	}
	return addrs
}

// A wrappedStore has only the methods of the interfaces, like a wrapper for metrics.
type wrappedStore struct{ ipam.Store }

func (s wrappedStore) View(ctx context.Context, fn func(ipam.ReadTx) error) error {
	return s.Store.View(ctx, func(tx ipam.ReadTx) error { return fn(struct{ ipam.ReadTx }{tx}) })
}

func (s wrappedStore) Update(ctx context.Context, fn func(ipam.Tx) error) error {
	return s.Store.Update(ctx, func(tx ipam.Tx) error { return fn(struct{ ipam.Tx }{tx}) })
}

func TestEndedLeasesAreTakenThroughAWrapper(t *testing.T) {
	m := newMachine(t)
	var err error
	m.pool, err = ipam.NewPool(wrappedStore{m.Store}, ipam.PoolOptions{},
		ipam.RangeSet{{Subnet: netip.MustParsePrefix("10.1.0.0/29")}})
	require.NoError(t, err)

	m.reboot()
	assert.ElementsMatch(t, hosts(2, 3, 4, 5, 6), m.drain())
}

func TestOnlyEndedLeasesAreTaken(t *testing.T) {
	all := hosts(2, 3, 4, 5, 6)
	look := func(m *machine) { assert.Empty(m.t, has(m.t, m.pool, "unknown")) } // builds the index
	back := func(m *machine) { allocate(m.t, m.pool, "old4") }
	reboot := (*machine).reboot
	replace := func(m *machine) { m.replace(4) }
	other := func(m *machine) { put(m.t, m.Store, "10.9.0.1", "other\r\neth0") }
	loseIndex := func(m *machine) { require.NoError(m.t, os.RemoveAll(m.scratch)) }

	type steps = []func(*machine)
	for name, c := range map[string]struct {
		steps steps
		want  []string
	}{
		"no reboot":                     {steps{other, look}, nil},
		"a reboot":                      {steps{reboot}, all},
		"two reboots":                   {steps{reboot, back, reboot}, all},
		"another program came first":    {steps{reboot, other}, all},
		"the index is rebuilt":          {steps{reboot, look, other}, all},
		"a container returns":           {steps{reboot, back}, hosts(2, 3, 5, 6)},
		"it returns to a valid index":   {steps{reboot, look, back}, hosts(2, 3, 5, 6)},
		"it returns before a rebuild":   {steps{reboot, look, back, other}, hosts(2, 3, 5, 6)},
		"it returns by host-local":      {steps{reboot, replace}, hosts(2, 3, 5, 6)},
		"by host-local, after our look": {steps{reboot, look, replace}, hosts(2, 3, 5, 6)},
		"by host-local, a boot ago":     {steps{reboot, replace, look, reboot}, all},
		"the index is lost":             {steps{reboot, loseIndex}, nil},
		"it is lost after a return":     {steps{reboot, back, loseIndex}, nil},
		"it was lost a boot ago":        {steps{loseIndex, back, reboot}, all},
		"another machine":               {steps{reboot, func(m *machine) { m.name += "-other" }}, nil},
		"a network file system":         {steps{reboot, func(m *machine) { m.remote = true }}, nil},

		"another machine was here": {steps{func(m *machine) {
			m.reboot()
			own := m.name
			m.name += "-other"
			look(m)
			id, _, _ := boot()
			m.name, m.boot = own, bootedAt(id, time.Now().Add(time.Hour))
		}}, nil},
		"it returns without an index": {steps{func(m *machine) {
			m.boot = noBoot
			back(m)
		}, reboot}, nil},
		"a container with its own boot ID": {steps{func(m *machine) {
			m.boot = bootedAt("of a container", time.Now().Add(-time.Hour))
		}}, nil},
		"the clock starts in the past": {steps{func(m *machine) {
			for _, name := range all {
				require.NoError(m.t, os.Chtimes(filepath.Join(m.dir, name), time.Time{}, time.Now().Add(24*time.Hour)))
			}
			require.NoError(m.t, os.Remove(m.indexPath())) // the mtime may be part of a file's identity
			look(m)
			m.boot = bootedAt("without a battery", time.Now())
		}}, all},
		"an administrator's file": {steps{func(m *machine) {
			require.NoError(m.t, os.Remove(filepath.Join(m.dir, "10.1.0.4")))
			put(m.t, m.Store, "10.1.0.4", "printer")
		}, look, reboot}, hosts(2, 3, 5, 6)},
	} {
		t.Run(name, func(t *testing.T) {
			m := newMachine(t)
			for _, step := range c.steps {
				step(m)
			}

			stale, err := m.Stale(t.Context())
			require.NoError(t, err)
			var listed []string
			for _, r := range stale {
				listed = append(listed, r.Address.String())
			}
			assert.Equal(t, c.want, listed)
			assert.Equal(t, c.want, m.drain())
		})
	}
}

func TestFreeAddressesComeBeforeEndedLeases(t *testing.T) {
	m := newMachine(t)
	require.NoError(t, m.pool.Release(t.Context(), "", owner("old5")))
	m.reboot()
	assert.Equal(t, hosts(5, 6, 2, 3, 4), m.drain())
}

func TestEndedLeasesOfBothFamilies(t *testing.T) {
	m := newMachine(t, "fd00::/125") // has one address more
	m.reboot()
	allocate(t, m.pool, "old3")
	assert.Equal(t, hosts(2, 4, 5, 6), m.drain())

	leases := leasesOf(t, m.Store)
	assert.Equal(t, owner("old3"), leases[netip.MustParseAddr("10.1.0.3")])
	assert.Equal(t, owner("old3"), leases[netip.MustParseAddr("fd00::3")])
	assert.Equal(t, owner("new1-1"), leases[netip.MustParseAddr("fd00::2")])
}

func TestARequestTakesAnEndedLease(t *testing.T) {
	m := newMachine(t, "fd00::/64")
	request := func(id string, texts ...string) error {
		var opts ipam.Options
		for _, text := range texts {
			opts.Requested = append(opts.Requested, netip.MustParseAddr(text))
		}
		_, err := m.pool.Allocate(t.Context(), owner(id), opts)
		return err
	}
	m.reboot()
	allocate(t, m.pool, "old3")

	before := leasesOf(t, m.Store)
	require.ErrorIs(t, request("web", "10.1.0.3"), ipam.ErrTaken)
	require.ErrorIs(t, request("web", "10.1.0.5", "fd00::3"), ipam.ErrTaken)
	require.Equal(t, before, leasesOf(t, m.Store), "a call that fails takes nothing")

	require.NoError(t, request("web", "10.1.0.5", "fd00::4"))
	require.ErrorIs(t, request("db", "10.1.0.5"), ipam.ErrTaken)

	require.NoError(t, m.pool.Release(t.Context(), "", owner("old5")), "a late DEL")
	assert.Equal(t, owner("web"), leasesOf(t, m.Store)[netip.MustParseAddr("10.1.0.5")])
}

// Neither taking an ended lease nor finding none reads more files in a larger range.
func TestCostOfAFullRange(t *testing.T) {
	const size = 1022
	for _, proven := range []bool{true, false} {
		m := &machine{Store: newStore(t, Options{}), faultySystem: newProbe(), t: t}
		m.sys = m
		fillStore(t, m.Store, size)
		ranges := ipam.RangeSet{{
			Subnet: netip.MustParsePrefix("10.0.0.0/16"),
			Start:  netip.MustParseAddr("10.0.1.0"), End: netip.MustParseAddr("10.0.4.253"),
		}}
		pool, err := ipam.NewPool(m.Store, ipam.PoolOptions{}, ranges)
		require.NoError(t, err)

		m.reboot()
		m.remote = !proven
		_ = pool.Status(t.Context()) // builds the index

		for n := range 300 { // past the end of a chunk
			m.reset()
			assert.Equal(t, proven, pool.Status(t.Context()) == nil)
			_, err := pool.Allocate(t.Context(), owner(fmt.Sprint("new", n)), ipam.Options{})
			require.Equal(t, proven, err == nil, err)
			require.Zero(t, m.calls["list"])
			require.LessOrEqual(t, m.leases, 2*maxDoubts)
		}
	}
}

func TestStaleOfAnAbsentDirectory(t *testing.T) {
	absent := newStore(t, Options{})
	found, err := absent.Stale(t.Context())
	require.NoError(t, err)
	assert.Empty(t, found)
	assert.NoDirExists(t, absent.dir)
}
