package install

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/fsnotify/fsnotify"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/reconcile"
)

// patience is the time limit for operations that take milliseconds.
const patience = time.Minute

// A host is a directory with a running engine that observes only after a trigger.
type host struct {
	dir, path string
	rounds    chan reconcile.Round
}

func keep(t *testing.T, dir string) *host {
	t.Helper()
	h := &host{dir: dir, path: filepath.Join(dir, name), rounds: make(chan reconcile.Round, 1000)}
	f, err := NewFiles("files", dir, Options{Names: []string{name}, MakeDir: true})
	require.NoError(t, err)
	f.Replace(map[string]File{name: {Content: []byte("hello")}})
	e, err := reconcile.New(reconcile.Options{
		Targets: []reconcile.Target{f}, Resync: -1, OnRound: func(r reconcile.Round) { h.rounds <- r },
	})
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error)
	go func() { ended <- e.Run(ctx) }()
	go func() { ended <- f.Watch(ctx, e.Trigger) }()
	t.Cleanup(func() {
		cancel()
		require.NoError(t, <-ended)
		require.NoError(t, <-ended)
	})
	return h
}

// requireRepair waits for a round that wrote the file, and checks it.
func (h *host) requireRepair(t *testing.T) {
	t.Helper()
	began := time.Now()
	deadline := time.After(patience)
	for {
		select {
		case r := <-h.rounds:
			content, err := os.ReadFile(h.path)
			info, statErr := os.Lstat(h.path)
			if r.Applied > 0 && err == nil && statErr == nil && string(content) == "hello" && info.Mode() == 0o644 {
				t.Logf("repaired after %v", time.Since(began).Round(time.Microsecond))
				return
			}
		case <-deadline:
			t.Fatalf("not repaired within %s", patience)
		}
	}
}

// quiet waits for the end of the observations that the engine's own writes trigger, so that they do not repair the
// drift instead of an event.
func (h *host) quiet() {
	for {
		select {
		case <-h.rounds:
		case <-time.After(50 * time.Millisecond):
			return
		}
	}
}

// removeDir removes the directory, and retries if the engine repairs a file during the removal.
func (h *host) removeDir() error {
	for {
		if err := os.RemoveAll(h.dir); !errors.Is(err, unix.ENOTEMPTY) {
			return err
		}
	}
}

func TestDriftIsRepairedByEvents(t *testing.T) {
	for _, tc := range []struct {
		rule  string
		drift func(h *host) error
	}{
		{"deleted", func(h *host) error { return os.Remove(h.path) }},
		{"truncated", func(h *host) error { return os.Truncate(h.path, 0) }},
		{"written to", func(h *host) error { return os.WriteFile(h.path, []byte("jello"), 0o644) }},
		{"mode changed", func(h *host) error { return os.Chmod(h.path, 0o600) }},
		{"renamed away", func(h *host) error { return os.Rename(h.path, h.path+".bak") }},
		{"renamed over", func(h *host) error {
			if err := os.WriteFile(h.path+".new", []byte("new"), 0o644); err != nil {
				return err
			}
			return os.Rename(h.path+".new", h.path)
		}},
		{"directory deleted", func(h *host) error { return h.removeDir() }},
		{"directory deleted and recreated", func(h *host) error {
			if err := h.removeDir(); err != nil {
				return err
			}
			if err := os.Mkdir(h.dir, 0o755); !errors.Is(err, fs.ErrExist) { // the engine may be faster
				return err
			}
			return nil
		}},
		{"directory renamed away", func(h *host) error { return os.Rename(h.dir, h.dir+".bak") }},
		{"directory above renamed away", func(h *host) error {
			return os.Rename(filepath.Dir(h.dir), filepath.Dir(h.dir)+".bak")
		}},
	} {
		t.Run(tc.rule, func(t *testing.T) {
			h := keep(t, filepath.Join(t.TempDir(), "cni", "net.d"))
			h.requireRepair(t)
			for range 3 { // repeatedly: the watch must survive the drift
				h.quiet()
				require.NoError(t, tc.drift(h))
				h.requireRepair(t)
				require.NoError(t, os.RemoveAll(h.dir+".bak"))
				require.NoError(t, os.RemoveAll(filepath.Dir(h.dir)+".bak"))
			}
		})
	}
}

// containerd reloads its configuration when a name is moved away in the directory, not when a name is moved in (see the
// package documentation).
func TestWriteFileIsNoticedByContainerd(t *testing.T) {
	dir := t.TempDir()
	containerd, err := fsnotify.NewWatcher()
	require.NoError(t, err)
	defer func() { require.NoError(t, containerd.Close()) }()
	require.NoError(t, containerd.Add(dir))
	require.NoError(t, WriteFile(filepath.Join(dir, name), File{Content: []byte("x")}))
	for {
		select {
		case e := <-containerd.Events:
			if e.Has(fsnotify.Rename) {
				final, ok := tempOf(filepath.Base(e.Name))
				require.True(t, ok)
				require.Equal(t, name, final)
				return
			}
		case <-time.After(patience):
			t.Fatal("no such event")
		}
	}
}

// granted limits the number of inotify instances of this user, for all processes in the user namespace.
func granted(t *testing.T, instances string) {
	t.Helper()
	require.NoError(t, os.WriteFile("/proc/sys/user/max_inotify_instances", []byte(instances), 0))
}

// If other programs use all instances of inotify, files are repaired a little later.
func TestFilesAreWatchedWithoutInotify(t *testing.T) {
	if !testenv.OwnUser(t) {
		return
	}
	granted(t, "0")
	_, err := fsnotify.NewWatcher()
	require.Error(t, err)

	h := keep(t, filepath.Join(t.TempDir(), "cni", "net.d"))
	h.requireRepair(t)
	if !testenv.Everything(t) { // each further repair waits five seconds for a poll
		return
	}
	for range 2 {
		h.quiet()
		require.NoError(t, os.Remove(h.path))
		h.requireRepair(t)
		granted(t, "1") // from the second time on an instance is available again
	}
}
