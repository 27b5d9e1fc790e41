package extension

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/datapath/attach"
)

// root is the directory of a running host. It may be removed, or covered by another bpffs.
type root struct {
	path string

	mu    sync.Mutex
	locks []rootLock // an earlier lock applies again if the bpffs that covers it is unmounted
}

// rootLock is an empty attachment that is held open only for the lock on its directory.
type rootLock struct {
	*attach.Attachment
	dir fs.FileInfo
}

// lock waits for the lock, and creates the directories.
func (r *root) lock(ctx context.Context) error {
	const maxOldLocks = 8
	lock, err := attach.Open(ctx, r.path, lockDir) // it also checks the file system and the permissions
	if err != nil {
		return err
	}
	dir, err := os.Stat(filepath.Join(r.path, lockDir))
	if err != nil {
		return errors.Join(err, lock.Close())
	}

	// Leave the oldest locks to the garbage collector, because Close would remove the new lock's directory.
	r.locks = slices.Delete(r.locks, 0, max(0, len(r.locks)-maxOldLocks))
	r.locks = append(r.locks, rootLock{lock, dir})
	return r.makeDirs()
}

func (r *root) makeDirs() error {
	info, err := os.Stat(r.path)
	if err == nil {
		err = os.Chmod(r.path, info.Mode()|0o011) // extensions of other users must reach their operation directories
	}
	if err != nil {
		return err
	}

	return errors.Join(makeDir(filepath.Join(r.path, operationsDir), 0o711),
		makeDir(filepath.Join(r.path, cacheDir), 0o700))
}

func (r *root) locked() bool {
	dir, _ := os.Stat(filepath.Join(r.path, lockDir))
	return slices.ContainsFunc(r.locks, func(l rootLock) bool { return os.SameFile(l.dir, dir) })
}

// restore recreates and locks the root if it was removed or covered. It fails if another host has locked it.
func (r *root) restore(ctx context.Context) (restored bool, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if !r.locked() {
		ctx, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
		defer cancel()
		if err = r.lock(ctx); errors.Is(err, context.DeadlineExceeded) {
			err = errors.New("another process has locked it: stop that process, or give it another root")
		}
		return err == nil, err
	}

	for _, dir := range []string{operationsDir, cacheDir} {
		if _, err := os.Stat(filepath.Join(r.path, dir)); err != nil {
			return true, r.makeDirs()
		}
	}
	return false, nil
}

func (r *root) unlock() {
	r.mu.Lock()
	defer r.mu.Unlock()
	defer func() { r.locks = nil }()

	if _, err := os.Stat(filepath.Join(r.path, lockDir)); err == nil && !r.locked() {
		return // Close would remove the lock of another host
	}
	for _, l := range r.locks {
		_ = l.Close()
	}
}

// skipCacheCheck tells restoreRoot not to check the cache's pins if the root is intact.
const skipCacheCheck = false

// restoreRoot restores the root. If that was necessary, or if checkCache is set, it also restores the cache's pins. The
// error appears in the status, too.
func (h *Host) restoreRoot(ctx context.Context, checkCache bool) error {
	restored, err := h.root.restore(ctx)
	if err == nil && (restored || checkCache) {
		var entries bool
		entries, err = h.cache.restore()
		restored = restored || entries
	}
	if err != nil {
		err = fmt.Errorf("restore the pins in %s: %w", h.opts.Root, err)
	}

	h.mu.Lock()
	before := h.rootErr
	h.rootErr = err
	h.mu.Unlock()

	if err == nil && restored {
		h.repaired("", errPinsGone)
	} else if err != nil && before == nil && ctx.Err() == nil {
		h.emit(Event{Reason: Changed, Err: err})
	}
	return err
}

// rootWorks reports whether the last call of restoreRoot has succeeded.
func (h *Host) rootWorks() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.rootErr == nil
}

var errPinsGone = errors.New("pins were removed, or hidden by another bpffs mount")

func (h *Host) repaired(attachment string, fault error) {
	h.repairs.Add(1)
	h.emit(Event{Reason: Repaired, Attachment: attachment, Err: fault})
}

// Remove detaches all programs of the host with this root, and removes its pins. It waits while the host runs.
// A missing root is not an error.
func Remove(ctx context.Context, root string) error {
	if _, err := os.Stat(root); errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	lock, err := attach.Open(ctx, root, lockDir)
	if err == nil {
		err = errors.Join(removeLocked(ctx, root), lock.Close())
	}
	if err != nil {
		return fmt.Errorf("remove extension host: %w", err)
	}

	_ = os.Remove(root) // it may be a mount point, or have foreign pins
	return nil
}

func removeLocked(ctx context.Context, root string) error {
	found, err := attach.List(filepath.Join(root, attachmentsDir))
	for _, s := range found {
		a, failed := attach.Open(ctx, filepath.Join(root, attachmentsDir), s.Name)
		if failed == nil {
			failed = errors.Join(a.Detach(), a.Close())
		}
		err = errors.Join(err, failed)
	}

	for _, dir := range []string{attachmentsDir, operationsDir, cacheDir, mapsDir} {
		if err == nil {
			err = os.RemoveAll(filepath.Join(root, dir))
		}
	}
	return err
}
