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
	behind        []string // if not nil, attach after these entries instead of at the anchor; see record.ahead
}

func (t TCX) list(d device) list {
	attachType := ebpf.AttachTCXIngress
	if t.Egress {
		attachType = ebpf.AttachTCXEgress
	}
	return list{
		kind: "tcx-" + direction(t.Egress), device: d, attachType: attachType,
		before: naming.Kernel(t.Before), after: naming.Kernel(t.After),
	}
}

func (n Netkit) list(d device) list {
	attachType := ebpf.AttachNetkitPrimary
	if n.Peer {
		attachType = ebpf.AttachNetkitPeer
	}
	return list{
		kind: "netkit-" + n.end(), device: d, attachType: attachType,
		before: naming.Kernel(n.Before), after: naming.Kernel(n.After),
	}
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

// attach inserts a program at its position in the list, and starts over if the list changes meanwhile.
func (l list) attach(next labeled) (attached link.Link, err error) {
	entries, revision, err := query(l.device.index, l.attachType)
	if err != nil {
		return nil, err
	}

	i, err := l.index(entries)
	if errors.Is(err, fs.ErrNotExist) {
		return l.attach(next) // the anchor may have been replaced after the query
	}
	if err != nil {
		return nil, err
	}

	// Attaching at the head needs no revision. netkit would reject the one it reports for a list that has become empty.
	options := link.TCXOptions{Interface: l.device.index, Program: next.Program, Attach: l.attachType, Anchor: link.Head()}
	if i > 0 {
		options.Anchor = link.AfterProgramByID(entries[i-1].program)
		options.ExpectedRevision = revision
	}

	if l.isNetkit() {
		attached, err = link.AttachNetkit(link.NetkitOptions(options))
	} else {
		attached, err = link.AttachTCX(options)
	}
	switch {
	case errors.Is(err, unix.ESTALE), errors.Is(err, fs.ErrNotExist) && i > 0:
		return l.attach(next) // the list changed after it was read
	case errors.Is(err, unix.EEXIST):
		err = fmt.Errorf(
			"the program is already at another position in the list: remove it there, or load a new generation: %w",
			err)
	case errors.Is(err, unix.ERANGE):
		err = fmt.Errorf("the list is full: %w: %w", advice.JoinPrograms, err)
	}
	return attached, err
}

// index returns the index at which a new program belongs. The error matches [fs.ErrNotExist] if a program of the list
// was unloaded in the meantime.
func (l list) index(entries []entry) (int, error) {
	name := l.before + l.after
	switch {
	case l.before == "*":
		return 0, nil
	case l.behind != nil:
		return behindLast(entries, func(e entry) bool {
			return slices.Contains(l.behind, e.linkMark()) || slices.Contains(l.behind, e.programMark())
		}), nil
	case name == "" || name == "*":
		return len(entries), nil
	}

	all, err := lookUp(entries, neighborOf)
	isAnchor := func(n neighbor) bool { return n.is(name) }
	switch {
	case err != nil:
		return 0, err
	case len(all) < len(entries):
		return 0, fs.ErrNotExist
	case !slices.ContainsFunc(all, isAnchor):
		var names []string
		for _, n := range all {
			names = append(names, n.Name)
		}
		return 0, fmt.Errorf("%w %q to run next to: attach it first, or use one of %v", errNoAnchor, name, names)
	case l.before != "":
		return slices.IndexFunc(all, isAnchor), nil
	}
	return behindLast(all, isAnchor), nil
}

// behindLast returns the index after the last element that matches, or 0.
func behindLast[E any](all []E, matches func(E) bool) int {
	for i, e := range slices.Backward(all) {
		if matches(e) {
			return i + 1
		}
	}
	return 0
}

// linkMark and programMark return the two forms in which record.ahead identifies an entry.
func (e entry) linkMark() string    { return fmt.Sprint("link ", e.link) }
func (e entry) programMark() string { return fmt.Sprint("program ", e.program) }

func indexOf(entries []entry, id ebpf.ProgramID) int {
	return slices.IndexFunc(entries, func(e entry) bool { return e.program == id })
}

func (l list) replace(old *ebpf.Program, next labeled) error {
	return replaceAttached(l.device.index, l.attachType, 0, old, next.Program)
}

func (l list) detach(old *ebpf.Program) error {
	return link.RawDetachProgram(link.RawDetachProgramOptions{Target: l.device.index, Attach: l.attachType, Program: old})
}
