package flock

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const pause = time.Millisecond

func TestLock(t *testing.T) {
	if !Supported {
		_, err := Lock(t.Context(), pause, func() (*os.File, error) { panic("opened") })
		require.ErrorIs(t, err, errors.ErrUnsupported)
		return
	}
	dir := t.TempDir()
	path := filepath.Join(dir, "lock")
	openFile := func() (*os.File, error) { return os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600) }
	openDir := func() (*os.File, error) { return os.Open(dir) }

	for name, open := range map[string]func() (*os.File, error){"file": openFile, "directory": openDir} {
		t.Run("a held "+name+" is free after Unlock", func(t *testing.T) {
			held, err := Lock(t.Context(), pause, open)
			require.NoError(t, err)
			_, err = TryLock(open)
			require.ErrorIs(t, err, ErrHeld)
			for _, take := range []func(context.Context, time.Duration,
				func() (*os.File, error)) (*os.File, error){Lock, RLock} {
				ctx, cancel := context.WithTimeout(t.Context(), 10*pause)
				_, err = take(ctx, pause, open)
				cancel()
				require.ErrorIs(t, err, context.DeadlineExceeded)
				require.ErrorContains(t, err, "wait for lock "+held.Name())
			}
			Unlock(held)
			held, err = TryLock(open)
			require.NoError(t, err)
			Unlock(held)
		})
	}
	t.Run("readers share a lock", func(t *testing.T) {
		a, err := RLock(t.Context(), pause, openFile)
		require.NoError(t, err)
		b, err := RLock(t.Context(), pause, openFile)
		require.NoError(t, err)
		require.False(t, Alone(a))
		Unlock(a)
		_, err = TryLock(openFile)
		require.ErrorIs(t, err, ErrHeld)
		require.True(t, Alone(b))
		ended, end := context.WithCancel(t.Context())
		end()
		_, err = RLock(ended, pause, openFile)
		require.ErrorIs(t, err, ErrHeld, "it is exclusive now")
		Unlock(b)
	})
	t.Run("a copy in a child does not keep the lock", func(t *testing.T) {
		held, err := TryLock(openFile)
		require.NoError(t, err)
		child := exec.CommandContext(t.Context(), "cat")
		child.ExtraFiles = []*os.File{held}
		end, err := child.StdinPipe()
		require.NoError(t, err)
		require.NoError(t, child.Start())
		Unlock(held)
		again, err := TryLock(openFile)
		require.NoError(t, err)
		Unlock(again)
		require.NoError(t, end.Close())
		require.NoError(t, child.Wait())
	})
	t.Run("an error of open is returned", func(t *testing.T) {
		_, err := Lock(t.Context(), pause, func() (*os.File, error) { return os.Open(filepath.Join(dir, "absent")) })
		require.ErrorIs(t, err, fs.ErrNotExist)
	})
	Unlock(nil)
}

// Each holder removes the lock file, so every waiter has opened a removed file when it gets the lock.
func TestRemovedFile(t *testing.T) {
	if !Supported {
		return
	}
	path := filepath.Join(t.TempDir(), "lock")
	open := func() (*os.File, error) { return os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600) }
	var inside sync.Mutex
	var all sync.WaitGroup
	for range 8 {
		all.Go(func() {
			for range 50 {
				f, err := Lock(t.Context(), pause, open)
				if !assert.NoError(t, err) {
					return
				}
				alone := inside.TryLock()
				assert.True(t, alone, "two hold the lock")
				assert.True(t, InPlace(f))
				if alone {
					inside.Unlock()
				}
				assert.NoError(t, os.Remove(path))
				assert.False(t, InPlace(f))
				Unlock(f)
			}
		})
	}
	all.Wait()
}

// Hundreds of waiters must leave the processor to the holder.
func TestLongWaitPollsRarely(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, attempts := t.TempDir(), 0
		open := func() (*os.File, error) { attempts++; return os.Open(dir) }
		held, err := TryLock(open)
		require.NoError(t, err)
		time.AfterFunc(time.Minute, func() { Unlock(held) })
		began := time.Now()
		f, err := Lock(t.Context(), 32*time.Millisecond, open)
		require.NoError(t, err)
		Unlock(f)
		require.Less(t, attempts, 250)
		require.Less(t, time.Since(began), time.Minute+time.Second)
	})
}
