package attach

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// Ahead returns the programs that run before the named program at a [TCX], [Netkit] or [Clsact] point. Any of them can
// end the run, and so skip that program. A non-BPF TC filter has the ID 0, and its kind as the name. The result is
// empty if the program is not at the point, and for the other kinds of points, which never skip programs.
func Ahead(p Point, name string) (ahead []Program, err error) {
	err = peek(p, func(s site) error {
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

	all, err := lookUp(entries, programOf)
	first := slices.IndexFunc(all, func(p Program) bool { return p.Name == name })
	return all[:max(first, 0)], err
}

// ahead includes the TCX list, which the kernel runs before all filters.
func (s filterSite) ahead(name string) ([]Program, error) {
	filters, err := s.filters()
	if err != nil {
		return nil, err
	}
	listed, err := TCX{Egress: s.point.Egress}.list(s.device).entries()
	if except(err, errors.ErrUnsupported) != nil {
		return nil, err
	}

	own, err := s.find(filters)
	if own < 0 {
		return nil, err
	}
	if own == 0 && len(listed) == 0 {
		return nil, nil
	}
	if p, err := programOf(ebpf.ProgramID(filters[own].Program)); err != nil || p.Name != name {
		return nil, except(err, fs.ErrNotExist)
	}

	ahead, err := lookUp(listed, programOf)
	if err != nil {
		return nil, err
	}
	for _, f := range filters[:own] {
		p := Program{Name: f.Kind}
		if f.Program != 0 {
			if p, err = programOf(ebpf.ProgramID(f.Program)); errors.Is(err, fs.ErrNotExist) {
				continue
			} else if err != nil {
				return nil, err
			}
		}
		ahead = append(ahead, p)
	}

	return slices.Compact(ahead), nil // a u32 filter has several entries
}

// neighbor is a program with both names under which tools list it. They differ for a program of Cilium with a datapath
// plugin: "cil_from_netdev" begins with the function "__cil_from_netdev__".
type neighbor struct {
	Program
	function string // its first function, which cilium/ebpf reports instead of a name that may be truncated
}

func (n neighbor) is(name string) bool { return n.Name == name || n.function == name }

// lookUp looks up the entries' names with programOf or neighborOf. It omits programs that were unloaded meanwhile.
func lookUp[T any](entries []entry, read func(ebpf.ProgramID) (T, error)) (all []T, err error) {
	for _, e := range entries {
		if found, err := read(e.program); err == nil {
			all = append(all, found)
		} else if !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
	}
	return all, nil
}

// programOf reads the kernel's name of a loaded program. It comes from the raw bpf_prog_info, because cilium/ebpf may
// report the function's name instead, and also reads the program's code and a file in /proc.
func programOf(id ebpf.ProgramID) (Program, error) {
	p, err := ebpf.NewProgramFromID(id)
	if err != nil {
		return Program{}, err
	}
	defer func() { _ = p.Close() }()

	const nameOffset = 64 // in struct bpf_prog_info
	raw := make([]byte, nameOffset+unix.BPF_OBJ_NAME_LEN)
	err = bpf.Info(p, raw)
	return Program{ID: id, Name: unix.ByteSliceToString(raw[nameOffset:])}, err
}

// neighborOf reads both names of a loaded program.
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

	program, err := programOf(id)
	return neighbor{Program: program, function: naming.Kernel(info.Name)}, err
}
