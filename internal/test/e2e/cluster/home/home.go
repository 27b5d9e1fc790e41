package home

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/cnikit/cnikit/internal/flock"
)

// Home is the directory of a running cluster, DIR/ID, with its lock.
type Home struct {
	ID   string
	Name string // prefix of namespaces and cgroups
	Dir  string
	lock *os.File
}

const (
	// prefix starts the names of all objects that are visible outside the cluster.
	prefix   = "cnikit-e2e-"
	lockName = "lock"
)

// Open removes the traces of killed clusters and creates a directory.
func Open(ctx context.Context, dir string, groups Hierarchies) (*Home, error) {
	all, err := lockAll(ctx, dir)
	if err != nil {
		return nil, err
	}
	defer flock.Unlock(all)
	if err := sweep(ctx, dir, groups); err != nil {
		return nil, err
	}
	id := strings.ToLower(rand.Text()[:8])
	h := &Home{ID: id, Name: prefix + id, Dir: filepath.Join(dir, id)}
	if err := os.Mkdir(h.Dir, 0o700); err != nil {
		return nil, fmt.Errorf("make directory of cluster: %w", err)
	}
	if h.lock, err = flock.TryLock(lockFile(h.Dir)); err != nil {
		return nil, errors.Join(err, os.RemoveAll(h.Dir))
	}
	return h, nil
}

// Remove removes the cgroups, with the processes in them, and then the directory: as long
// as the directory exists, the next sweep tries again.
func (h *Home) Remove(ctx context.Context, groups Hierarchies) error {
	defer flock.Unlock(h.lock)
	if err := groups.Remove(ctx, h.Name+"-*"); err != nil {
		return err
	}
	return os.RemoveAll(h.Dir)
}

// Sweep removes the directories and cgroups of clusters whose process has ended without
// removing them. It does not change running clusters.
func Sweep(ctx context.Context, dir string) error {
	groups, err := FindHierarchies()
	if err != nil {
		return err
	}
	all, err := lockAll(ctx, dir)
	if err != nil {
		return err
	}
	defer flock.Unlock(all)
	return sweep(ctx, dir, groups)
}

// sweep is called with the lock on all clusters, so that a directory without a lock does
// not belong to a starting cluster.
func sweep(ctx context.Context, dir string, groups Hierarchies) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return fmt.Errorf("sweep %s: %w", dir, err)
	}
	for _, entry := range entries {
		if !entry.IsDir() {
			continue
		}
		left := &Home{ID: entry.Name(), Name: prefix + entry.Name(), Dir: filepath.Join(dir, entry.Name())}
		left.lock, err = flock.TryLock(lockFile(left.Dir))
		if errors.Is(err, flock.ErrHeld) {
			continue
		}
		if err == nil {
			err = left.Remove(ctx, groups)
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("sweep %s: %w", left.Dir, err)
		}
	}
	return nil
}

// lockAll is held while clusters are created and removed.
func lockAll(ctx context.Context, dir string) (*os.File, error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, fmt.Errorf("make directory of clusters: %w", err)
	}
	return flock.Lock(ctx, 100*time.Millisecond, lockFile(dir))
}

// lockFile opens the lock of a directory.
func lockFile(dir string) func() (*os.File, error) {
	return func() (*os.File, error) {
		return os.OpenFile(filepath.Join(dir, lockName), os.O_CREATE|os.O_RDWR, 0o600)
	}
}
