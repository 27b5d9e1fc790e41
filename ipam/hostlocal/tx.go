package hostlocal

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal/internal/index"
)

// A tx is a transaction: one use of the lease directory while its lock is held.
//
// The lease files are authoritative, and the index is a cache of them. To detect changes by other programs, we set the
// directory's mtime to a random time in the past, the stamp, and save that in the index. If they differ, it is stale.
type tx struct {
	store           *Store
	lockedExclusive bool // the lock is exclusive, so this tx may write the index
	updating        bool // it serves Update, not View
	node            index.Node

	loadedIndex    *index.Index // nil: not read yet
	indexFile      handle       // nil: not open
	indexFileStale bool         // don't load the index file, and delete it at the end unless it is rebuilt
	savedStamp     time.Time    // the stamp of the index on disk; zero: unreadable

	// stamp is the directory's mtime, as this tx found it or last set it. If it is zero, this tx
	// neither saves the index nor sets the mtime.
	stamp time.Time

	released bool                     // entries were removed: the directory must be synced
	fresh    map[netip.Addr]time.Time // addresses that this tx reserved, with their previous release times

	// These are synced after the tx has ended. That includes existing leases, because a process that was killed may not
	// have synced its reservations.
	reserved []ipam.Reservation // by this transaction, with Options.LateSync
	found    []ipam.Reservation // by Owned
}

var _ ipam.Tx = (*tx)(nil)

// These are the values of begin's exclusive argument.
const sharedLock, exclusiveLock = false, true

// begin starts a transaction under the lock that the caller has taken.
func (s *Store) begin(exclusive bool) *tx {
	t := &tx{store: s, lockedExclusive: exclusive, node: index.Node{Now: time.Now(), Rest: s.Rest()}}
	if id, began, err := s.boot(); err == nil {
		t.node.Boot, t.node.Began = id, began
		t.node.Host = s.sys.Hostname()
	}
	return t
}

func (t *tx) sys() system { return t.store.sys }

func (t *tx) path(name string) string { return filepath.Join(t.store.dir, name) }

// index returns the index on disk if it is valid, otherwise a new index from all files. The new
// index is kept if the lock is exclusive.
func (t *tx) index() (*index.Index, error) {
	if t.openIndex() {
		return t.loadedIndex, nil
	}

	if t.lockedExclusive && t.stamp.IsZero() {
		t.stampDir()
	}
	x, err := t.scan()
	if err != nil {
		return nil, err
	}

	t.loadedIndex = x
	if !t.stamp.IsZero() {
		t.indexFileStale = false
	}
	return x, nil
}

// openIndex reports whether t.loadedIndex is usable, and loads it from disk if necessary. It never builds an index.
// The file is valid if it was saved in this boot, is not due for a rescan, and has the directory's mtime as its stamp.
func (t *tx) openIndex() bool {
	if t.loadedIndex != nil {
		return true
	}
	if t.indexFileStale {
		return false
	}

	x := t.onDisk()
	if x == nil || t.node.Boot == "" {
		return false
	}
	info, err := t.sys().Stat(t.store.dir)
	if err != nil || !info.ModTime().Equal(x.Stamp()) {
		return false
	}
	if !x.OfBoot(t.node.Boot) {
		t.node.Untouched = true
		return false
	}
	if needsRescan(x.Revisit(), t.node.Now) {
		return false
	}

	t.loadedIndex = x
	if t.lockedExclusive {
		t.stamp = x.Stamp() // from here on, this tx keeps the index file up to date
	}
	return true
}

// onDisk returns the index on disk, valid or not; nil if it cannot be read.
func (t *tx) onDisk() *index.Index {
	if t.indexFile == nil {
		flag := os.O_RDONLY
		if t.lockedExclusive {
			flag = os.O_RDWR
		}
		f, err := t.sys().Open(t.store.indexPath(), flag, 0)
		if err != nil {
			return nil
		}
		t.indexFile = f
	}

	x, err := index.Open(t.indexFile)
	if err != nil {
		return nil
	}
	t.savedStamp = x.Stamp()
	return x
}

// stampDir sets the directory's mtime to a new stamp before an index is built. From then on, any change by another
// program moves the mtime away from the stamp. If the mtime cannot be set or the boot ID is unknown, the index is not
// saved.
func (t *tx) stampDir() {
	t.stamp = time.Time{}
	if t.node.Boot == "" {
		return
	}

	// Try nanoseconds first. A file system with coarser timestamps does not read the same time back.
	for _, coarse := range []bool{false, true} {
		stamp := newStamp(t.node.Now, t.savedStamp, coarse)
		if t.sys().Touch(t.store.dir, stamp) != nil {
			return
		}
		info, err := t.sys().Stat(t.store.dir)
		if err != nil {
			return
		}
		if info.ModTime().Equal(stamp) {
			t.stamp = stamp
			return
		}
	}
}

// change runs call, which creates, renames or removes a file in the lease directory. That moves the directory's mtime,
// so change sets a new stamp afterwards. The index on disk has an older stamp, and is invalid until the end of the
// transaction, also after a crash.
//
// Keep call short: a writer that ignores the lock goes unnoticed between the Stat and the Touch. If call fails after
// changing the directory, the mtime shows the change.
func (t *tx) change(call func() error) error {
	if t.stamp.IsZero() { // this tx does not maintain the index file
		return call()
	}
	if info, err := t.sys().Stat(t.store.dir); err != nil || !info.ModTime().Equal(t.stamp) {
		// The directory may have changed in a way that the index does not show.
		t.abandonIndex()
		return call()
	}

	if err := call(); err != nil {
		return err
	}

	stamp := newStamp(t.node.Now, t.savedStamp, t.coarse())
	if t.sys().Touch(t.store.dir, stamp) != nil {
		t.abandonIndex()
		return nil
	}
	t.stamp = stamp
	return nil
}

// coarse reports whether stampDir had to fall back to whole seconds on this file system.
func (t *tx) coarse() bool { return t.stamp.Nanosecond() == 0 }

// abandonIndex stops maintaining the index on disk. The one in memory stays usable for the rest of this transaction.
func (t *tx) abandonIndex() {
	if !t.stamp.IsZero() {
		t.stamp, t.indexFileStale = time.Time{}, true
	}
}

// dropIndex drops an incorrect index; the next one is built from all files.
func (t *tx) dropIndex() {
	t.abandonIndex()
	t.loadedIndex, t.indexFileStale = nil, true
}

// updateIndex applies a change of the directory to the index, if there is one. It drops the index on an error.
func (t *tx) updateIndex(change func(x *index.Index) error) {
	if t.loadedIndex == nil {
		return
	}

	expired := t.node.Now.Add(-t.node.Rest)
	if t.loadedIndex.Grow(expired) != nil || change(t.loadedIndex) != nil {
		t.dropIndex()
	}
}

// end writes the changes of the index and closes it. Its errors do not fail the operation: without
// an index the next operation reads every file.
func (t *tx) end() {
	if t.saveIndex() != nil || t.indexFileStale {
		_ = t.sys().Remove(t.store.indexPath())
	}
	if t.indexFile != nil {
		_ = t.indexFile.Close() // writes through it were checked
	}
}

func (t *tx) saveIndex() error {
	if t.loadedIndex == nil || t.stamp.IsZero() {
		return nil
	}
	if !t.loadedIndex.InMemory() && t.loadedIndex.Stamp().Equal(t.stamp) {
		return nil
	}

	image, err := t.loadedIndex.Save(t.node.Boot, t.stamp)
	if err != nil || image == nil {
		return err
	}
	return t.replaceIndex(image)
}

// replaceIndex writes a new index. It is not synced, since it is invalid after the next boot.
func (t *tx) replaceIndex(image []byte) error {
	if err := t.makeScratch(); err != nil {
		return err
	}

	path := t.store.indexPath() + ".new"
	_ = t.sys().Remove(path) // a crash may have left it
	if err := t.write(path, image, notDurable); err != nil {
		return err
	}
	if err := t.sys().Rename(path, t.store.indexPath()); err != nil {
		return errors.Join(fmt.Errorf("write lease index: %w", err), t.sys().Remove(path))
	}
	return nil
}

// scan builds an index in memory by reading every file.
func (t *tx) scan() (*index.Index, error) {
	names, err := t.names()
	if err != nil {
		return nil, err
	}

	var leases []index.Lease
	var torn time.Time // when the first young empty file will count as torn
	incomplete := false
	for _, name := range names {
		addr, ok := addrOf(name)
		if !ok {
			continue
		}
		r, err := t.read(name)
		if outOfResources(err) {
			return nil, err
		}
		if errors.Is(err, fs.ErrNotExist) || (err == nil && r.torn()) {
			continue
		}

		if old := r.written.Add(tornAge); r.empty && (torn.IsZero() || old.Before(torn)) {
			torn = old
		}
		incomplete = incomplete || retryable(err)
		leases = append(leases, t.describe(addr, r.owner))
	}

	if incomplete {
		t.stamp = time.Time{} // don't save this index: the next scan may read more
	}

	slices.SortFunc(leases, func(a, b index.Lease) int { return a.Addr.Compare(b.Addr) })
	same := func(a, b index.Lease) bool { return a.Addr == b.Addr } // a file replaced meanwhile may be listed twice
	return index.Build(slices.CompactFunc(leases, same), torn, t.onDisk(), t.node)
}

// needsRescan reports whether an empty file that was young at the last scan is torn by now. It also
// returns true after the clock was set back.
func needsRescan(torn, now time.Time) bool {
	return !torn.IsZero() && (!now.Before(torn) || now.Before(torn.Add(-2*tornAge)))
}

// names returns the names in the directory; a directory that does not exist is empty.
func (t *tx) names() ([]string, error) {
	names, err := t.sys().Names(t.store.dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("list leases: %w", err)
	}
	return names, nil
}

// stampAge is the largest age of a stamp. A stamp is in the past, so that a present change never
// has the same time. It is recent, so that a listing of the directory still shows when the
// directory was used.
const stampAge = time.Hour

// coarsest is the coarsest timestamp resolution of any file system.
const coarsest = 2 * time.Second

// newStamp returns a random time: to the nanosecond, or to two seconds for coarse file systems. It
// differs from old even after such a file system has truncated it.
func newStamp(now, old time.Time, coarse bool) time.Time {
	at := old
	for at.Sub(old).Abs() < coarsest {
		at = now.Add(-coarsest - rand.N(stampAge))
		if coarse {
			at = at.Truncate(coarsest)
		}
	}

	if !coarse && at.Nanosecond()%10 == 0 {
		// A file system with less than nanosecond resolution could store this stamp exactly by chance, but not the next.
		at = at.Add(1)
	}
	return at.Round(0) // strips the monotonic clock reading
}
