package extension

import (
	"errors"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
)

// heldPins is an in-memory copy of a bpffs directory, with an open descriptor for each pin. Programs, links and maps
// thus survive the removal of their pins, and can be pinned again. It is safe for concurrent use, and nil is empty.
type heldPins struct {
	mu    sync.Mutex
	dir   string
	files []heldFile // a directory precedes its files

	complete []dirVersion // all directories, as they were when restore last found nothing missing; or nil
}

// dirVersion identifies the content of a directory, because each change of its entries sets its modification time.
type dirVersion struct {
	path string
	info fs.FileInfo
}

// settleTime is the age from which a modification time identifies a version. The kernel's clock for files is coarse, so
// two changes in quick succession can get the same time.
const settleTime = time.Second

// heldFile has what is needed to recreate one pin, symlink or directory.
type heldFile struct {
	name   string // relative to the directory
	mode   fs.FileMode
	target string   // of a symbolic link
	object *os.File // of a pin
}

func (f heldFile) FD() int { return int(f.object.Fd()) }

// maxCachedFiles limits the held files of a cache entry, because an extension chooses their number.
const maxCachedFiles = 4096

// holdPins opens up to limit files below dir, skipping the subdirectories in except.
func holdPins(dir string, limit int, except ...string) (*heldPins, error) {
	h := &heldPins{dir: dir}
	err := filepath.WalkDir(dir, func(file string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}

		f := heldFile{mode: d.Type()}
		f.name, _ = filepath.Rel(dir, file)
		switch {
		case slices.Contains(except, f.name):
			return fs.SkipDir
		case len(h.files) == limit:
			return fs.SkipAll
		case f.mode == fs.ModeSymlink:
			f.target, err = os.Readlink(file)
		case f.mode.IsRegular():
			f.object, err = bpf.Open(file)
		}

		h.files = append(h.files, f)
		return err
	})
	if err != nil {
		h.close()
		return nil, err
	}
	return h, nil
}

// restore creates the files that are missing, and reports whether there were any.
func (h *heldPins) restore() (restored bool, err error) {
	if h == nil {
		return false, nil
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	h.complete = nil
	settled := time.Now().Add(-settleTime)
	var versions []dirVersion
	for _, f := range h.files {
		file := filepath.Join(h.dir, f.name)
		var info fs.FileInfo
		switch info, err = os.Lstat(file); {
		case err == nil && f.mode.IsDir():
			versions = append(versions, dirVersion{file, info})
		case !errors.Is(err, fs.ErrNotExist):
		case f.mode == fs.ModeSymlink:
			restored, err = true, os.Symlink(f.target, file)
		case f.mode.IsDir():
			restored, err = true, os.Mkdir(file, 0o700)
		case f.object != nil:
			restored, err = true, bpf.Pin(f, file)
		default:
			err = nil
		}
		if err != nil {
			return restored, err
		}
	}

	recent := func(v dirVersion) bool { return v.info.ModTime().After(settled) }
	if !restored && !slices.ContainsFunc(versions, recent) {
		h.complete = versions
	}
	return restored, nil
}

// untouched reports whether all files are certain to exist. Unlike restore, it looks only at the directories.
func (h *heldPins) untouched() bool {
	if h == nil {
		return false
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	for _, v := range h.complete {
		now, err := os.Lstat(v.path)
		if err != nil || !os.SameFile(now, v.info) || !now.ModTime().Equal(v.info.ModTime()) {
			return false
		}
	}
	return h.complete != nil
}

// names returns the base names of the files that match a pattern.
func (h *heldPins) names(pattern string) (names []string) {
	if h == nil {
		return nil
	}
	for _, f := range h.files {
		if matches, _ := path.Match(pattern, f.name); matches {
			names = append(names, path.Base(f.name))
		}
	}
	return names
}

func (h *heldPins) count(pattern string) int { return len(h.names(pattern)) }

func (h *heldPins) close() {
	if h == nil {
		return
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	for _, f := range h.files {
		_ = f.object.Close()
	}
	h.files, h.complete = nil, nil
}
