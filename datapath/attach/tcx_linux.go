package attach

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath/internal/naming"
	"github.com/cnikit/cnikit/internal/advice"
)

var errNoAnchor = errors.New("cannot find the program")

// list is the site of TCX and netkit, which have several programs (kernel/bpf/mprog.c).
type list struct {
	kind          string
	device        device
	attachType    ebpf.AttachType
	before, after string
}

func (t TCX) list(d device) list {
	attachType := ebpf.AttachTCXIngress
	if t.Egress {
		attachType = ebpf.AttachTCXEgress
	}
	return list{"tcx-" + direction(t.Egress), d, attachType, naming.Kernel(t.Before), naming.Kernel(t.After)}
}

func (n Netkit) list(d device) list {
	attachType := ebpf.AttachNetkitPrimary
	if n.Peer {
		attachType = ebpf.AttachNetkitPeer
	}
	return list{"netkit-" + n.end(), d, attachType, naming.Kernel(n.Before), naming.Kernel(n.After)}
}

func (l list) visit(fn func(site) error) error {
	if l.before != "" && l.after != "" {
		return errors.New("both Before and After are set: set one of them")
	}
	return fn(l)
}

func (l list) isNetkit() bool {
	return l.attachType == ebpf.AttachNetkitPrimary || l.attachType == ebpf.AttachNetkitPeer
}

// key includes the position, so that one list can have several programs of an attachment.
func (l list) key() string {
	return fmt.Sprintf("%s-%v%s", l.kind, l.device, naming.File(position(l.before, l.after)))
}

func (l list) entries() ([]entry, error) {
	entries, _, err := query(l.device.index, l.attachType)
	switch {
	case errors.Is(err, unix.EINVAL) && l.isNetkit():
		err = fmt.Errorf("%w: netkit needs Linux 6.7 with CONFIG_NETKIT", errors.ErrUnsupported)
	case errors.Is(err, unix.EINVAL):
		err = fmt.Errorf("%w: use Clsact on kernels before 6.6", errors.ErrUnsupported)
	case l.isNetkit() && (errors.Is(err, unix.ENXIO) || errors.Is(err, unix.EACCES)):
		err = fmt.Errorf("the interface is not the primary end of a netkit pair: %w", err)
	}
	return entries, err
}

func (l list) linkOf(e entry) (link.Link, error) {
	if e.link == 0 {
		return nil, nil
	}
	return link.NewFromID(e.link)
}

func (l list) attach(next labeled) (attached link.Link, err error) {
	options := link.TCXOptions{Interface: l.device.index, Program: next.Program, Attach: l.attachType}
	if options.Anchor, options.ExpectedRevision, err = l.anchor(); err != nil {
		return nil, err
	}
	if l.isNetkit() {
		attached, err = link.AttachNetkit(link.NetkitOptions(options))
	} else {
		attached, err = link.AttachTCX(options)
	}
	switch {
	case errors.Is(err, unix.ESTALE), errors.Is(err, fs.ErrNotExist) && options.ExpectedRevision != 0:
		return l.attach(next) // the list changed after it was read
	case errors.Is(err, unix.EEXIST):
		err = fmt.Errorf("the program is already at another place of the list: remove it there, or load a new generation: %w",
			err)
	case errors.Is(err, unix.ERANGE):
		err = fmt.Errorf("the list is full: %w: %w", advice.JoinPrograms, err)
	}
	return attached, err
}

// anchor returns the neighbor of a new program, and the revision of the list in which it was found.
func (l list) anchor() (link.Anchor, uint64, error) {
	name := l.before + l.after
	switch {
	case l.before == "*":
		return link.Head(), 0, nil
	case name == "" || name == "*":
		return nil, 0, nil
	}
	entries, revision, err := query(l.device.index, l.attachType)
	if err != nil {
		return nil, 0, err
	}
	programs, err := neighbors(l.fromAnchorSide(entries))
	if err != nil {
		return nil, 0, err
	}
	var names []string
	for _, p := range programs {
		switch {
		case !p.is(name):
			names = append(names, p.Name)
		case l.after != "":
			return link.AfterProgramByID(p.ID), revision, nil
		default:
			return link.BeforeProgramByID(p.ID), revision, nil
		}
	}
	if len(programs) < len(entries) {
		return l.anchor() // the neighbor may have been replaced after the query
	}
	return nil, 0, fmt.Errorf("%w %q to run next to: attach it first, or name one of %v", errNoAnchor, name, names)
}

// fromAnchorSide returns the entries in the order in which our program has to precede its anchors.
func (l list) fromAnchorSide(entries []entry) []entry {
	if l.after != "" {
		entries = slices.Clone(entries)
		slices.Reverse(entries)
	}
	return entries
}

// inOrder reports whether a program of the list is still on the right side of its anchors.
func (l list) inOrder(entries []entry, id ebpf.ProgramID) (bool, error) {
	name := l.before + l.after
	entries = l.fromAnchorSide(entries)
	ahead := entries[:indexOf(entries, id)]
	if name == "" || name == "*" {
		return name == "" || len(ahead) == 0, nil
	}
	programs, err := neighbors(ahead)
	return !slices.ContainsFunc(programs, func(p neighbor) bool { return p.is(name) }), err
}

func indexOf(entries []entry, id ebpf.ProgramID) int {
	return slices.IndexFunc(entries, func(e entry) bool { return e.program == id })
}

func (l list) replace(old *ebpf.Program, next labeled) error {
	return replaceAttached(l.device.index, l.attachType, 0, old, next.Program)
}

func (l list) detach(old *ebpf.Program) error {
	return link.RawDetachProgram(link.RawDetachProgramOptions{Target: l.device.index, Attach: l.attachType, Program: old})
}
