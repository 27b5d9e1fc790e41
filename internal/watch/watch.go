package watch

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/fsnotify/fsnotify"
)

const (
	pollWatched   = 10 * time.Second // for changes without an event, such as a mount
	pollUnwatched = 5 * time.Second  // while the system does not allow a watch
)

// AnyFile as the last element of a path stands for all files of the directory that are not hidden.
const AnyFile = "*"

// Files calls the function of a file at the start, and after each event for the file or its path, until ctx ends.
// The keys are absolute paths; neither the files nor their directories have to exist. The functions are called one
// after the other, and may be called without a change. They must not block.
func Files(ctx context.Context, log *slog.Logger, files map[string]func()) {
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}

	w := &watcher{log: log}
	defer w.close()
	for path, changed := range files {
		w.files = append(w.files, &watchedFile{path: filepath.Clean(path), changed: changed})
	}

	for {
		interval := w.updateWatches()
		w.notifyChanged()
		if !w.wait(ctx, interval) {
			return
		}
	}
}

// A watcher is one instance of inotify with its files. Every directory from the root to a file is watched, so that the
// creation, deletion or replacement of a directory is detected.
type watcher struct {
	log    *slog.Logger
	files  []*watchedFile
	events *fsnotify.Watcher       // nil while the system refuses an inotify instance
	dirs   map[string]fs.FileInfo  // watched directories
	names  map[string]*watchedFile // by the name in events; nil: a directory on the path to a file
	linked map[string]bool         // watched directories in which a file is a symbolic link
	denied string                  // the reason for a missing watch, as logged
}

type watchedFile struct {
	path    string
	changed func()
	seen    *fileStamp // nil: not checked yet
}

// updateWatches watches the existing directories, and returns the time until the next check.
func (w *watcher) updateWatches() time.Duration {
	err := w.open()
	if err == nil {
		w.dropStaleWatches()
		w.names = map[string]*watchedFile{}
		w.linked = map[string]bool{}
		for _, f := range w.files {
			err = errors.Join(err, w.watchPath(f.path, f))
		}
	}

	// Events may be lost while a watch is missing, so treat every file as changed.
	if err != nil || w.denied != "" {
		w.invalidate()
	}
	w.logWatchState(err)

	if err != nil {
		return pollUnwatched
	}
	return pollWatched
}

func (w *watcher) open() (err error) {
	if w.events == nil {
		w.events, err = fsnotify.NewWatcher()
		w.dirs = map[string]fs.FileInfo{}
	}
	if err != nil {
		w.events = nil
	}
	return err
}

// dropStaleWatches drops the watches of directories that are no longer at their path.
func (w *watcher) dropStaleWatches() {
	live := w.events.WatchList()
	for path, was := range w.dirs {
		is, err := os.Stat(path)
		if err != nil || !os.SameFile(was, is) || !slices.Contains(live, path) {
			_ = w.events.Remove(path) // the kernel may have removed it already
			delete(w.dirs, path)
		}
	}
}

// watchPath watches the directories above a path; file is nil for a directory. It starts at the root: a directory that
// appears meanwhile causes an event only if its parent is already watched.
func (w *watcher) watchPath(path string, file *watchedFile) error {
	dir := filepath.Dir(path)
	if dir == path {
		return nil
	}

	parentErr := w.watchPath(dir, nil)
	watched, err := w.watchDir(dir)
	if watched == "" {
		return errors.Join(parentErr, err)
	}

	w.names[filepath.Join(watched, filepath.Base(path))] = file
	if _, known := w.names[watched]; !known {
		w.names[watched] = nil
	}
	if info, err := os.Lstat(path); file != nil && err == nil && info.Mode()&fs.ModeSymlink != 0 {
		w.linked[watched] = true
	}
	return parentErr
}

// watchDir watches a directory. It returns the path under which events name it, or "" if it is not watched.
// The kernel has one watch for a directory, whatever paths lead to it. A missing directory is not an error:
// its parent directory reports its creation.
func (w *watcher) watchDir(path string) (string, error) {
	info, err := os.Stat(path)
	if err != nil || !info.IsDir() {
		return "", nil
	}

	for watched, is := range w.dirs {
		if os.SameFile(is, info) {
			return watched, nil
		}
	}

	err = w.events.Add(path)
	switch {
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, fs.ErrPermission):
		// the directory may be searchable, but not readable
		return "", nil
	case err != nil:
		return "", err
	}

	w.dirs[path] = info
	w.invalidate()
	return path, nil
}

// logWatchState logs once that the watch is missing, and once that it works again.
func (w *watcher) logWatchState(err error) {
	text := ""
	if err != nil {
		text = err.Error()
	}

	switch {
	case text != "" && w.denied == "":
		w.log.Warn("cannot watch files with inotify, so they are polled every few seconds; "+
			"raise fs.inotify.max_user_instances or max_user_watches", "error", err)
	case text == "" && w.denied != "":
		w.log.Info("files are watched again")
	}
	w.denied = text
}

// notifyChanged calls the functions of changed files.
func (w *watcher) notifyChanged() {
	for _, f := range w.files {
		if stamp := stampOf(f.path); f.seen == nil || !stamp.equal(*f.seen) {
			f.seen = &stamp
			f.changed()
		}
	}
}

// invalidate makes the next notifyChanged call all functions: a file may have been created and deleted.
func (w *watcher) invalidate() {
	for _, f := range w.files {
		f.seen = nil
	}
}

// wait calls the functions of files that events name. It returns true when the directories have to be checked again,
// and false when ctx has ended.
func (w *watcher) wait(ctx context.Context, interval time.Duration) bool {
	var events chan fsnotify.Event
	var errs chan error
	if w.events != nil {
		events, errs = w.events.Events, w.events.Errors
	}

	again := time.After(interval)
	for {
		select {
		case <-ctx.Done():
			return false
		case <-again:
			return true
		case err := <-errs:
			w.log.Debug("inotify events were lost", "error", err)
			w.invalidate()
			return true
		case e := <-events:
			if w.dispatch(filepath.Clean(e.Name)) {
				return true
			}
		}
	}
}

// dispatch calls the functions of files that an event of that name may affect, and reports whether it affects a
// directory on the path to a file.
func (w *watcher) dispatch(name string) (moved bool) {
	dir, base := filepath.Split(name)
	if all := w.names[dir+AnyFile]; all != nil && !strings.HasPrefix(base, ".") {
		all.changed()
	}

	f, known := w.names[name]
	switch {
	case f != nil:
		f.seen = nil // stat(2) does not show every change
	case known:
		w.invalidate()
	}

	if known || w.linked[filepath.Dir(name)] {
		w.notifyChanged()
	}
	return known && f == nil
}

func (w *watcher) close() {
	if w.events != nil {
		w.events.Close() //nolint:errcheck // read only
	}
}

// A fileStamp is the metadata by which we detect a change: that of the directory entry, and that of its target in case
// it is a symbolic link.
type fileStamp struct{ entry, target fs.FileInfo }

func stampOf(path string) fileStamp {
	var t fileStamp
	t.entry, _ = os.Lstat(path) // nil: missing
	t.target, _ = os.Stat(path)
	return t
}

func (t fileStamp) equal(o fileStamp) bool {
	return sameInfo(t.entry, o.entry) && sameInfo(t.target, o.target)
}

func sameInfo(a, b fs.FileInfo) bool {
	if a == nil || b == nil {
		return a == nil && b == nil
	}
	return os.SameFile(a, b) && a.Mode() == b.Mode() && a.Size() == b.Size() && a.ModTime().Equal(b.ModTime())
}
