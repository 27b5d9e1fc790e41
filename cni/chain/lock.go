package chain

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/flock"
)

const (
	locksDir = "locks"
	// lockPause is the typical pause between attempts to take a lock, a fraction of a typical ADD's duration.
	lockPause = 10 * time.Millisecond
	// containerPrefix begins the names of the lock files that exist only while they are held.
	containerPrefix = "container-"
)

// runLocked runs an operation once it holds the locks. DEL and CHECK also run if the lock files cannot be created:
// a full or read-only disk must not keep containers attached.
func (x run) runLocked(ctx context.Context, command cni.Command, operation func(context.Context) error) error {
	return x.observe(ctx, command, "", func(ctx context.Context) error {
		held := locks{dir: x.dir(locksDir)}
		defer held.release()
		switch err := x.lock(ctx, command, &held); {
		case err == nil:
		case errors.Is(err, flock.ErrHeld), command == cni.CommandAdd, command == cni.CommandGC:
			return fmt.Errorf("%s network %s: %w", command, x.list.Name, err)
		default:
			x.Log.Warn("running without locks", "command", string(command), "attachment", x.call, "error", err)
		}

		return operation(context.WithValue(ctx, lockedKey{held.dir}, true))
	})
}

// lockedKey marks the context of an operation that holds locks in a directory.
type lockedKey struct{ dir string }

// nested reports whether the Runner works inside a plugin, built in or executed, whose caller may hold the locks of the
// same directory.
func (r Runner) nested(ctx context.Context) bool {
	return ctx.Value(lockedKey{r.dir(locksDir)}) != nil || os.Getenv("CNI_COMMAND") != ""
}

// lock takes the locks for a command. A runtime locks the scope "all". A nested Runner would deadlock with its own
// caller there, so it locks only its network's scope. A runtime's GC locks both.
func (x run) lock(ctx context.Context, command cni.Command, held *locks) error {
	if !flock.Supported {
		return nil
	}
	if err := makeDir(held.dir); err != nil {
		return err
	}

	scopes := []string{"all", "network-" + shortName(x.list.Name)}
	if x.nested(ctx) {
		scopes = scopes[1:] // skip "all"
	}

	if command != cni.CommandGC {
		return held.lockShared(ctx, scopes[0], x.call.key.containerID)
	}
	for _, scope := range scopes {
		if err := held.lockExclusive(ctx, scope); err != nil {
			return err
		}
	}
	return nil
}

// locks are the file locks of one operation. The kernel releases them when the process exits.
//
// A scope has two files. Operations on containers share SCOPE.work, and GC holds it alone. flock(2) does not prefer a
// waiting writer, so GC first locks SCOPE.gate, which the other callers hold only on their way in.
type locks struct {
	dir       string
	files     []*os.File
	container *os.File
}

// lockShared locks the container exclusively and the scope shared, so it waits for GC but not for other containers.
func (l *locks) lockShared(ctx context.Context, scope, containerID string) (err error) {
	name := containerPrefix + shortName(containerID+"@"+scope)
	if l.container, err = flock.Lock(ctx, lockPause, l.opener(name)); err != nil {
		return fmt.Errorf("lock container %s: %w", containerID, err)
	}

	gate, err := flock.RLock(ctx, lockPause, l.opener(scope+".gate"))
	if err != nil {
		return fmt.Errorf("acquire the lock that blocks GC: %w", err)
	}
	defer flock.Unlock(gate)

	work, err := flock.RLock(ctx, lockPause, l.opener(scope+".work"))
	if err != nil {
		return fmt.Errorf("acquire the lock that blocks GC: %w", err)
	}
	l.files = append(l.files, work)
	return nil
}

// lockExclusive blocks new operations in a scope and waits for the running ones.
func (l *locks) lockExclusive(ctx context.Context, scope string) error {
	for _, name := range []string{scope + ".gate", scope + ".work"} {
		f, err := flock.Lock(ctx, lockPause, l.opener(name))
		if err != nil {
			return fmt.Errorf("acquire the exclusive lock: %w", err)
		}
		l.files = append(l.files, f)
	}
	return nil
}

func (l *locks) opener(name string) func() (*os.File, error) {
	return func() (*os.File, error) { return os.OpenFile(filepath.Join(l.dir, name), os.O_RDWR|os.O_CREATE, 0o600) }
}

func (l *locks) release() {
	if l.container != nil && flock.InPlace(l.container) {
		_ = os.Remove(l.container.Name()) // otherwise GC removes it
	}
	flock.Unlock(l.container)

	for _, f := range slices.Backward(l.files) {
		flock.Unlock(f)
	}
}

// sweepLocks removes the lock files of containers that are not held.
func (r Runner) sweepLocks() {
	l := locks{dir: r.dir(locksDir)}
	files, _ := fs.Glob(os.DirFS(l.dir), containerPrefix+"*") // the pattern is valid
	for _, name := range files {
		l.container, _ = flock.TryLock(l.opener(name))
		l.release()
	}
}
