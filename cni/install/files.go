package install

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/internal/watch"
	"github.com/cnikit/cnikit/reconcile"
)

// Options configure [Files].
type Options struct {
	// Names are the managed files. Files never writes or deletes other files. A managed file that is not wanted is
	// deleted, also after a restart of the program; include the names that earlier releases used.
	Names   []string
	MakeDir bool // create the directory, with parents, before the first write; mode 0755

	// Merge is for files that other programs edit too. It returns what a file that exists should become, and is called
	// again just before each write. It must be pure, and leave its own result unchanged. It also compares a new wanted
	// file with the previous one. Nil means the wanted file.
	//
	// With Merge, a vanished or empty file gets half a second before its repair, in case it is being replaced.
	Merge func(wanted, present File) File

	Phase int                // see [reconcile.TableOptions]
	After []reconcile.Target // likewise
}

// Files are named files in a directory, as a target of an engine. The embedded table has the wanted files by name;
// its methods are safe for concurrent use. A wanted name that is not in Options.Names is an error of that key.
//
// Temporary files of the same names that remain after a crash are deleted once they are a minute old.
type Files struct {
	*reconcile.Table[string, File]
	store *store
}

var _ reconcile.Target = (*Files)(nil)

// NewFiles returns the target of that name for the files of a directory. It does no I/O.
// The error is a [*cni.FieldError].
func NewFiles(name, dir string, o Options) (*Files, error) {
	where, err := newFolder(dir, o.Names)
	if err != nil {
		return nil, err
	}

	s := &store{folder: where, makeDir: o.MakeDir, merge: o.Merge}
	equal := File.Equal
	if o.Merge != nil {
		equal = func(wanted, present File) bool { return o.Merge(wanted, present).Equal(present) }
	}
	table := reconcile.NewTable(name, s, reconcile.TableOptions[string, File]{
		Phase: o.Phase, After: o.After, Equal: equal,
	})
	return &Files{Table: table, store: s}, nil
}

// Watch calls trigger with the target after each event for one of its files or for the directory, which may be missing,
// be removed and be created again. It returns nil when ctx ends. It uses an instance of inotify; for several targets,
// [WatchFiles] needs only one.
func (f *Files) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	return f.store.watchFor(ctx, f, trigger)
}

// WatchFiles calls the function of a file at the start, and after each event for the file or its path.
// The keys are absolute paths; neither the files nor their directories have to exist. It returns nil when ctx ends.
//
// All files share one instance of inotify; the kernel allows 128 instances per user by default, for all processes
// of the user. Without an instance, WatchFiles calls the functions every five seconds and logs a warning;
// nil discards the log.
//
// The functions are called one after the other, and may be called without a change. They must not block.
func WatchFiles(ctx context.Context, log *slog.Logger, files map[string]func()) error {
	watch.Files(ctx, log, files)
	return nil
}

// watchFor calls trigger with the target after each event for one of the files or for the directory, until ctx ends.
func (f folder) watchFor(ctx context.Context, t reconcile.Target, trigger func(...reconcile.Target)) error {
	files := map[string]func(){}
	for _, name := range f.names {
		files[f.path(name)] = func() { trigger(t) }
	}
	return WatchFiles(ctx, nil, files)
}

// Cleanup deletes the managed files, whether wanted or not, and their temporary files. The directory stays,
// and may be absent. Run Cleanup only while the engine does not run: the engine would write the files again.
func (f *Files) Cleanup(context.Context) error {
	names, err := f.store.list()
	if err != nil {
		return err
	}

	var errs []error
	for _, name := range names {
		errs = append(errs, f.store.remove(name))
	}
	return errors.Join(errs...)
}

// store is the managed part of a directory. Left-over temporary files are observed under their own names, so that they
// are deleted like any file that is not wanted.
type store struct {
	folder
	makeDir bool
	merge   func(wanted, present File) File // may be nil
	existed sync.Map                        // has the names of the files that were observed or written
}

var _ reconcile.Store[string, File] = (*store)(nil)

// Observe implements [reconcile.Store]. A missing directory has no files.
func (s *store) Observe(context.Context) (map[string]File, error) {
	names, err := s.list()
	if err != nil {
		return nil, err
	}

	seen := map[string]File{}
	for _, name := range slices.DeleteFunc(names, s.mayBeInUse) {
		f, err := read(s.path(name))
		if lockedOut(f.Mode, err) && s.merge == nil { // a shared file may have content that we must keep
			err = nil
		}

		switch {
		case errors.Is(err, fs.ErrNotExist): // gone since the listing
		case err != nil:
			return nil, fmt.Errorf("read file: %w", err)
		default:
			seen[name] = f
			s.existed.Store(name, true)
		}
	}
	return seen, nil
}

// mayBeInUse reports whether name is a recent temporary file. Another process that calls [WriteFile], such as the next
// version of the installer, may be about to rename it.
func (s *store) mayBeInUse(name string) bool {
	if _, temporary := tempOf(name); !temporary {
		return false
	}

	info, err := os.Lstat(s.path(name))
	return err == nil && time.Since(info.ModTime()).Abs() < time.Minute
}

// read returns a file. A file that is not regular has no content and a mode that is never wanted.
func read(path string) (File, error) {
	info, err := os.Lstat(path)
	if err != nil || !info.Mode().IsRegular() {
		return File{Mode: modeOf(info)}, err
	}

	content, err := os.ReadFile(path)
	return File{Content: content, Mode: modeOf(info)}, err
}

// lockedOut reports whether a read failed because the file's mode denies it even to the owner. Root gets that error too
// without CAP_DAC_OVERRIDE. Such a file can still be replaced.
func lockedOut(mode fs.FileMode, err error) bool {
	return errors.Is(err, fs.ErrPermission) && mode != 0 && mode&0o400 == 0
}

// sharedPatience is how long another program may take to replace a file by deleting or truncating it first, as mv does
// across file systems. A repair in between would undo its change.
const sharedPatience = 500 * time.Millisecond

// readShared is like read, but waits for a file that is empty or has vanished.
func (s *store) readShared(ctx context.Context, name string) (File, error) {
	ctx, cancel := context.WithTimeout(ctx, sharedPatience)
	defer cancel()

	_, existed := s.existed.LoadAndDelete(name) // so that the retries of a failing write do not wait
	for {
		f, err := read(s.path(name))
		if !existed || len(f.Content) > 0 || !wait.Sleep(ctx, 20*time.Millisecond) {
			return f, err
		}
	}
}

// modeOf returns the type and permission bits. Mode 0000 becomes fs.ModeIrregular, because 0 means 0644 in a [File].
func modeOf(info fs.FileInfo) fs.FileMode {
	if info == nil {
		return 0
	}
	if m := info.Mode() & (fs.ModeType | fs.ModeSetuid | fs.ModeSetgid | fs.ModeSticky | fs.ModePerm); m != 0 {
		return m
	}
	return fs.ModeIrregular
}

// Apply implements [reconcile.Store].
func (s *store) Apply(ctx context.Context, name string, f File, _ *File) error {
	if !slices.Contains(s.names, name) {
		return fmt.Errorf("write %s: not among the managed names %v; add it to Options.Names", name, s.names)
	}

	if s.makeDir {
		if err := disk.MakeDir(s.dir, 0o755); err != nil {
			return fmt.Errorf("create directory: %w", err)
		}
	}

	if s.merge == nil {
		return WriteFile(s.path(name), f)
	}

	present, err := s.readShared(ctx, name)
	if err == nil {
		f = s.merge(f, present)
	} else if !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("read file: %w", err)
	}

	if err != nil || !f.Equal(present) {
		if err := WriteFile(s.path(name), f); err != nil {
			return err
		}
	}
	s.existed.Store(name, true)
	return nil
}

// Delete implements [reconcile.Store].
func (s *store) Delete(_ context.Context, name string, _ File) error { return s.remove(name) }

// File is the wanted or observed state of a file.
type File struct {
	Content []byte
	Mode    fs.FileMode // permission bits; 0 means 0644. An observed file that is not regular has type bits.
}

// Equal reports whether f and o have the same content and mode.
func (f File) Equal(o File) bool {
	return f.mode() == o.mode() && bytes.Equal(f.Content, o.Content)
}

// String describes the file by mode and size, for plans.
func (f File) String() string { return fmt.Sprintf("%v, %d bytes", f.mode(), len(f.Content)) }

func (f File) mode() fs.FileMode { return cmp.Or(f.Mode, 0o644) }

// tempMark is in the name of every temporary file, after a dot and the name of the final file.
// Runtimes read names that end in .conf, .conflist or .json; a temporary name ends in random text.
const tempMark = ".cnikit-tmp-"

// tempOf returns the final name of a temporary file, and false for any other name.
func tempOf(name string) (string, bool) {
	before, _, found := strings.Cut(strings.TrimPrefix(name, "."), tempMark)
	return before, found && strings.HasPrefix(name, ".")
}

// WriteFile replaces the file at path atomically. It writes and syncs a temporary file in the same directory,
// which must exist, sets its mode independently of the umask, renames it and syncs the directory. Readers see the old
// or the new file. A symbolic link at path is replaced, not followed. After an error the old file is still there.
func WriteFile(path string, f File) error {
	if err := disk.Replace(path, "."+filepath.Base(path)+tempMark+"*", f.Content, f.mode()); err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	return nil
}

// A folder is a directory and its managed names.
type folder struct {
	dir   string
	names []string
}

func newFolder(dir string, names []string) (folder, error) {
	if !filepath.IsAbs(dir) {
		return folder{},
			&cni.FieldError{Key: "dir", Value: dir, Reason: "is not an absolute path", Fix: "start it with a slash"}
	}
	if len(names) == 0 {
		return folder{}, &cni.FieldError{Key: "names", Value: names, Reason: "is empty", Fix: "list every file to manage"}
	}
	for _, n := range names {
		if err := checkPlain("names", n); err != nil {
			return folder{}, err
		}
	}

	return folder{dir: filepath.Clean(dir), names: slices.Clone(names)}, nil
}

func checkPlain(key, name string) error {
	if isPlain(name) {
		return nil
	}
	return &cni.FieldError{Key: key, Value: name, Reason: "is not a plain file name",
		Fix: "use a name without slashes that does not begin with a dot"}
}

// isPlain reports whether n is a file name without a directory that is not hidden.
func isPlain(n string) bool {
	return n != "" && !strings.HasPrefix(n, ".") && n == filepath.Base(n)
}

func (f folder) path(name string) string { return filepath.Join(f.dir, name) }

// list returns the managed names in the directory, and temporary files for them. The directory may be absent.
func (f folder) list() ([]string, error) {
	entries, err := os.ReadDir(f.dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("list files: %w", err)
	}

	var names []string
	for _, e := range entries {
		name := e.Name()
		if final, temporary := tempOf(name); temporary {
			name = final
		}
		if slices.Contains(f.names, name) {
			names = append(names, e.Name())
		}
	}
	return names, nil
}

// remove deletes a file, durably. It refuses a directory, which is always foreign.
func (f folder) remove(name string) error {
	info, err := os.Lstat(f.path(name))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err == nil && info.IsDir():
		return fmt.Errorf("delete %s: is a directory; remove it by hand", f.path(name))
	}

	if err := os.Remove(f.path(name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("delete file: %w", err)
	}
	if err := disk.SyncDir(f.dir); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("sync directory: %w", err)
	}
	return nil
}
