package install

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/flock"
	"github.com/cnikit/cnikit/reconcile"
)

// programs are executables in a directory, copied from another directory. Every writer holds the lock of the directory,
// so a temporary file that is seen under the lock is left over.
type programs struct {
	folder

	// These fields come from [ExecutablesOptions].
	from    string
	owner   string
	replace bool
	plugins bool

	aliases  map[string]string // name to the name of its source
	fallback bool
	yielding []string

	digests      *digester
	setWanted    func(map[string]program) // called with the sources on every observation
	beforeChange func(string) error       // called before each change of the disk, for tests
}

var _ reconcile.Store[string, program] = (*programs)(nil)

// Observe implements [reconcile.Store]. It also looks at the sources, which are the wanted state.
func (s *programs) Observe(ctx context.Context) (map[string]program, error) {
	s.digests.beginPass()
	sources := s.sources(ctx)
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	s.setWanted(sources)
	return s.observe(ctx)
}

// initialState returns the wanted state before the first observation.
func (s *programs) initialState() map[string]program {
	wanted := map[string]program{}
	for _, name := range s.names {
		wanted[name] = program{fault: fmt.Errorf("source of %s: not read yet", name)}
	}
	return wanted
}

// sources returns the wanted program of every name; its fault is the reason why it cannot be installed.
func (s *programs) sources(ctx context.Context) map[string]program {
	wanted := map[string]program{}
	for _, name := range s.names {
		p, err := s.source(ctx, s.sourcePath(name))
		if err != nil {
			p = program{fault: fmt.Errorf("source of %s: %w", name, err)}
		}
		p.mode = executable
		wanted[name] = p
	}
	return wanted
}

func (s *programs) sourcePath(name string) string {
	if filepath.IsAbs(s.aliases[name]) {
		return s.aliases[name]
	}
	return filepath.Join(s.from, cmp.Or(s.aliases[name], name))
}

func (s *programs) source(ctx context.Context, path string) (program, error) {
	info, err := os.Stat(path)
	if err != nil {
		return program{}, err
	}
	if err := checkSource(info); err != nil {
		return program{}, fmt.Errorf("%s %w", path, err)
	}
	return s.digests.read(ctx, path, info)
}

// observe returns the managed programs that exist in the directory, each classified by the record.
func (s *programs) observe(ctx context.Context) (map[string]program, error) {
	r, err := s.readRecord()
	if err != nil {
		return nil, err
	}
	names, err := s.present()
	if err != nil {
		return nil, err
	}

	seen := map[string]program{}
	for _, name := range names {
		p, err := s.inspect(ctx, name, r)
		if err != nil {
			return nil, err
		}
		if p != nil {
			seen[name] = *p
		}
	}
	return seen, nil
}

// present returns the managed names in the directory, including temporary files for them and for the record.
func (s *programs) present() ([]string, error) {
	f := s.folder
	f.names = append(slices.Clone(s.names), s.recordName())
	names, err := f.list()
	return slices.DeleteFunc(names, func(n string) bool { return n == s.recordName() }), err
}

// inspect returns the program of a name in the directory, nil if it is absent.
func (s *programs) inspect(ctx context.Context, name string, r record) (*program, error) {
	info, err := os.Lstat(s.path(name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("inspect executable: %w", err)
	}

	p := program{mode: modeOf(info), size: info.Size()}
	if _, temporary := tempOf(name); temporary {
		p.ownership = leftover
		return &p, nil
	}

	if info.Mode().IsRegular() {
		p, err = s.digests.read(ctx, s.path(name), info)
	}
	if errors.Is(err, fs.ErrNotExist) { // deleted in the meantime
		return nil, nil
	}
	if lockedOut(modeOf(info), err) && r.Files[name].Installed != nil && !s.fallback { // repaired whatever its content
		return &program{mode: modeOf(info), size: info.Size(), ownership: ours}, nil
	}
	if err != nil {
		return nil, fmt.Errorf("inspect executable: %w", err)
	}

	p.ownership = r.ownershipOf(name, p)
	yields := p.ownership == foreign && !s.replace && slices.Contains(s.yielding, name)
	if yields || (s.fallback && !r.hasProgram(name, p)) {
		p.ownership = preferred
	}
	return &p, nil
}

// Apply implements [reconcile.Store].
func (s *programs) Apply(ctx context.Context, name string, want program, _ *program) error {
	if want.fault != nil {
		return want.fault
	}

	lock, err := lockDir(ctx, s.dir, true) // create it if it is missing
	if err != nil {
		return err
	}
	defer flock.Unlock(lock)

	r, err := s.readRecord()
	if err != nil {
		return err
	}

	old, err := s.inspect(ctx, name, r)
	switch {
	case err != nil:
		return err
	case old == nil:
		return s.installProgram(ctx, name, want, nil, r)
	case want.equal(*old):
		return nil
	case old.ownership == interrupted && want.digest == old.digest && want.mode == old.mode:
		return s.finish(name, r)
	case old.ownership == foreign && !s.replace:
		return s.foreignError(name, *old, r)
	}
	return s.installProgram(ctx, name, want, old, r)
}

// foreignError returns the error for a name that a foreign file has taken.
func (s *programs) foreignError(name string, p program, r record) error {
	p.ownership = ours // so that String does not repeat what ErrForeign says
	err := fmt.Errorf("install %s (%v): %w; remove it, or allow the installer to replace it", s.path(name), p, ErrForeign)
	if r.damage != nil {
		err = fmt.Errorf("%w; cannot tell who installed it, because of the damaged %w", err, r.damage)
	}
	return err
}

// probePlugins returns an error if one of these sources is a plugin that does not answer VERSION. It runs the source
// rather than the identical staged copy, because a plugin may depend on its file name.
func (s *programs) probePlugins(ctx context.Context, names []string) error {
	if !s.plugins {
		return nil
	}

	for _, name := range names {
		if filepath.IsAbs(s.aliases[name]) {
			continue
		}
		if _, err := askVersions(ctx, nil, s.from, filepath.Base(s.sourcePath(name))); err != nil {
			return fmt.Errorf("install into %s: %s does not answer VERSION: %w; the installed programs are unchanged; "+
				"use a release that runs on this host",
				s.dir, s.sourcePath(name), err)
		}
	}
	return nil
}

// installProgram installs a program, following the crash-safe sequence described at [record].
func (s *programs) installProgram(ctx context.Context, name string, want program, old *program, r record) error {
	// Replace a program only if all sources answer, so that a broken release leaves the previous one intact.
	asked := s.names
	if old == nil {
		asked = []string{name}
	}
	if err := s.probePlugins(ctx, asked); err != nil {
		return err
	}

	staged, err := s.stage(ctx, name, want, r)
	if err != nil {
		return fmt.Errorf("install %s: %w", s.path(name), err)
	}

	r.begin(name, old, want)
	if err := s.writeRecord(r); err != nil {
		_ = os.Remove(staged) // best effort; we report the first error instead
		return err
	}

	err = s.beforeChange("rename")
	if err == nil {
		err = s.commit(ctx, staged, name, r)
	}
	if err != nil {
		_ = os.Remove(staged) // if it is still there
		return fmt.Errorf("install %s: %w", s.path(name), err)
	}

	return s.finish(name, r)
}

// commit moves a staged program into place. Other installers do not take our lock, so a fallback yields to a file that
// appeared during the copy; that file differs from the record, and is foreign.
func (s *programs) commit(ctx context.Context, staged, name string, r record) error {
	if !s.fallback {
		return disk.Commit(staged, s.path(name))
	}

	if os.Link(staged, s.path(name)) == nil { // unlike a rename, it does not replace a file
		return disk.Discard(staged, s.path(name))
	}

	there, err := s.inspect(ctx, name, r)
	if err != nil {
		return err
	}
	if there != nil && there.ownership == preferred {
		return disk.Discard(staged, s.path(name))
	}
	return disk.Commit(staged, s.path(name))
}

// finish marks a program as installed and writes the record.
func (s *programs) finish(name string, r record) error {
	r.finish(name)
	return s.writeRecord(r)
}

// Delete implements [reconcile.Store]. The engine deletes only temporary files: all names are always wanted.
func (s *programs) Delete(ctx context.Context, name string, _ program) error {
	return s.withLock(ctx, func(r record) error {
		if _, temporary := tempOf(name); temporary {
			return s.removeFile(name)
		}
		return s.uninstall(ctx, r, []string{name})
	})
}

// withLock calls do with the record while the directory is locked. It does nothing if the directory does not exist.
func (s *programs) withLock(ctx context.Context, do func(record) error) error {
	lock, err := lockDir(ctx, s.dir, false) // do not create it
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer flock.Unlock(lock)

	r, err := s.readRecord()
	if err != nil {
		return err
	}
	return do(r)
}

// sweep removes leftover temporary files. The directory is locked.
func (s *programs) sweep() error {
	names, err := s.present()
	errs := []error{err}
	for _, name := range names {
		if _, temporary := tempOf(name); temporary {
			errs = append(errs, s.removeFile(name))
		}
	}
	return errors.Join(errs...)
}

func (s *programs) removeFile(name string) error {
	if err := s.beforeChange("remove"); err != nil {
		return err
	}
	return s.remove(name)
}

func (s *programs) recordName() string { return "." + s.owner + recordMark }

func (s *programs) readRecord() (record, error) { return readRecord(s.path(s.recordName()), s.owner) }

func (s *programs) writeRecord(r record) error {
	if err := s.beforeChange("record"); err != nil {
		return err
	}
	return r.write(s.path(s.recordName()))
}

// uninstallAll removes left-over and recorded files. The directory is locked.
func (s *programs) uninstallAll(ctx context.Context, r record) error {
	return errors.Join(s.sweep(), s.uninstall(ctx, r, slices.Sorted(maps.Keys(r.Files))))
}

// uninstall removes unchanged programs and their entries, in the sequence shown at [record]. The directory is locked.
func (s *programs) uninstall(ctx context.Context, r record, names []string) error {
	if r.damage != nil {
		return s.uninstallUnknown(r)
	}

	s.digests.beginPass() // an unchanged mtime is not enough evidence to delete a file
	before := maps.Clone(r.Files)
	var errs []error
	var retired []string
	for _, name := range names {
		ok, err := s.retire(ctx, r, name)
		if ok {
			retired = append(retired, name)
		}
		errs = append(errs, err)
	}

	if len(retired) > 0 {
		if err := s.writeRecord(r); err != nil {
			return errors.Join(append(errs, err)...)
		}
	}

	for _, name := range retired {
		err := s.removeFile(name)
		if err == nil {
			delete(r.Files, name)
		}
		errs = append(errs, err)
	}

	if !maps.Equal(before, r.Files) || len(r.Files) == 0 {
		errs = append(errs, s.closeRecord(r))
	}
	return errors.Join(errs...)
}

// retire records that a program is about to be removed, and reports whether it may be removed.
// It drops the entry of a name whose program this package did not install.
func (s *programs) retire(ctx context.Context, r record, name string) (bool, error) {
	p, err := s.inspect(ctx, name, r)
	switch {
	case err != nil:
		return false, err
	case p != nil && r.hasProgram(name, *p):
		r.retire(name, *p)
		return true, nil
	case p != nil && r.Files[name].Installed != nil && !s.fallback:
		return false, fmt.Errorf("uninstall %s (%v): %w; remove it by hand and try again", s.path(name), *p, ErrChanged)
	}

	delete(r.Files, name)
	return false, nil
}

// closeRecord writes the record, or removes an empty one.
func (s *programs) closeRecord(r record) error {
	if len(r.Files) == 0 {
		return s.removeFile(s.recordName())
	}
	return s.writeRecord(r)
}

// uninstallUnknown removes a damaged record if none of the names exists. Fallbacks count as foreign.
func (s *programs) uninstallUnknown(r record) error {
	names, err := s.list()
	if err != nil {
		return err
	}

	if len(names) == 0 || s.fallback {
		return s.removeFile(s.recordName())
	}
	return fmt.Errorf("uninstall %s from %s: ownership cannot be verified because of the damaged %w; "+
		"remove the files by hand if this program installed them, then remove the record",
		strings.Join(names, ", "), s.dir, r.damage)
}

// lockTimeout is the longest wait for a lock, which is held while an executable is copied.
// Any process that can read the directory can lock it, and might never release the lock.
const lockTimeout = time.Minute

// lockDir locks the directory itself, without a lock file. With create, it creates a missing directory, even if the
// directory disappears during the wait. On systems without locks, runtimes do not share the directory.
func lockDir(ctx context.Context, dir string, create bool) (*os.File, error) {
	open := func() (*os.File, error) {
		if create {
			if err := disk.MakeDir(dir, 0o755); err != nil {
				return nil, fmt.Errorf("create directory: %w", err)
			}
		}
		return os.Open(dir)
	}
	if !flock.Supported {
		return open()
	}

	ctx, cancel := context.WithTimeout(ctx, lockTimeout)
	defer cancel()
	lock, err := flock.Lock(ctx, 16*time.Millisecond, open)
	if errors.Is(err, flock.ErrHeld) {
		return nil, fmt.Errorf("%w; find the process that has the directory open, for example with lsof %s", err, dir)
	}
	return lock, err
}
