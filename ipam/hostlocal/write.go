package hostlocal

import (
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal/internal/index"
)

// Reserve implements [ipam.Tx]. It refuses an owner with a node or a pod.
func (t *tx) Reserve(addr netip.Addr, o ipam.Owner) (bool, error) {
	if o != o.Attachment() {
		return false, fmt.Errorf("%w: host-local's file format cannot store the node and pod of %s; leave both empty, "+
			"because the directory belongs to one node", errors.ErrUnsupported, o)
	}
	content := encodeRecord(o)
	if len(content) > maxRecord {
		return false, fmt.Errorf("%w: a record can hold %d bytes, but this one needs %d; use shorter names",
			ipam.ErrInvalidOwner, maxRecord, len(content))
	}

	t.ensureIndex()
	name := addr.String()
	r, err := t.read(name)
	absent := errors.Is(err, fs.ErrNotExist)
	switch {
	case retryable(err) && !r.exists: // every other address would count as taken for the same reason
		return false, fmt.Errorf("reserve %s: %w", addr, err)
	case r.exists && !r.torn():
		t.verifyAddr(addr, true) // the index must have it as taken, too
		return false, nil
	}

	ok, err := t.placeFile(name, content, absent)
	if err != nil {
		return false, fmt.Errorf("reserve %s: %w", addr, err)
	}
	if ok {
		t.noteReserved(addr, o)
	}
	return ok, nil
}

// ensureIndex opens or builds the index before a change, if an index can be kept.
func (t *tx) ensureIndex() {
	if t.openIndex() {
		return
	}

	t.stampDir()
	if !t.stamp.IsZero() {
		_, _ = t.index() // the caller gets the same error
	}
}

func (t *tx) noteReserved(addr netip.Addr, o ipam.Owner) {
	if t.store.lateSync {
		t.reserved = append(t.reserved, ipam.Reservation{Address: addr, Owner: o})
	}

	t.updateIndex(func(x *index.Index) error {
		before, err := x.Take(addr, o.ContainerID)
		if t.fresh == nil {
			t.fresh = map[netip.Addr]time.Time{}
		}
		t.fresh[addr] = before
		if err != nil || o.ContainerID == "" {
			return err
		}
		return x.Renew(t.describe(addr, o), t.node)
	})
}

// placeFile puts a complete file under a name, durably unless the store syncs late. It creates an absent name with
// link(2), and returns false if another writer was faster. It replaces a torn file with rename(2).
func (t *tx) placeFile(name string, content []byte, absent bool) (bool, error) {
	prepared, err := t.prepare(content, !t.store.lateSync)
	if err != nil {
		return false, err
	}
	defer func() { _ = t.sys().Remove(prepared) }() // a later writer can remove it

	path := t.path(name)
	err = t.change(func() error {
		if !absent {
			return t.sys().Rename(prepared, path)
		}
		return t.sys().Link(prepared, path)
	})
	if cannotPlaceAtomically(err) {
		err = t.change(func() error { return t.create(path, content, absent) })
	}
	if errors.Is(err, fs.ErrExist) {
		return false, nil
	}
	if err != nil || t.store.lateSync {
		return err == nil, err
	}

	if err := t.syncDir(); err != nil {
		return false, errors.Join(err, t.change(func() error { return t.sys().Remove(path) }))
	}
	return true, nil
}

// cannotPlaceAtomically reports whether link(2) or rename(2) failed because a prepared file cannot be moved into the
// lease directory: that is on another mount than the scratch directory, or its file system lacks hard links.
func cannotPlaceAtomically(err error) bool {
	return errors.Is(err, syscall.EXDEV) || errors.Is(err, syscall.EPERM) || errors.Is(err, errors.ErrUnsupported)
}

// create creates a file under its own name, as the reference plugin does: a crash during the call
// leaves a torn file. Unless absent is set, it first removes the existing file.
func (t *tx) create(path string, content []byte, absent bool) error {
	if !absent {
		if err := t.sys().Remove(path); err != nil {
			return err
		}
	}
	return t.write(path, content, !t.store.lateSync)
}

// notDurable tells write and prepare to skip fsync(2).
const notDurable = false

// write creates a file that must not exist. If durable is set, it syncs the file, unless the store has NoSync.
func (t *tx) write(path string, content []byte, durable bool) error {
	f, err := t.sys().Open(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}

	_, err = f.WriteAt(content, 0)
	if err == nil && durable && !t.store.noSync {
		err = f.Sync()
	}
	if err = errors.Join(err, f.Close()); err != nil {
		return errors.Join(err, t.sys().Remove(path))
	}
	return nil
}

// prepare writes a file in the scratch directory. The lock makes its fixed name safe. A file that
// a crash left there is removed and never opened, because it may be a hard link to a lease.
func (t *tx) prepare(content []byte, durable bool) (string, error) {
	path := t.store.preparedPath()
	err := t.write(path, content, durable)
	if err == nil {
		return path, nil
	}

	if errors.Is(err, fs.ErrNotExist) {
		err = t.makeScratch()
	} else if errors.Is(err, fs.ErrExist) {
		err = t.sys().Remove(path)
	}
	if err != nil {
		return "", err
	}
	return path, t.write(path, content, durable)
}

func (t *tx) makeScratch() error {
	if err := t.sys().MakeDir(t.store.scratch, 0o700); err != nil {
		return fmt.Errorf("create scratch directory: %w", err)
	}
	return nil
}

// Release implements [ipam.Tx]. An unreadable record stays, because its owner is unknown; Release
// then fails only if another attempt may succeed.
func (t *tx) Release(addr netip.Addr, o ipam.Owner) error {
	t.ensureIndex()
	r, err := t.read(addr.String())
	if retryable(err) {
		return err
	}
	if err != nil || r.owner != o {
		return nil
	}

	err = t.change(func() error { return t.sys().Remove(t.path(addr.String())) })
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	t.released = true
	if !r.torn() {
		t.noteReleased(addr, o)
	}
	return nil
}

// noteReleased starts the quarantine of addr. An address that the same transaction reserved keeps
// its earlier release time.
func (t *tx) noteReleased(addr netip.Addr, o ipam.Owner) {
	t.updateIndex(func(x *index.Index) error {
		at, fresh := t.fresh[addr]
		if !fresh && t.store.rest > 0 {
			at = time.Now()
		}
		delete(t.fresh, addr)
		return x.Release(addr, o.ContainerID, at)
	})
}

// SetLast implements [ipam.Tx]. The value is only a hint, so it is not synced.
func (t *tx) SetLast(set int, addr netip.Addr) error {
	err := t.setLast(t.path(lastName(set)), []byte(addr.String()))
	if err != nil {
		return fmt.Errorf("record last reserved address of range set %d: %w", set, err)
	}
	return nil
}

// setLast writes a last_reserved_ip file, which tells the next allocation where to continue the round robin. It
// overwrites the file in place if possible, or else renames a new file over it, or as a last resort recreates it.
func (t *tx) setLast(path string, content []byte) error {
	if t.overwrite(path, content) {
		return nil
	}

	t.openIndex() // so that change keeps a valid index valid
	prepared, err := t.prepare(content, notDurable)
	if err != nil {
		return err
	}
	err = t.change(func() error { return t.sys().Rename(prepared, path) })
	if !cannotPlaceAtomically(err) {
		return err
	}

	_, statErr := t.sys().Lstat(path)
	return t.change(func() error {
		absent := errors.Is(statErr, fs.ErrNotExist)
		return errors.Join(t.create(path, content, absent), t.sys().Remove(prepared))
	})
}

// overwrite replaces the content of a file with one write, if possible. On ext4, a rename over the
// file would wait for the disk.
func (t *tx) overwrite(path string, content []byte) bool {
	info, err := t.sys().Lstat(path)
	if err != nil || !info.Mode().IsRegular() || info.Size() > int64(len(content)) {
		return false
	}

	f, err := t.sys().Open(path, os.O_WRONLY, 0)
	if err != nil {
		return false
	}
	_, err = f.WriteAt(content, 0)
	return errors.Join(err, f.Close()) == nil
}

// sync makes an ended transaction durable. It does not need the lock.
func (t *tx) sync() error {
	leases := slices.Concat(t.reserved, t.found)
	unchanged := len(leases) == 0 && !t.released
	if t.store.noSync || unchanged {
		return nil
	}

	for _, r := range leases {
		f, err := t.sys().Open(t.path(r.Address.String()), os.O_RDONLY, 0)
		if err == nil {
			err = errors.Join(f.Sync(), f.Close())
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) { // the lease may have been released since
			return err
		}
	}
	return t.syncDir()
}

// syncDir syncs the names in the directory to disk.
func (t *tx) syncDir() error {
	if t.store.noSync {
		return nil
	}
	return t.sys().SyncDir(t.store.dir)
}
