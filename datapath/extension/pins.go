package extension

import (
	"errors"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
)

// heldPins is an in-memory copy of a bpffs directory, with an open descriptor for each pin. Programs, links and maps
// thus survive the removal of their pins, and can be pinned again. It is safe for concurrent use, and nil is empty.
type heldPins struct {
	mu    sync.Mutex
	dir   string
	files []heldFile // a directory precedes its files
}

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

	for _, f := range h.files {
		file := filepath.Join(h.dir, f.name)
		switch _, err = os.Lstat(file); {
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
			break
		}
	}
	return restored, err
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
	h.files = nil
}
