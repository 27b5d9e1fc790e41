package attach

import (
	"errors"
	"fmt"
	"io/fs"
	"runtime"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// site is an open hook point. Its methods are the kernel's operations for one kind of point. They do not check owners.
type site interface {
	// key identifies the point until the next boot, whichever path led to it.
	key() string
	// entries returns the programs in the order in which they run.
	entries() ([]entry, error)
	// linkOf returns the link that attaches a program here, or nil.
	linkOf(e entry) (link.Link, error)
	// attach adds a program, and returns its link if the kind has links. It never replaces a program.
	attach(next labeled) (link.Link, error)
	// replace and detach change a program that does not have a link.
	replace(old *ebpf.Program, next labeled) error
	detach(old *ebpf.Program) error
}

// entry is a program at a site.
type entry struct {
	program ebpf.ProgramID
	link    link.ID // only in TCX and netkit lists
	label   string
}

// labeled is a program with the name for its TC filter. Other tools find their filters by this name.
type labeled struct {
	*ebpf.Program
	label string
}

// visit opens a point and calls fn, inside the point's network namespace.
func visit(p Point, fn func(site) error) error { return visitWith(p, namespaceCookie, fn) }

// peek is visit for a caller that doesn't use the site's key, and so saves the socket that identifies the namespace.
func peek(p Point, fn func(site) error) error {
	return visitWith(p, func() (uint64, error) { return 0, nil }, fn)
}

func visitWith(p Point, cookie func() (uint64, error), fn func(site) error) error {
	switch p := p.(type) {
	case TCX:
		return withDevice(p.NetNS, p.Interface, cookie, func(d device) error { return p.list(d).visit(fn) })
	case Netkit:
		return withDevice(p.NetNS, p.Interface, cookie, func(d device) error { return p.list(d).visit(fn) })
	case Clsact:
		return withDevice(p.NetNS, p.Interface, cookie, func(d device) error { return fn(filterSite{p, d}) })
	case XDP:
		return withDevice(p.NetNS, p.Interface, cookie, func(d device) error {
			return withConn(func(conn *nl.Conn) error { return fn(xdpSite{p, d, conn}) })
		})
	case Cgroup:
		return p.visit(fn)
	case TailCall:
		return p.visit(fn)
	}
	return fmt.Errorf("%T is not a hook point: pass a value such as attach.TCX{…}", p)
}

// device identifies an interface. The kernel reuses the inode numbers of namespaces, but not their cookies.
type device struct {
	cookie uint64
	index  int
}

func (d device) String() string { return fmt.Sprintf("ns%d-if%d", d.cookie, d.index) }

// withDevice runs fn in the network namespace at a path, or in the caller's namespace if the path is empty.
func withDevice(path string, index int, readCookie func() (uint64, error), fn func(device) error) error {
	if index <= 0 || index != int(int32(index)) {
		return fmt.Errorf("field Interface is %d: set it to the index of an interface", index)
	}

	run := func() error {
		cookie, err := readCookie()
		if err != nil {
			return fmt.Errorf("identify network namespace: %w", err)
		}

		err = fn(device{cookie, index})
		if errors.Is(err, unix.ENODEV) || errors.Is(err, nl.ErrNoLink) {
			return fmt.Errorf("%w: the interface does not exist", ErrGone)
		}
		return err
	}

	if path == "" {
		return run()
	}

	ns, err := netns.Open(path)
	if err != nil {
		return goneIfMissing(err)
	}
	defer func() { _ = ns.Close() }()
	return ns.Do(run)
}

// withConn calls fn with a netlink connection in the thread's namespace, which [visit] makes that of the point.
func withConn(fn func(*nl.Conn) error) error {
	conn, err := nl.Open()
	if err != nil {
		return err
	}
	defer conn.Close()
	return fn(conn)
}

func namespaceCookie() (uint64, error) {
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return 0, err
	}
	defer func() { _ = unix.Close(fd) }()
	return unix.GetsockoptUint64(fd, unix.SOL_SOCKET, unix.SO_NETNS_COOKIE)
}

// goneIfMissing adds ErrGone to the error for a path that no longer leads to its object.
func goneIfMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, netns.ErrNotNetNS) {
		return fmt.Errorf("%w: %w", ErrGone, err)
	}
	return err
}

// takenError returns ErrTaken, naming the program that occupies the site if it can be read.
func takenError(s site) error {
	entries, err := s.entries()
	if err != nil || len(entries) == 0 {
		return ErrTaken
	}
	return takenBy(entries[0].program)
}

func takenBy(id ebpf.ProgramID) error {
	return fmt.Errorf("%w: %w", ErrTaken, advice.Takeover(id))
}

// Programs returns the programs of all tools at a hook point, in the order in which they run. For [TCX] and [Netkit]
// that is the whole list, whatever Before and After are.
func Programs(p Point) ([]Program, error) {
	var programs []Program
	err := peek(p, func(s site) (err error) {
		programs, err = programsAt(s)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("list programs: %w", &PointError{p, err})
	}
	return programs, nil
}

// programsAt lists a site's programs. If one is unloaded before its name is read, it reads the site again, because the
// program may have been replaced.
func programsAt(s site) ([]Program, error) {
	var before []entry
	for {
		entries, err := s.entries()
		if err != nil {
			return nil, err
		}

		all, err := lookUp(entries, programOf)
		// A classic BPF filter has no program ID and never resolves, so also stop when the entries no longer change.
		if err != nil || len(all) == len(entries) || slices.Equal(entries, before) {
			return all, err
		}
		before = entries
	}
}

// query returns the programs of an interface's list or of a cgroup, and the revision of a list.
func query(target int, attachType ebpf.AttachType) (entries []entry, revision uint64, err error) {
	found, err := link.QueryPrograms(link.QueryOptions{Target: target, Attach: attachType})
	if errors.Is(err, unix.ENOSPC) {
		return query(target, attachType) // the list grew after the library counted the programs
	}
	if err != nil {
		return nil, 0, err
	}

	for _, p := range found.Programs {
		id, _ := p.LinkID()
		entries = append(entries, entry{program: p.ID, link: id})
	}
	return entries, found.Revision, nil
}

// findLink returns a program's only matching link, or nil. It is for hook points whose queries do not report links.
func findLink(program ebpf.ProgramID, matches func(*link.Info) bool) (link.Link, error) {
	var all link.Iterator
	defer all.Close()

	var found []link.ID
	for all.Next() {
		if info, err := all.Link.Info(); err == nil && info.Program == program && matches(info) {
			found = append(found, info.ID)
		}
	}

	switch {
	case errors.Is(all.Err(), unix.EAGAIN):
		return findLink(program, matches) // another process is creating a link
	case all.Err() != nil || len(found) == 0:
		return nil, all.Err()
	case len(found) > 1:
		return nil, fmt.Errorf("%w: its links %v cannot be distinguished: detach it with the tool that attached it",
			ErrTaken, found)
	}
	return link.NewFromID(found[0])
}

// replaceAttached replaces a program that was attached without a link. With link.ReplaceProgram, cilium/ebpf 0.21 omits
// BPF_F_REPLACE, so that the kernel adds the new program and keeps the old one.
func replaceAttached(target int, attachType ebpf.AttachType, flags uint32, old, next *ebpf.Program) error {
	attr := struct{ target, program, attachType, flags, replaced uint32 }{
		target: uint32(target), program: uint32(next.FD()), attachType: uint32(attachType),
		flags: flags | unix.BPF_F_REPLACE, replaced: uint32(old.FD()),
	}
	_, err := bpf.Call(unix.BPF_PROG_ATTACH, &attr)
	runtime.KeepAlive(old)
	runtime.KeepAlive(next)
	return err
}
