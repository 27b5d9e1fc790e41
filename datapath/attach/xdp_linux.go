package attach

import (
	"errors"
	"fmt"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// xdpSite is the site of XDP.
type xdpSite struct {
	point  XDP
	device device
	conn   *nl.Conn
}

func (s xdpSite) key() string { return fmt.Sprintf("xdp-%v", s.device) }

func (s xdpSite) entries() ([]entry, error) {
	id, _, err := s.conn.XDP(s.device.link())
	if id == 0 {
		return nil, err
	}
	return []entry{{program: ebpf.ProgramID(id)}}, nil
}

// linkOf first replaces the program with itself, which the kernel refuses if the program has a link here. A search
// alone could find a link in another namespace, because links report only their ifindex.
func (s xdpSite) linkOf(e entry) (link.Link, error) {
	p, err := ebpf.NewProgramFromID(e.program)
	if err != nil {
		return nil, err
	}
	defer func() { _ = p.Close() }()

	if err := s.set(p, p.FD()); !errors.Is(err, unix.EBUSY) {
		return nil, err
	}
	return findLink(e.program, func(info *link.Info) bool {
		return info.XDP() != nil && int(info.XDP().Ifindex) == s.device.index
	})
}

func (s xdpSite) attach(next labeled) (link.Link, error) {
	options := link.XDPOptions{Interface: s.device.index, Program: next.Program}
	if s.point.Generic {
		options.Flags = link.XDPGenericMode
	}

	l, err := link.AttachXDP(options)
	if err == nil {
		return l, nil
	}

	if errors.Is(err, unix.EBUSY) || errors.Is(err, unix.EEXIST) {
		return nil, takenError(s)
	}
	if _, _, err := s.conn.XDP(s.device.link()); err != nil { // the kernel returns EINVAL for a missing interface
		return nil, err
	}
	return nil, err
}

func (s xdpSite) replace(old *ebpf.Program, next labeled) error { return s.set(old, next.FD()) }

func (s xdpSite) detach(old *ebpf.Program) error { return s.set(old, -1) }

// set replaces old, over netlink, with the program whose file descriptor is next. -1 detaches it.
func (s xdpSite) set(old *ebpf.Program, next int) error {
	_, mode, err := s.conn.XDP(s.device.link())
	if err == nil {
		err = s.conn.ReplaceXDP(s.device.link(), mode, old.FD(), next)
	}
	if errors.Is(err, nl.ErrExists) {
		return takenError(s)
	}
	return err
}
