package state

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/disk"
)

var (
	// ErrDamaged reports a file that does not decode.
	ErrDamaged = errors.New("file is damaged")
	// ErrVersion reports a file of a later version, or of an earlier one without [Options].Upgrade.
	ErrVersion = errors.New("is not supported; use the release that wrote the file, or remove the file")
)

// Options describe the state of a plugin. T must encode as a JSON object without a member "version".
type Options[T any] struct {
	// Dir is an absolute path, which Save creates. Networks may share it, but two plugins of one list must not. Choose
	// a directory below /run for the state of kernel objects, so that a reboot removes both.
	Dir string

	// Release reverts the changes of an ADD. It runs when the ADD fails, at DEL and at GC, and must succeed if the
	// changes were made in part or not at all. The file stays until Release succeeds. In a GC the namespace counts
	// as gone, so ifconfig.InContainer does nothing, and only the argument names the attachment.
	// Default: only the file is removed.
	Release func(ctx context.Context, a cni.Attachment, value T) error

	// Version is written to each file; default 1, which is also the version of a file without one. Raise it only if an
	// earlier release would misread the file. New members do not need that, because unknown ones are ignored.
	Version int

	// Upgrade decodes the content of a file of an earlier version. Its error counts as damage.
	Upgrade func(version int, content []byte) (T, error)
}

// Store is the state of a request's attachment, and at GC the state of its network. It is used by one goroutine.
type Store[T any] struct {
	options    Options[T]
	network    string
	attachment cni.Attachment
	valid      []cni.Attachment
	command    cni.Command
	gone       bool // the container's network namespace is gone
	undo       func(string, func(context.Context) error)
	warn       func(string, ...any)
}

// Of returns the store for a request. It does not access the disk.
func Of[T, C any](r *cni.Request[C], options Options[T]) *Store[T] {
	options.Version = max(options.Version, 1)
	s := &Store[T]{
		options: options, network: r.Network, attachment: cni.Attachment{ContainerID: r.ContainerID, IfName: r.IfName},
		valid: r.Valid, command: r.Command, gone: r.NetNS.Gone, undo: r.Undo, warn: func(string, ...any) {},
	}
	if r.Log != nil {
		s.warn = r.Log.Warn
	}
	return s
}

// Load returns the value of the attachment. The error matches [fs.ErrNotExist], [ErrDamaged] or [ErrVersion] if the
// file is missing or unusable.
func (s *Store[T]) Load() (value T, err error) {
	path, err := s.path()
	if err != nil {
		return value, err
	}

	value, _, err = s.read(path)
	return value, err
}

// Save returns when the value is on disk. Call it before the changes that the value describes, so that a DEL can
// revert an ADD that was killed.
//
// If the attachment did not have a value, Save registers [Store.Delete] with [cni.Request.Undo]. Otherwise it only
// replaces the value, because a repeated ADD that fails must not revert an earlier one that works. Such an ADD may
// find its own changes: Load first, and keep the old values. Save replaces a damaged file, and refuses to replace a
// file of an unknown version.
func (s *Store[T]) Save(value T) error {
	path, err := s.path()
	if err != nil {
		return err
	}

	content, err := s.encode(value)
	if err != nil {
		return fmt.Errorf("encode state: %w", err)
	}

	switch _, _, err := s.read(path); {
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, ErrDamaged):
		s.undo("saved state", s.Delete)
	case err != nil:
		return err
	}

	if err = disk.MakeDir(s.options.Dir, 0o700); err == nil {
		err = disk.Replace(path, temporaryPrefix(s.network, s.attachment)+"*", content, 0o600)
	}
	if err != nil {
		return fmt.Errorf("save state: %w", err)
	}
	return nil
}

// Delete releases the value of the attachment and removes its file. A missing file is not an error. Delete logs and
// removes a damaged file, because the next DEL could not read it either. A file of an unknown version is an error
// while the namespace exists. After that it counts as damaged, so that a plugin downgrade cannot block a pod forever.
func (s *Store[T]) Delete(ctx context.Context) error {
	path, err := s.path()
	if err != nil {
		return err
	}
	if err := s.release(ctx, path, s.gone); err != nil {
		return err
	}

	files, err := s.list()
	for _, name := range files {
		if strings.HasPrefix(name, temporaryPrefix(s.network, s.attachment)) { // left by a Save that was killed
			err = errors.Join(err, disk.Remove(filepath.Join(s.options.Dir, name)))
		}
	}
	return err
}

// Sweep releases and removes the values of the network's attachments that are not in [cni.Request].Valid, as Delete
// does when the namespace is gone. It continues after an error, and returns all errors. It refuses a request other
// than GC, for which every attachment would be stale.
func (s *Store[T]) Sweep(ctx context.Context) error {
	if s.command != cni.CommandGC {
		return fmt.Errorf("sweep state: the command is %q; only GC has the list of valid attachments", s.command)
	}
	if err := s.check(); err != nil {
		return err
	}

	keep := map[string]bool{}
	for _, a := range s.valid {
		keep[fileName(s.network, a)] = true
	}

	files, err := s.list()
	errs := []error{err}
	for _, name := range files {
		if ctx.Err() != nil {
			return errors.Join(append(errs, context.Cause(ctx))...)
		}

		path := filepath.Join(s.options.Dir, name)
		if stem, temporary := strings.CutPrefix(name, "."); temporary && ofNetwork(s.network, stem) {
			errs = append(errs, disk.Remove(path))
		} else if ofNetwork(s.network, name) && !keep[name] {
			errs = append(errs, s.release(ctx, path, true)) // treat the namespace as gone
		}
	}
	return errors.Join(errs...)
}

// Status writes and removes a file. If that fails, Save would fail, and the error has [cni.CodeNotAvailable].
func (s *Store[T]) Status() error {
	if err := s.check(); err != nil {
		return err
	}

	var staged string
	probe := filepath.Join(s.options.Dir, "."+short(s.network)+"@status")
	err := disk.MakeDir(s.options.Dir, 0o700)
	if err == nil {
		staged, err = disk.Stage(probe, filepath.Base(probe)+"-*", strings.NewReader("{}"), 0o600)
	}
	if err == nil {
		err = disk.Discard(staged, probe)
	}
	if err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "state cannot be saved: %w", err)
	}
	return nil
}

// release reverts the value in a file, and removes the file. gone means that the network namespace no longer exists.
func (s *Store[T]) release(ctx context.Context, path string, gone bool) error {
	value, a, err := s.read(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case errors.Is(err, ErrDamaged), errors.Is(err, ErrVersion) && gone:
		s.warn("the state of an attachment is lost, and its changes are not reverted", "error", err)
	case err != nil:
		return err
	case s.options.Release != nil:
		if err := s.options.Release(ctx, a, value); err != nil {
			return fmt.Errorf("release %s of %s: %w", a.IfName, a.ContainerID, err)
		}
	}

	return disk.Remove(path)
}

func (s *Store[T]) list() (files []string, err error) {
	entries, err := os.ReadDir(s.options.Dir)
	if err != nil && !missing(err) {
		return nil, fmt.Errorf("list state: %w", err)
	}

	for _, entry := range entries {
		if !entry.IsDir() {
			files = append(files, entry.Name())
		}
	}
	return files, nil
}
