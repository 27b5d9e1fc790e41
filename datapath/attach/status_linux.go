package attach

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// Status reads the state of the attachment from the kernel.
func (a *Attachment) Status() (s Status, err error) {
	err = a.do("read", func() error {
		s, err = a.status()
		return err
	})
	return s, err
}

// List returns the status of the attachments that the caller's user has in a root directory. It does not lock or change
// them, so it works beside the process that has them open. A missing root is empty. If some attachments cannot be read,
// List returns the other attachments with the error.
func List(root string) ([]Status, error) {
	files, err := os.ReadDir(root)
	if except(err, fs.ErrNotExist) != nil {
		return nil, fmt.Errorf("list attachments: %w", err)
	}

	var all []Status
	var errs []error
	for _, file := range files {
		name, err := naming.FromFile(file.Name())
		dir := filepath.Join(root, file.Name())
		if err != nil || bpf.CheckPrivate(dir) != nil {
			continue
		}

		read := func(files []fs.DirEntry) (Status, error) { return readStatus(name, dir, files) }
		if s, err := snapshot(dir, read); err != nil {
			errs = append(errs, fmt.Errorf("read attachment %q: %w", name, err))
		} else if len(s.Generations) > 0 {
			all = append(all, s)
		}
	}
	return all, errors.Join(errs...)
}

// snapshot rereads an attachment until no generation changes state during the read. An activation that is undone
// during a read leaves the states as they were, so an error counts only if two reads in a row report it.
func snapshot(dir string, read func([]fs.DirEntry) (Status, error)) (Status, error) {
	const attempts = 1000
	var suspected string
	for range attempts {
		before, err := os.ReadDir(dir)
		if err != nil {
			return Status{}, except(err, fs.ErrNotExist)
		}
		s, err := read(before)
		after, _ := os.ReadDir(dir)

		found := errorText(s, err)
		stable := slices.EqualFunc(before, after, func(x, y fs.DirEntry) bool { return x.Name() == y.Name() })
		if stable && (found == "" || found == suspected) {
			return s, err
		}
		suspected = found
	}
	return Status{}, errors.New("its generations change faster than they can be read: try again")
}

// errorText joins the messages of all errors from one read.
func errorText(s Status, err error) string {
	errs := []error{err}
	for _, p := range s.Points {
		errs = append(errs, p.Err)
	}
	if err := errors.Join(errs...); err != nil {
		return err.Error()
	}
	return ""
}

// readStatus reads only the generations in files, because a later one may be gone again before its pins are read.
func readStatus(name, dir string, files []fs.DirEntry) (Status, error) {
	a := &Attachment{name: name, dir: dir}
	if err := a.readListed(files); err != nil {
		return Status{}, err
	}
	return a.status()
}

func (a *Attachment) status() (s Status, err error) {
	s.Name = a.name
	all, wanted := records{}, records{}
	for _, g := range a.generations {
		s.Generations = append(s.Generations, GenerationStatus{g.Number, g.state})
		maps.Copy(all, g.records)
	}

	if g := a.committed(); g != nil {
		s.Generation, s.Hooks = g.Number, g.hooks()
		wanted = g.records
		if s.Counters, err = g.counters(); err != nil {
			return Status{}, err
		}
	}

	// Report all of the active generation's points, and those of other generations that may still be attached.
	maps.Copy(all, wanted)
	for _, key := range slices.Sorted(maps.Keys(all)) {
		p := a.pointStatus(all[key])
		released := wanted[key] == nil && (errors.Is(p.Err, ErrGone) || errors.Is(p.Err, ErrTaken))
		if !released {
			s.Points = append(s.Points, p)
		}
	}
	return s, nil
}

// pointStatus asks the kernel which program runs at a record's point, and finds that program's generation.
func (a *Attachment) pointStatus(r *record) PointStatus {
	s := PointStatus{Point: r.point, Program: r.program}
	s.Err = errors.Unwrap(a.withPlace(r, func(p *place) error {
		s.ID = p.running
		g := p.owner()
		switch {
		case p.running == 0:
			return ErrGone
		case g == nil:
			return takenBy(p.running)
		case p.moved():
			return fmt.Errorf("%w: the interface is in another network namespace now", ErrGone)
		}

		s.Generation, s.Program = g.Number, g.records[r.key].program
		return nil
	}))
	return s
}

// moved reports whether the link of a place has followed its interface out of the point's namespace.
func (p *place) moved() bool {
	if _, ofCgroup := p.point.(Cgroup); p.link == nil || ofCgroup {
		return false
	}

	var entries []entry
	reached, err := p.record.visit(func(s site) (err error) {
		entries, err = s.entries()
		return err
	})
	empty := err == nil && len(entries) == 0
	return reached && (errors.Is(err, ErrGone) || empty)
}

func (g *Generation) hooks() []HookStatus {
	empty := map[[2]string]bool{}
	for _, s := range g.manifest.Slots {
		empty[[2]string{s.Entrypoint, s.Hook}] = !g.filled(s)
	}

	var hooks []HookStatus
	for _, h := range g.manifest.Hooks {
		hooks = append(hooks, HookStatus{h, empty[[2]string{h.Entrypoint, h.Owner + "/" + h.Name}]})
	}
	return hooks
}

func (g *Generation) counters() ([]datapath.HookCounters, error) {
	if _, ok := g.manifest.Maps[datapath.CountersMap]; !ok {
		return nil, nil
	}

	m, err := g.openMap(datapath.CountersMap)
	if err != nil {
		return nil, err
	}
	defer func() { _ = m.Close() }()
	return datapath.ReadCounters(m, g.manifest.Hooks)
}
