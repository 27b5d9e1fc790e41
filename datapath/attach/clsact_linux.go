package attach

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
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
//
// A host reads each pod's filters every few seconds, so this uses a bare socket, which is cheaper than an [nl.Conn].
func (s filterSite) filters() (all []listedFilter, err error) {
	socket := nlmsg.NewSocket()
	defer socket.Close()
	if err := socket.Open(unix.NETLINK_ROUTE); err != nil {
		return nil, fmt.Errorf("open route netlink: %w", err)
	}

	request := nlsys.TcMsg{Ifindex: int32(s.device.index), Parent: s.attrs().Parent}
	err = socket.Ask(unix.RTM_GETTFILTER, unix.NLM_F_DUMP, request.Serialize(), func(body []byte) {
		if f, ok := parseFilter(body); ok && f.chain == 0 {
			all = append(all, f)
		}
	})
	if err != nil {
		return nil, fmt.Errorf("list filters: %w", err)
	}
	return all, nil
}

// listedFilter is a TC filter of any tool.
type listedFilter struct {
	kind               string
	chain, handle      uint32
	priority, protocol uint16

	// Only the kind "bpf" has these fields. A classic BPF filter has no program ID.
	entry
	directAction bool
}

// parseFilter decodes a message of a dump. It returns false for the heading that precedes the filters of a priority.
func parseFilter(body []byte) (f listedFilter, ok bool) {
	header, attrs := nlsys.DeserializeTcMsg(body), nlmsg.Attrs(body[nlsys.SizeofTcMsg:])
	options := attrs.Get(nlsys.TCA_OPTIONS)
	priority, protocol := netlink.MajorMinor(header.Info)

	f = listedFilter{
		kind: attrs.Get(nlsys.TCA_KIND).Text(), chain: nativeNumber(attrs.Get(nlsys.TCA_CHAIN)), handle: header.Handle,
		priority: priority, protocol: nlsys.Swap16(protocol),
	}
	if f.kind == "bpf" {
		f.program = ebpf.ProgramID(nativeNumber(options.Get(nlsys.TCA_BPF_ID)))
		f.label = options.Get(nlsys.TCA_BPF_NAME).Text()
		f.directAction = nativeNumber(options.Get(nlsys.TCA_BPF_FLAGS))&nlsys.TCA_BPF_FLAG_ACT_DIRECT != 0
	}
	return f, options != nil
}

// nativeNumber returns 0 for a missing attribute.
func nativeNumber(value nlmsg.Attrs) uint32 {
	if len(value) != 4 {
		return 0
	}
	return binary.NativeEndian.Uint32(value)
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
	return []entry{filters[i].entry}, nil
}

// find returns the index of the point's filter, or -1. It fails with ErrTaken if the priority holds an incompatible
// filter.
func (s filterSite) find(filters []listedFilter) (int, error) {
	want := s.attrs()
	for i, f := range filters {
		switch {
		case f.priority != want.Priority:
		case f.kind != "bpf", f.protocol != want.Protocol, f.handle == want.Handle && !f.directAction:
			return -1, fmt.Errorf("%w: the priority is in use by a filter of another kind or protocol: %w",
				ErrTaken, advice.SetPriority)
		case f.handle == want.Handle:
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
