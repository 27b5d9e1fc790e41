package disk

import (
	"bytes"
	"cmp"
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
	staged, err := Stage(path, temporary, bytes.NewReader(content), mode)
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
		return HideTemporary(path, err)
	}

	_, err = f.Write(content)
	if err = cmp.Or(err, f.Chmod(mode), f.Close()); err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		_ = os.Remove(f.Name()) // best effort; we report the write error instead
	}
	return HideTemporary(path, err)
}

// Stage writes a temporary file with this content and mode, independently of the umask, into
// the directory of path, which must exist. It returns the file's path when the content is on
// disk. After an error it removes the file.
//
// The argument temporary is a pattern for the name, whose asterisk becomes random text (see
// [os.CreateTemp]). The file may remain after a crash, so choose a recognizable name
// that readers of the directory ignore.
func Stage(path, temporary string, content io.Reader, mode fs.FileMode) (string, error) {
	return StageIn(filepath.Dir(path), path, temporary, content, mode)
}

// StageIn is [Stage] with the temporary file in another directory.
func StageIn(dir, path, temporary string, content io.Reader, mode fs.FileMode) (string, error) {
	f, err := os.CreateTemp(dir, temporary)
	if err != nil {
		return "", HideTemporary(path, err)
	}

	err = writeAndClose(f, content, mode)
	if err == nil {
		return f.Name(), nil
	}
	_ = os.Remove(f.Name()) // best effort; we report the write error instead

	var failure *fs.PathError
	if errors.As(err, &failure) && failure.Path == f.Name() { // otherwise content has failed
		err = HideTemporary(path, err)
	}
	return "", err
}

// Commit gives a staged file its final path, in the same directory, and returns when the
// name is on disk. It replaces an existing file, even while the file is executed: a
// process keeps the file that it runs. After an error the staged file is removed and the
// old file is still there.
func Commit(staged, path string) error {
	if err := os.Rename(staged, path); err != nil {
		_ = os.Remove(staged) // best effort; we report the rename error instead
		return HideTemporary(path, err)
	}
	return SyncDir(filepath.Dir(path))
}

// Discard removes a file that was staged for path, and syncs the directory. A missing file is not an error.
func Discard(staged, path string) error { return HideTemporary(path, Remove(staged)) }

// HideTemporary takes the error of one call of package os on a temporary file, and returns an [fs.PathError] that
// names the file's destination instead. A random name would make each attempt look like a new fault to those who
// compare or log the text. Other errors, and nil, are returned unchanged.
func HideTemporary(destination string, err error) error {
	const object = " temporary file for"

	var ofPath *fs.PathError
	var ofLink *os.LinkError
	switch {
	case errors.As(err, &ofPath):
		return &fs.PathError{Op: ofPath.Op + object, Path: destination, Err: ofPath.Err}
	case errors.As(err, &ofLink):
		return &fs.PathError{Op: ofLink.Op + object, Path: destination, Err: ofLink.Err}
	}
	return err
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
