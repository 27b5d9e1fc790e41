package install

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/reconcile"
)

// ExecutablesOptions configure [Executables].
type ExecutablesOptions struct {
	From    string   // the directory of the programs to install; an absolute path
	Names   []string // of the programs, the same in both directories
	Replace bool     // replace files that this program did not install
	// Owner names the record file. Installers that share a directory need different owners. Default: the target's name.
	Owner string

	// Plugins means that the programs are CNI plugins. A source is installed only if it answers VERSION, and replaces a
	// program only if all sources answer, so that a broken release leaves the previous one whole.
	Plugins bool

	// Sources has the file name in From of each program that is installed under another name. An absolute path, such as
	// /proc/self/exe, names a file elsewhere, which is not asked for VERSION.
	Sources map[string]string

	// Fallback installs a program only if no other file has its name. Any file that is not exactly the installed
	// program then counts as foreign, even if it has replaced that program. Such a file is accepted and never
	// changed, not even by Replace or Cleanup. Use a separate Owner, because an installer without Fallback would
	// repair such a file.
	Fallback bool

	// Yielding has the names for which a foreign file is not an error: it stays in place of the program, unless Replace
	// is set. Unlike with Fallback, a program that was installed is repaired.
	Yielding []string

	Phase int                // see [reconcile.TableOptions]
	After []reconcile.Target // likewise
}

// Executables are programs, such as CNI plugins, that are copied into a directory of the host, as a target of
// an engine. A program is installed if it is missing, differs from its source or has another mode than 0755.
// A missing directory is created.
//
// A program that differs is installed by rename, so that a runtime executes the old or the new program, and running
// processes continue with the old one. The source is always wanted, also after a rollback to an older version.
// The engine reads the sources on every observation, and follows symbolic links there.
//
// Programs whose sources are one file are installed as hard links, which take no space and are regular files to earlier
// releases. The names of the reference plugins get copies, because other installers overwrite them in place.
//
// The file ".OWNER.cnikit-installed" in the directory records the installed programs and their versions.
// If a recorded program was changed, the engine repairs it and Cleanup removes it. Another file of the name,
// and every symbolic link, is an error that matches [ErrForeign] and stays, unless Options.Replace is set.
// A foreign file that equals its source is accepted and stays foreign. Without the record all files are foreign.
// A record of an unknown version is an error, and nothing is changed.
//
// Programs that are no longer listed, as after an upgrade, stay: the runtime needs them to delete pods that they
// attached. Cleanup removes them too.
//
// Any number of installers may work in one directory at the same time; they lock it (flock(2)), and wait for each other
// for up to a minute. All methods are safe for concurrent use.
type Executables struct {
	reconcile.Target
	store *programs
}

var _ reconcile.Target = (*Executables)(nil)

// NewExecutables returns the target of that name for programs in a directory. It does no I/O.
// The error is a [*cni.FieldError].
func NewExecutables(name, dir string, o ExecutablesOptions) (*Executables, error) {
	where, err := newFolder(dir, o.Names)
	if err != nil {
		return nil, err
	}
	if !filepath.IsAbs(o.From) || filepath.Clean(o.From) == where.dir {
		return nil, &cni.FieldError{Key: "from", Value: o.From, Reason: "is not the absolute path of another directory",
			Fix: "set it to the directory of the programs to install"}
	}
	owner := cmp.Or(o.Owner, name)
	if !isPlain(owner) {
		return nil, &cni.FieldError{Key: "owner", Value: owner, Reason: "cannot be part of a file name",
			Fix: "use a name without slashes that does not begin with a dot"}
	}
	for _, source := range o.Sources {
		if err := checkPlain("sources", source); err != nil && !filepath.IsAbs(source) {
			return nil, err
		}
	}

	s := &programs{
		folder: where, from: filepath.Clean(o.From), owner: owner, replace: o.Replace, plugins: o.Plugins,
		aliases: maps.Clone(o.Sources), fallback: o.Fallback, yielding: slices.Clone(o.Yielding),
		digests: newDigester(), beforeChange: func(string) error { return nil },
	}
	table := reconcile.NewTable(name, s, reconcile.TableOptions[string, program]{
		Phase: o.Phase, After: o.After, Equal: program.equal,
	})

	s.setWanted = table.Replace
	s.setWanted(s.initialState()) // so that the first observation is complete
	return &Executables{Target: table, store: s}, nil
}

// Watch calls trigger with the target after each event for one of the programs in the directory or for the directory
// itself, as [Files.Watch] does. Sources are not watched.
func (e *Executables) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	return e.store.watchFor(ctx, e, trigger)
}

// Install installs the programs without an engine, for use in a command. It does not write equal files,
// so it works in a read-only directory. If a source is unusable or a file is foreign, it changes nothing;
// after another error some programs may be installed, each of them complete.
func (e *Executables) Install(ctx context.Context) error {
	s := e.store
	s.digests.beginPass()
	wanted := s.sources(ctx)
	seen, err := s.observe(ctx)
	errs := []error{err}
	for _, name := range s.names {
		errs = append(errs, wanted[name].fault)
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("install into %s: %w", s.dir, err)
	}

	r, err := s.readRecord()
	errs = []error{err}
	var differ []string
	for _, name := range s.names {
		p, there := seen[name]
		if there && wanted[name].equal(p) {
			continue
		}
		if there && p.ownership == foreign && !s.replace {
			errs = append(errs, s.foreignError(name, p, r))
		}
		differ = append(differ, name)
	}

	if len(differ) > 0 {
		errs = append(errs, s.probePlugins(ctx, s.names))
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}

	for _, name := range differ {
		errs = append(errs, s.Apply(ctx, name, wanted[name], nil))
	}

	isLeftover := func(p program) bool { return p.ownership == leftover }
	if len(differ) > 0 || slices.ContainsFunc(slices.Collect(maps.Values(seen)), isLeftover) {
		errs = append(errs, s.withLock(ctx, func(record) error { return s.sweep() }))
	}
	return errors.Join(errs...)
}

// Cleanup removes the recorded programs, whether listed or not, temporary files and the record. A program that was
// changed stays, also in the record, with an error that matches [ErrChanged]. The directory stays, and may be absent.
// Run Cleanup only while the engine does not run: the engine would install the programs again.
func (e *Executables) Cleanup(ctx context.Context) error {
	return e.store.withLock(ctx, func(r record) error { return e.store.uninstallAll(ctx, r) })
}

// Disown is like Cleanup for programs that others now depend on: it removes the record and temporary files, and leaves
// the programs. They are foreign afterwards.
func (e *Executables) Disown(ctx context.Context) error {
	s := e.store
	return s.withLock(ctx, func(record) error { return errors.Join(s.sweep(), s.removeFile(s.recordName())) })
}

// executable is the mode of installed programs.
const executable fs.FileMode = 0o755

// A program is the wanted or observed state of an executable.
type program struct {
	digest    string // SHA-256 in hexadecimal; empty for an observed file that is unreadable or not regular
	mode      fs.FileMode
	size      int64  // bytes
	version   string // from its build information; empty for scripts
	ownership ownership
	fault     error // why a wanted program is not available
}

// An ownership is the relation of an observed program to the record.
type ownership byte

const (
	ours        ownership = iota // recorded, or wanted
	interrupted                  // recorded as about to be installed, before a crash
	foreign                      // not recorded, or not a regular file
	leftover                     // a temporary file
	preferred                    // foreign, but accepted because of Fallback or Yielding
)

// equal reports whether observed needs no change. A foreign file with the same content is accepted, whatever mode
// its package sets.
func (p program) equal(observed program) bool {
	if p.ownership == preferred || observed.ownership == preferred {
		return true
	}
	if p.fault != nil || observed.fault != nil {
		return p.fault != nil && observed.fault != nil && p.fault.Error() == observed.fault.Error()
	}

	foreignExecutable := observed.ownership == foreign && observed.mode&0o111 != 0
	modeOK := p.mode == observed.mode || foreignExecutable
	return p.digest == observed.digest && modeOK && observed.ownership != interrupted
}

// String describes the program for plans.
func (p program) String() string {
	if p.fault != nil {
		return p.fault.Error()
	}

	text := p.mode.String()
	if p.digest != "" {
		text += fmt.Sprintf(", %d bytes, sha256 %.12s", p.size, p.digest)
	}
	if p.version != "" {
		text += ", " + p.version
	}

	return text + map[ownership]string{
		interrupted: ", not recorded yet",
		foreign:     ", not installed by this program",
		leftover:    ", left over",
		preferred:   ", not installed by this program",
	}[p.ownership]
}

// checkSource returns an error for a file that cannot be the source of an executable.
func checkSource(info fs.FileInfo) error {
	switch {
	case !info.Mode().IsRegular():
		return errors.New("is not a regular file; use a directory that contains only executables")
	case info.Mode()&0o111 == 0:
		return fmt.Errorf(
			"has mode %v and is not executable; set its mode to %v, or use a directory that contains only executables",
			info.Mode(), executable)
	}
	return nil
}

var (
	// ErrForeign reports an existing file with the name of an executable that this program did not install.
	ErrForeign = errors.New("exists and was not installed by this program")

	// ErrChanged reports an executable that differs from the installed one.
	ErrChanged = errors.New("was changed since it was installed")
)
