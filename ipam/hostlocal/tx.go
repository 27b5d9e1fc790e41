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

// tx is the directory while its lock is held.
type tx struct {
	store *Store
	alone bool // the lock is exclusive: the index may be maintained
	node  index.Node

	x        *index.Index // nil: not read yet
	file     handle       // of the index; nil: no file
	distrust bool         // the file of the index is invalid
	written  time.Time    // the stamp of the index on disk; zero: unreadable

	// stamp is the time of the directory's last change, as this tx found it or set it last; the
	// zero time: the index is not kept, and the time is not set.
	stamp time.Time

	released bool                     // entries were removed: the directory must be synced
	fresh    map[netip.Addr]time.Time // addresses reserved in it, and their earlier times of release

	// These are synced after the end. A process that was killed may not have synced its reservations.
	reserved []ipam.Reservation // by this transaction, with Options.LateSync
	found    []ipam.Reservation // by Owned
}

var _ ipam.Tx = (*tx)(nil)

func (s *Store) begin(alone bool) *tx {
	t := &tx{store: s, alone: alone, node: index.Node{Now: time.Now(), Rest: s.Rest()}}
	if id, began, err := s.boot(); err == nil {
		t.node.Boot, t.node.Began = id, began
	}
	return t
}

func (t *tx) sys() system { return t.store.sys }

func (t *tx) path(name string) string { return filepath.Join(t.store.dir, name) }

// index returns the index on disk if it is valid, otherwise a new index from all files. The new
// index is kept if the lock is exclusive.
func (t *tx) index() (*index.Index, error) {
	if t.open() {
		return t.x, nil
	}
	if t.alone && t.stamp.IsZero() {
		t.claim()
	}
	x, err := t.scan()
	if err != nil {
		return nil, err
	}
	t.x = x
	if !t.stamp.IsZero() {
		t.distrust = false
	}
	return x, nil
}

// open reports whether an index can be maintained: already read or built, or valid on disk.
func (t *tx) open() bool {
	if t.x != nil {
		return true
	}
	if t.distrust {
		return false
	}
	x := t.onDisk()
	if x == nil || t.node.Boot == "" || due(x.Revisit(), t.node.Now) || !x.OfBoot(t.node.Boot) {
		return false
	}
	info, err := t.sys().Stat(t.store.dir)
	if err != nil || !info.ModTime().Equal(x.Stamp()) {
		return false
	}
	t.x = x
	if t.alone {
		t.stamp = x.Stamp()
	}
	return true
}

// onDisk returns the index on disk, valid or not; nil if it cannot be read.
func (t *tx) onDisk() *index.Index {
	if t.file == nil {
		flag := os.O_RDONLY
		if t.alone {
			flag = os.O_RDWR
		}
		f, err := t.sys().Open(t.store.indexPath(), flag, 0)
		if err != nil {
			return nil
		}
		t.file = f
	}
	x, err := index.Open(t.file)
	if err != nil {
		return nil
	}
	t.written = x.Stamp()
	return x
}

// claim sets the stamp for an index that is about to be built: from here on every change of the
// directory by another program moves its time away from the stamp. If the stamp cannot be set or
// the boot is unknown, the index is not kept.
func (t *tx) claim() {
	t.stamp = time.Time{}
	if t.node.Boot == "" {
		return
	}
	for _, coarse := range []bool{false, true} {
		stamp := newStamp(t.node.Now, t.written, coarse)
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

// change makes one system call that changes the directory, and sets a new stamp for the index in
// memory. The index on disk has an older stamp and is invalid until the end of the transaction,
// also after a crash. A change by a writer that ignores the lock can be missed only between the
// system calls before and after. If the call fails but changed the directory, the time of the
// directory shows the change.
func (t *tx) change(call func() error) error {
	if t.stamp.IsZero() {
		return call()
	}
	if info, err := t.sys().Stat(t.store.dir); err != nil || !info.ModTime().Equal(t.stamp) {
		t.giveUp()
		return call()
	}
	if err := call(); err != nil {
		return err
	}
	stamp := newStamp(t.node.Now, t.written, t.coarse())
	if t.sys().Touch(t.store.dir, stamp) != nil {
		t.giveUp()
		return nil
	}
	t.stamp = stamp
	return nil
}

func (t *tx) coarse() bool { return t.stamp.Nanosecond() == 0 }

// giveUp stops maintaining the index. The index remains usable for the rest of this transaction.
func (t *tx) giveUp() {
	if !t.stamp.IsZero() {
		t.stamp, t.distrust = time.Time{}, true
	}
}

// forget drops an incorrect index; the next one is built from all files.
func (t *tx) forget() {
	t.giveUp()
	t.x, t.distrust = nil, true
}

// note changes the index, if it exists, after the directory has changed.
func (t *tx) note(change func(x *index.Index) error) {
	if t.x != nil && (t.x.Grow(t.node.Now.Add(-t.node.Rest)) != nil || change(t.x) != nil) {
		t.forget()
	}
}

// end writes the changes of the index and closes it. Its errors do not fail the operation: without
// an index the next operation reads every file.
func (t *tx) end() {
	if t.keep() != nil || t.distrust {
		_ = t.sys().Remove(t.store.indexPath())
	}
	if t.file != nil {
		_ = t.file.Close() // writes through it were checked
	}
}

func (t *tx) keep() error {
	if t.x == nil || t.stamp.IsZero() {
		return nil
	}
	if !t.x.InMemory() && t.x.Stamp().Equal(t.stamp) {
		return nil
	}
	image, err := t.x.Save(t.node.Boot, t.stamp)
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
	_ = t.sys().Remove(path) // of a crash
	if err := t.write(path, image, false); err != nil {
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
	var torn time.Time // at which the first young empty file counts as torn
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
		if errors.Is(err, fs.ErrNotExist) || err == nil && r.torn() {
			continue
		}
		if old := r.written.Add(tornAge); r.empty && (torn.IsZero() || old.Before(torn)) {
			torn = old
		}
		incomplete = incomplete || unread(err)
		leases = append(leases, index.Lease{Addr: addr, Container: r.owner.ContainerID, Written: r.written})
	}
	if incomplete {
		t.stamp = time.Time{} // the next scan may read more
	}
	slices.SortFunc(leases, func(a, b index.Lease) int { return a.Addr.Compare(b.Addr) })
	same := func(a, b index.Lease) bool { return a.Addr == b.Addr } // listed twice, being replaced meanwhile
	return index.Build(slices.CompactFunc(leases, same), torn, t.onDisk(), t.node)
}

// due reports whether the empty files that were young at the last look are torn now. It also
// returns true after the clock was set back.
func due(torn, now time.Time) bool {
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

// coarsest is the coarsest resolution of times in a file system.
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
		at = at.Add(1) // one that keeps less than nanoseconds would keep this by chance, and not the next
	}
	return at.Round(0)
}
