package attach

import (
	"errors"
	"fmt"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// filterSite is the site of Clsact: one handle of one priority in chain 0.
type filterSite struct {
	point  Clsact
	device device
}

func (d device) link() netlink.Link {
	return &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: d.index}}
}

func (s filterSite) attrs() netlink.FilterAttrs {
	parent := uint32(netlink.HANDLE_MIN_INGRESS)
	if s.point.Egress {
		parent = netlink.HANDLE_MIN_EGRESS
	}
	return netlink.FilterAttrs{
		LinkIndex: s.device.index, Parent: parent, Priority: max(s.point.Priority, 1),
		Handle: max(s.point.Handle, 1), Protocol: unix.ETH_P_ALL,
	}
}

func (s filterSite) filter(p labeled) *netlink.BpfFilter {
	const maxLabel = 255 // CLS_BPF_NAME_LEN without the terminating NUL
	return &netlink.BpfFilter{
		FilterAttrs: s.attrs(), Fd: p.FD(), Name: p.label[:min(len(p.label), maxLabel)], DirectAction: true,
	}
}

func (s filterSite) key() string {
	return fmt.Sprintf("clsact-%s-%v+%d+%d", direction(s.point.Egress), s.device, s.attrs().Priority, s.attrs().Handle)
}

// filters returns the filters of chain 0, in which packets begin, in the order in which they run. Each chain has its
// own priorities and handles.
func (s filterSite) filters() ([]nl.Filter, error) {
	all, err := nl.ListFilters(s.device.index, s.attrs().Parent)
	return slices.DeleteFunc(all, func(f nl.Filter) bool { return f.Chain != 0 }), err
}

// entries returns the program at the point's priority and handle, if any.
func (s filterSite) entries() ([]entry, error) {
	filters, err := s.filters()
	if err != nil {
		return nil, err
	}

	i, err := s.find(filters)
	if i < 0 {
		return nil, err
	}
	return []entry{{program: ebpf.ProgramID(filters[i].Program), label: filters[i].Name}}, nil
}

// find returns the index of the point's filter, or -1. It fails with ErrTaken if the priority holds an incompatible
// filter.
func (s filterSite) find(filters []nl.Filter) (int, error) {
	want := s.attrs()
	for i, f := range filters {
		switch {
		case f.Priority != want.Priority:
		case f.Kind != "bpf", f.Protocol != want.Protocol, f.Handle == want.Handle && !f.DirectAction:
			return -1, fmt.Errorf("%w: the priority is in use by a filter of another kind or protocol: %w",
				ErrTaken, advice.SetPriority)
		case f.Handle == want.Handle:
			return i, nil
		}
	}

	return -1, withConn(func(conn *nl.Conn) error {
		_, err := conn.LinkByIndex(s.device.index) // a missing interface yields an empty dump, not an error
		return err
	})
}

func (filterSite) linkOf(entry) (link.Link, error) { return nil, nil }

func (s filterSite) attach(next labeled) (link.Link, error) {
	return nil, withConn(func(conn *nl.Conn) error {
		err := conn.AddClsact(s.device.link())
		if errors.Is(err, nl.ErrExists) {
			return fmt.Errorf("%w: the interface has an ingress qdisc instead of clsact: %w", ErrTaken, advice.ReplaceQdisc)
		}

		if err == nil {
			err = conn.AddFilter(s.device.link(), s.filter(next))
		}
		if errors.Is(err, nl.ErrExists) {
			err = takenError(s)
		}
		return err
	})
}

func (s filterSite) replace(_ *ebpf.Program, next labeled) error {
	return withConn(func(conn *nl.Conn) error { return conn.ReplaceFilter(s.device.link(), s.filter(next)) })
}

func (s filterSite) detach(old *ebpf.Program) error {
	return withConn(func(conn *nl.Conn) error { return conn.DelFilter(s.device.link(), s.filter(labeled{Program: old})) })
}
