package attach

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"
)

// place is the position that one of the attachment's programs occupies, or should occupy, at a hook point. It pairs the
// stored record with what the kernel runs there now. A place with a pinned link is changed through the link, without
// the point's paths. Other places are changed through their site.
type place struct {
	*record
	attachment *Attachment
	link       link.Link      // nil without a pinned link
	running    ebpf.ProgramID // 0 if the place is empty
}

// withPlace reads a record's place from the kernel and calls fn with it. It wraps errors in a PointError.
func (a *Attachment) withPlace(r *record, fn func(*place) error) error {
	p := &place{record: r, attachment: a}
	err := p.read()
	if err == nil {
		err = fn(p)
	}

	if p.link != nil {
		_ = p.link.Close()
	}
	if err != nil {
		return &PointError{r.point, err}
	}
	return nil
}

func (p *place) pinPath() string { return filepath.Join(p.attachment.dir, linksDir, p.key) }

// visit opens the site, trying every generation's path, because a namespace's path may change across a restart.
func (p *place) visit(fn func(site) error) error {
	reached, err := p.record.visit(fn)
	for _, g := range p.attachment.generations {
		if !reached && g.has(p.key) && g.records[p.key].point != p.point {
			if found, other := g.records[p.key].visit(fn); found {
				return other
			}
		}
	}
	return err
}

func (p *place) read() (err error) {
	if p.link, err = link.LoadPinnedLink(p.pinPath(), nil); err == nil {
		p.running, err = linkedProgram(p.link)
		return err
	}
	if !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	return except(p.visit(p.readSite), ErrGone, ErrTaken)
}

// readSite finds the program of a place without a link. In a list or a cgroup, foreign programs have places
// of their own.
func (p *place) readSite(s site) error {
	entries, err := s.entries()
	switch s.(type) {
	case list, cgroupSite:
		entries = slices.DeleteFunc(entries, func(e entry) bool {
			return e.link != 0 || p.attachment.owner(p.key, e.program) == nil
		})
	}
	if len(entries) > 0 {
		p.running = entries[0].program
	}
	return err
}

// linkedProgram returns the program of a link, or 0 if the link was detached.
func linkedProgram(l link.Link) (ebpf.ProgramID, error) {
	info, err := l.Info()
	switch {
	case err != nil:
		return 0, err
	case info.TCX() != nil && info.TCX().Ifindex == 0,
		info.Netkit() != nil && info.Netkit().Ifindex == 0,
		info.XDP() != nil && info.XDP().Ifindex == 0,
		info.Cgroup() != nil && info.Cgroup().CgroupId == 0:
		return 0, nil
	}
	return info.Program, nil
}

// owner returns the generation whose program runs here, or nil.
func (p *place) owner() *Generation { return p.attachment.owner(p.key, p.running) }

// swap replaces the program of another generation by the program of g.
func (p *place) swap(g *Generation) error {
	switch {
	case p.running == 0:
		return ErrGone
	case p.owner() == nil:
		return takenBy(p.running)
	case p.running == g.programID(p.key):
		return nil
	}

	return p.owner().withProgram(p.key, func(old labeled) error {
		return g.withProgram(p.key, func(next labeled) error { return p.replace(old.Program, next) })
	})
}

// install makes g's program run here. Unlike swap, it also fills an empty place, corrects the position in a list, and
// replaces the foreign program that Takeover names.
func (p *place) install(g *Generation) error {
	return p.visit(func(s site) error {
		entries, err := s.entries()
		if err != nil {
			return err
		}

		if i := indexOf(entries, p.point.takeover()); i >= 0 && p.owner() == nil {
			return p.takeOver(g, s, entries[i])
		}

		placed := indexOf(entries, p.running) >= 0 // a link follows its interface to another namespace
		l, isList := s.(list)
		if isList && placed && p.link != nil && p.owner() != nil && p.owner() != g {
			placed, err = p.keepsPosition(g, l, entries)
		}
		if isList && !placed && err == nil {
			l.behind = p.ahead
			s = l
			err = g.checkAnchor(p.record, l, entries)
		}

		switch {
		case errors.Is(err, fs.ErrNotExist):
			return p.install(g) // a program of the list was replaced after the query
		case err != nil:
			return err
		case placed:
			return p.swap(g)
		}
		return g.withProgram(p.key, func(next labeled) error { return p.attach(s, next) })
	})
}

func (p *place) attach(s site, next labeled) error {
	l, err := s.attach(next)
	if err != nil || l == nil {
		return p.explain(err)
	}
	return p.pinLink(l)
}

// pinLink pins a link. If the place already has one, both stay pinned until the new one has taken over the pin's name.
func (p *place) pinLink(l link.Link) error {
	old := p.link
	p.link = l
	if old == nil {
		return l.Pin(p.pinPath())
	}

	_ = old.Close()
	spare := filepath.Join(p.attachment.dir, linksDir, spareLink)
	if err := l.Pin(spare); err != nil {
		return err
	}
	err := unix.Renameat2(unix.AT_FDCWD, spare, unix.AT_FDCWD, p.pinPath(), unix.RENAME_EXCHANGE)
	return errors.Join(err, p.attachment.dropSpare())
}

// dropSpare removes the link that pinLink left over, and detaches it if it runs one of the attachment's programs.
func (a *Attachment) dropSpare() error {
	l, err := link.LoadPinnedLink(filepath.Join(a.dir, linksDir, spareLink), nil)
	if err != nil {
		return except(err, fs.ErrNotExist)
	}
	defer func() { _ = l.Close() }()

	id, err := linkedProgram(l)
	if err == nil && a.hasProgram(id) {
		err = l.Detach()
	}
	if err != nil {
		return err
	}
	return l.Unpin()
}

// takeOver replaces a foreign program. That program stays pinned until the activation succeeds, so that release can
// restore it.
func (p *place) takeOver(g *Generation, s site, e entry) error {
	if p.attachment.hasProgram(e.program) {
		return fmt.Errorf("field Takeover is %d, which is this attachment's own program at another hook point: omit it",
			e.program)
	}

	foreign, err := ebpf.NewProgramFromID(e.program)
	if err != nil {
		return err
	}
	defer func() { _ = foreign.Close() }()
	if err := g.writeTaken(p.key, labeled{foreign, e.label}); err != nil {
		return err
	}

	l, err := s.linkOf(e)
	switch {
	case err != nil:
	case l != nil:
		err = p.pinLink(l)
	default:
		err = p.unpin()
	}
	if err != nil {
		return err
	}

	err = g.withProgram(p.key, func(next labeled) error { return p.replace(foreign, next) })
	if errors.Is(err, unix.EINVAL) && p.suggestXDPType(g) {
		return fmt.Errorf("%w; %w", err, errXDPType)
	}
	return err
}

// replace atomically replaces the expected program.
func (p *place) replace(old *ebpf.Program, next labeled) error {
	l, ok := p.link.(interface {
		UpdateArgs(link.RawLinkUpdateOptions) error
	})
	if !ok {
		return p.explain(p.visit(func(s site) error { return s.replace(old, next) }))
	}

	err := l.UpdateArgs(link.RawLinkUpdateOptions{Old: old, New: next.Program, Flags: unix.BPF_F_REPLACE})
	switch {
	case errors.Is(err, unix.ENOLINK):
		return ErrGone
	case errors.Is(err, unix.EPERM):
		return fmt.Errorf("%w: %w", ErrTaken, err)
	}
	return p.explain(err)
}

// explain adds the usual causes to errors for which the kernel returns only an errno.
func (p *place) explain(err error) error {
	if !errors.Is(err, unix.EINVAL) && !errors.Is(err, unix.ERANGE) && !errors.Is(err, unix.EOPNOTSUPP) {
		return err
	}

	switch p.point.(type) {
	case XDP:
		return fmt.Errorf("%w: if the MTU is large, use a program that supports XDP frags, or set XDP.Generic; "+
			"also check that the program is not bound to another device "+
			"and has the attach type of the one that it replaces", err)
	case TailCall:
		return fmt.Errorf("%w: check that the program has the type and attach type of the array's other users", err)
	}
	return err
}

// handOver replaces the program of g by its predecessor: a program from an unfinished takeover, or the active
// generation's.
func (p *place) handOver(g, active *Generation) error {
	if p.owner() != g {
		return nil
	}
	if _, err := os.Lstat(g.path(takenDir, p.key)); err == nil {
		return p.release()
	}
	return p.swap(active)
}

// release gives up the place. A foreign program stays, and the one from an unfinished takeover is restored.
func (p *place) release() error {
	if g := p.owner(); g != nil {
		err := g.withProgram(p.key, func(ours labeled) error { return p.vacate(g, ours.Program) })
		if except(err, ErrGone, ErrTaken) != nil {
			return err
		}
	}
	return p.unpin()
}

// vacate detaches our program or, during a takeover, puts the foreign program back.
func (p *place) vacate(g *Generation, ours *ebpf.Program) error {
	foreign, err := g.readTaken(p.key)
	switch {
	case err == nil:
		defer func() { _ = foreign.Close() }()
		return p.replace(ours, foreign)
	case !errors.Is(err, fs.ErrNotExist):
		return err
	case p.link != nil:
		// Unpinning alone takes effect later, and not at all while another process holds the link.
		return p.link.Detach()
	}
	return p.visit(func(s site) error { return s.detach(ours) })
}

func (p *place) unpin() error {
	if p.link == nil {
		return nil
	}
	_ = p.link.Close()
	p.link = nil
	return os.Remove(p.pinPath())
}

// except returns nil for the expected errors.
func except(err error, expected ...error) error {
	if slices.ContainsFunc(expected, func(target error) bool { return errors.Is(err, target) }) {
		return nil
	}
	return err
}
