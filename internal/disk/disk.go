package disk

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
)

// Replace writes a file with this content and mode, independently of the umask, to path,
// and returns when both the file and its name are on disk. A symbolic link at path is
// replaced, not followed. After an error the old file is still there.
//
// Until it is complete the file has another name in the same directory: see [Stage].
func Replace(path, temporary string, content []byte, mode fs.FileMode) error {
	staged, err := Stage(filepath.Dir(path), temporary, bytes.NewReader(content), mode)
	if err != nil {
		return err
	}
	return Commit(staged, path)
}

// ReplaceUnsynced is [Replace] without waiting for the disk. Readers never see an incomplete file, except after a power
// cut.
func ReplaceUnsynced(path, temporary string, content []byte, mode fs.FileMode) error {
	f, err := os.CreateTemp(filepath.Dir(path), temporary)
	if err != nil {
		return err
	}

	_, err = f.Write(content)
	if err = errors.Join(err, f.Chmod(mode), f.Close()); err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		_ = os.Remove(f.Name()) // best effort; we report the write error instead
	}
	return err
}

// Stage writes a file with this content and mode, independently of the umask, into a
// directory, which must exist, and returns its path when the content is on disk. After
// an error it removes the file.
//
// The argument temporary is a pattern for the name, whose asterisk becomes random text (see
// [os.CreateTemp]). The file may remain after a crash, so choose a recognizable name
// that readers of the directory ignore.
func Stage(dir, temporary string, content io.Reader, mode fs.FileMode) (string, error) {
	f, err := os.CreateTemp(dir, temporary)
	if err != nil {
		return "", err
	}

	if err := writeAndClose(f, content, mode); err != nil {
		_ = os.Remove(f.Name()) // best effort; we report the write error instead
		return "", err
	}
	return f.Name(), nil
}

// Commit gives a staged file its final path, in the same directory, and returns when the
// name is on disk. It replaces an existing file, even while the file is executed: a
// process keeps the file that it runs. After an error the staged file is removed and the
// old file is still there.
func Commit(staged, path string) error {
	if err := os.Rename(staged, path); err != nil {
		_ = os.Remove(staged) // best effort; we report the rename error instead
		return err
	}
	return SyncDir(filepath.Dir(path))
}

// writeAndClose writes the content to f, sets its mode and syncs it. It closes f even after an error.
func writeAndClose(f *os.File, content io.Reader, mode fs.FileMode) error {
	_, err := io.Copy(f, content)
	if err == nil {
		err = f.Chmod(mode)
	}
	if err == nil {
		err = f.Sync()
	}
	if closeErr := f.Close(); err == nil {
		err = closeErr
	}
	return err
}

// MakeDir creates a directory and its missing parents, with this mode less the umask,
// and returns when their names are on disk. An existing directory is not changed.
func MakeDir(dir string, mode fs.FileMode) error {
	if info, err := os.Stat(dir); err == nil && info.IsDir() {
		return nil
	}

	parent := filepath.Dir(dir)
	if parent != dir {
		if err := MakeDir(parent, mode); err != nil {
			return err
		}
	}

	err := os.Mkdir(dir, mode)
	if errors.Is(err, fs.ErrExist) {
		if info, statErr := os.Stat(dir); statErr == nil && info.IsDir() {
			return nil // another process was faster
		}
	}
	if err != nil {
		return err
	}

	return SyncDir(parent)
}

// SyncDir syncs the names in a directory to disk: earlier creations, renames and
// removals survive a power loss (fsync(2)). Windows cannot sync a directory.
func SyncDir(dir string) error {
	if runtime.GOOS == "windows" {
		return nil
	}

	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer func() { _ = d.Close() }() // nothing was written through it

	return d.Sync()
}

// Remove removes a file and returns when the removal is on disk. A missing file is not an error.
func Remove(path string) error {
	err := os.Remove(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}

	return SyncDir(filepath.Dir(path))
}
