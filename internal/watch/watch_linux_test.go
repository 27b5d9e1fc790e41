package watch

import (
	"bytes"
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

const name = "10-pods.conflist"

// start runs Files until stop is called.
func start(t *testing.T, log *slog.Logger, files map[string]func()) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan struct{})
	go func() {
		Files(ctx, log, files)
		close(ended)
	}()
	return func() {
		cancel()
		<-ended
	}
}

// A file that is created and deleted between two checks is reported, because its function may
// have written it.
func TestComeAndGone(t *testing.T) {
	above := filepath.Join(t.TempDir(), "cni")
	calls := 0
	w := &watcher{
		log:   slog.New(slog.DiscardHandler),
		files: []*watchedFile{{path: filepath.Join(above, "net.d", name), changed: func() { calls++ }}},
	}
	defer w.close()
	w.updateWatches()
	w.notifyChanged()
	require.Equal(t, 1, calls)
	require.NoError(t, os.MkdirAll(filepath.Join(above, "net.d", name), 0o755))
	require.NoError(t, os.Rename(above, above+".bak"))
	w.wait(t.Context(), time.Minute)
	require.Equal(t, 2, calls)
}

func TestWatchIgnoresOthers(t *testing.T) {
	dir := t.TempDir()
	changed := make(chan struct{}, 100)
	files := map[string]func(){filepath.Join(dir, name): func() { changed <- struct{}{} }}
	stop := start(t, nil, files)
	<-changed // the call at the start

	require.NoError(t, os.WriteFile(filepath.Join(dir, "other.conflist"), []byte("x"), 0o644))
	require.NoError(t, os.Mkdir(filepath.Join(dir, "other"), 0o755))
	require.NoError(t, os.WriteFile(filepath.Join(filepath.Dir(dir), "beside"), nil, 0o644))
	require.NoError(t, os.Mkdir(filepath.Join(dir, name), 0o755)) // the last event, by this test
	<-changed
	require.Empty(t, changed)

	stop()
}

func TestWatchLeavesNoDescriptor(t *testing.T) {
	count := func() int {
		entries, err := os.ReadDir("/proc/self/fd")
		require.NoError(t, err)
		return len(entries)
	}
	dir := filepath.Join(t.TempDir(), "net.d")
	watch := func() {
		changed := make(chan struct{}, 100)
		files := map[string]func(){filepath.Join(dir, name): func() { changed <- struct{}{} }}
		stop := start(t, nil, files)
		<-changed
		require.NoError(t, os.MkdirAll(filepath.Join(dir, name), 0o755)) // it watches again
		<-changed
		require.NoError(t, os.RemoveAll(dir))
		<-changed
		stop()
	}
	watch() // the poller of the runtime opens its own files at the first use
	before := count()
	for range 10 {
		watch()
	}
	require.Equal(t, before, count())
}

func TestFilesShareOneInstanceOfInotify(t *testing.T) {
	if !testenv.OwnUser(t) {
		return
	}
	require.NoError(t, os.WriteFile("/proc/sys/user/max_inotify_instances", []byte("1"), 0))
	dir := t.TempDir()
	var log bytes.Buffer
	changed := make(chan string, 100)
	files := map[string]func(){}
	for _, path := range []string{"a/1", "a/2", "b/1", "c/d/e"} {
		files[filepath.Join(dir, path)] = func() { changed <- path }
	}
	stop := start(t, slog.New(slog.NewTextHandler(&log, nil)), files)
	for range files {
		<-changed
	}
	for _, path := range []string{"a/1", "a/2", "b/1", "c/d/e"} {
		require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(dir, path)), 0o755))
		require.NoError(t, os.WriteFile(filepath.Join(dir, path), nil, 0o644))
		for <-changed != path { // the functions of other files may be called, too
			continue
		}
	}
	stop()
	require.Empty(t, log.String())
}

// A mounted ConfigMap changes through a link beside the files, which are links themselves.
func TestFilesBehindLinksAreWatched(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, name)
	publish := func(version string) {
		require.NoError(t, os.Mkdir(filepath.Join(dir, version), 0o755))
		require.NoError(t, os.WriteFile(filepath.Join(dir, version, name), []byte(version), 0o644))
		require.NoError(t, os.Symlink(version, filepath.Join(dir, "..tmp")))
		require.NoError(t, os.Rename(filepath.Join(dir, "..tmp"), filepath.Join(dir, "..data")))
	}
	publish("..1")
	require.NoError(t, os.Symlink(filepath.Join("..data", name), path))
	seen := make(chan string, 100)
	stop := start(t, nil, map[string]func(){path: func() {
		content, _ := os.ReadFile(path)
		seen <- string(content)
	}})
	require.Equal(t, "..1", <-seen)
	began := time.Now()
	publish("..2")
	require.Equal(t, "..2", <-seen)
	require.Less(t, time.Since(began), pollWatched, "by an event")
	stop()
}
