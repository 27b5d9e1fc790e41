package attach

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// Ahead returns the programs that run before the named program at a [TCX], [Netkit] or [Clsact] point. Any of them can
// end the run, and so skip that program. A non-BPF TC filter has the ID 0, and its kind as the name. The result is
// empty if the program is not at the point, and for the other kinds of points, which never skip programs.
func Ahead(p Point, name string) (ahead []Program, err error) {
	err = visit(p, func(s site) error {
		switch s := s.(type) {
		case list:
			ahead, err = s.ahead(naming.Kernel(name))
		case filterSite:
			ahead, err = s.ahead(naming.Kernel(name))
		}
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("list programs: %w", &PointError{p, err})
	}
	return ahead, nil
}

// ahead stops at the first program with the name, because a program that moves is in the list twice for a moment.
func (l list) ahead(name string) ([]Program, error) {
	entries, err := l.entries()
	if err != nil || len(entries) < 2 {
		return nil, err
	}

	all, err := neighbors(entries)
	first := slices.IndexFunc(all, func(n neighbor) bool { return n.Name == name })
	return programsOf(all[:max(first, 0)]), err
}

// ahead includes the TCX list, which the kernel runs before all filters.
func (s filterSite) ahead(name string) ([]Program, error) {
	entries, err := s.entries()
	if err != nil {
		return nil, err
	}
	if own, err := neighbors(entries); err != nil || len(own) == 0 || own[0].Name != name {
		return nil, err
	}

	entries, err = TCX{Egress: s.point.Egress}.list(s.device).entries()
	if except(err, errors.ErrUnsupported) != nil {
		return nil, err
	}
	ahead, err := neighbors(entries)
	if err != nil {
		return nil, err
	}

	filters, err := s.filters()
	if err != nil {
		return nil, err
	}
	for _, f := range filters {
		if f.Attrs().Priority == s.attrs().Priority && f.Attrs().Handle == s.attrs().Handle {
			break
		}

		n := neighbor{Program: Program{Name: f.Type()}}
		if filter, ok := f.(*netlink.BpfFilter); ok && filter.Id != 0 {
			if n, err = neighborOf(ebpf.ProgramID(filter.Id)); errors.Is(err, fs.ErrNotExist) {
				continue
			} else if err != nil {
				return nil, err
			}
		}
		ahead = append(ahead, n)
	}

	return slices.Compact(programsOf(ahead)), nil // a u32 filter has several entries
}

// neighbor is a program with both names under which tools list it. They differ for a program of Cilium with a datapath
// plugin: "cil_from_netdev" begins with the function "__cil_from_netdev__".
type neighbor struct {
	Program
	function string // its first function, which cilium/ebpf reports instead of a name that may be truncated
}

func (n neighbor) is(name string) bool { return n.Name == name || n.function == name }

// neighbors looks up the entries' names. It omits programs that were unloaded in the meantime.
func neighbors(entries []entry) (all []neighbor, err error) {
	for _, e := range entries {
		if n, err := neighborOf(e.program); err == nil {
			all = append(all, n)
		} else if !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
	}
	return all, nil
}

// neighborOf reads both names of a loaded program. The kernel's name comes from the raw bpf_prog_info, because
// cilium/ebpf may report the function's name instead.
func neighborOf(id ebpf.ProgramID) (neighbor, error) {
	p, err := ebpf.NewProgramFromID(id)
	if err != nil {
		return neighbor{}, err
	}
	defer func() { _ = p.Close() }()

	info, err := p.Info()
	if err != nil {
		return neighbor{}, err
	}

	const nameOffset = 64 // in struct bpf_prog_info
	raw := make([]byte, nameOffset+unix.BPF_OBJ_NAME_LEN)
	err = bpf.Info(p, raw)
	program := Program{ID: id, Name: unix.ByteSliceToString(raw[nameOffset:])}
	return neighbor{Program: program, function: naming.Kernel(info.Name)}, err
}

func programsOf(all []neighbor) (programs []Program) {
	for _, n := range all {
		programs = append(programs, n.Program)
	}
	return programs
}
