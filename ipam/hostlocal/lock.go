package hostlocal

import (
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/internal/flock"
)

// lockPause is the longest pause between attempts. Dozens of plugins may wait, and more frequent
// attempts would take the processors away from the holder.
const lockPause = 32 * time.Millisecond

// lockExclusive creates the lock file if necessary, as the reference plugin does.
func lockExclusive(ctx context.Context, path string) (*os.File, error) {
	return flock.Lock(ctx, lockPause, func() (*os.File, error) { return openLock(path, os.O_CREATE) })
}

// lockShared returns an error matching fs.ErrNotExist if the directory has not been
// written yet.
func lockShared(ctx context.Context, path string) (*os.File, error) {
	return flock.RLock(ctx, lockPause, func() (*os.File, error) { return openLock(path, 0) })
}

// openLock opens a regular file, without waiting for the other end of a pipe.
func openLock(path string, flag int) (*os.File, error) {
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK|flag, 0o750)
	if err != nil && !errors.Is(err, syscall.EISDIR) {
		return nil, fmt.Errorf("open lock: %w", err)
	}
	if err == nil {
		if info, statErr := f.Stat(); statErr == nil && info.Mode().IsRegular() {
			return f, nil
		}
		_ = f.Close()
	}
	return nil, fmt.Errorf("open lock: %s is not a regular file; remove it", path)
}
