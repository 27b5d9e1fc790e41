package nl

import (
	"errors"
	"fmt"
	"slices"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// AddClsact adds a clsact qdisc, which holds filters for both directions, to a link that lacks one. If an ingress qdisc
// is in its place, the error matches [ErrExists]: the kernel would run egress filters on received packets there.
func (c *Conn) AddClsact(l netlink.Link) error {
	err := c.onLink("add clsact to link", l, func(l netlink.Link) error {
		return c.plain.QdiscAdd(&netlink.GenericQdisc{
			QdiscAttrs: netlink.QdiscAttrs{
				LinkIndex: l.Attrs().Index, Handle: netlink.MakeHandle(0xffff, 0), Parent: netlink.HANDLE_CLSACT,
			},
			QdiscType: "clsact",
		})
	})
	if !errors.Is(err, ErrExists) {
		return err
	}

	qdiscs, listErr := dump(c, "list", "qdiscs of "+describe(l), func() ([]netlink.Qdisc, error) {
		return c.plain.QdiscList(l)
	})
	switch {
	case slices.ContainsFunc(qdiscs, func(q netlink.Qdisc) bool { return q.Type() == "clsact" }):
		return nil
	case listErr != nil:
		return listErr
	}
	return err
}

// Filters returns the filters of a link under a parent, such as netlink.HANDLE_MIN_INGRESS; see [ErrPartial].
func (c *Conn) Filters(l netlink.Link, parent uint32) ([]netlink.Filter, error) {
	return dump(c, "list", "filters of "+describe(l), func() ([]netlink.Filter, error) {
		return c.plain.FilterList(l, parent)
	})
}

// A Filter is the outline of a TC filter of any tool.
type Filter struct {
	Kind               string
	Chain, Handle      uint32
	Priority, Protocol uint16

	// Only the kind "bpf" has these fields. A classic BPF filter has no program ID.
	Program      uint32
	Name         string
	DirectAction bool
}

// ListFilters is [Conn.Filters] for callers that poll, in the namespace of the calling thread. It needs only one
// socket, and decodes little. A missing link has no filters.
func ListFilters(index int, parent uint32) (all []Filter, _ error) {
	s := nlmsg.NewSocket()
	defer s.Close()
	if err := s.Open(unix.NETLINK_ROUTE); err != nil {
		return nil, fmt.Errorf("open route netlink: %w", err)
	}

	request := nlsys.TcMsg{Ifindex: int32(index), Parent: parent}
	err := s.Ask(unix.RTM_GETTFILTER, unix.NLM_F_DUMP, request.Serialize(), func(body []byte) {
		if f, ok := decodeFilter(body); ok {
			all = append(all, f)
		}
	})
	if err != nil {
		return nil, fmt.Errorf("list filters: %w", err)
	}
	return all, nil
}

// decodeFilter decodes a message of a dump. It returns false for the heading that precedes the filters of a priority.
func decodeFilter(body []byte) (f Filter, ok bool) {
	header, attrs := nlsys.DeserializeTcMsg(body), nlmsg.Attrs(body[nlsys.SizeofTcMsg:])
	options := attrs.Get(nlsys.TCA_OPTIONS)
	priority, protocol := netlink.MajorMinor(header.Info)

	f = Filter{
		Kind: attrs.Get(nlsys.TCA_KIND).Text(), Chain: uint32(int32At(attrs.Get(nlsys.TCA_CHAIN), 0)),
		Handle: header.Handle, Priority: priority, Protocol: nlsys.Swap16(protocol),
	}
	if f.Kind == "bpf" {
		f.Program = uint32(int32At(options.Get(nlsys.TCA_BPF_ID), 0))
		f.Name = options.Get(nlsys.TCA_BPF_NAME).Text()
		f.DirectAction = uint32(int32At(options.Get(nlsys.TCA_BPF_FLAGS), 0))&nlsys.TCA_BPF_FLAG_ACT_DIRECT != 0
	}
	return f, options != nil
}

// AddFilter adds a filter. If a filter with its priority and handle exists, the error matches [ErrExists].
func (c *Conn) AddFilter(l netlink.Link, f netlink.Filter) error {
	return c.onLink("add filter to link", l, func(netlink.Link) error { return c.plain.FilterAdd(f) })
}

// ReplaceFilter replaces the filter with the same priority and handle, in one step.
func (c *Conn) ReplaceFilter(l netlink.Link, f netlink.Filter) error {
	return c.onLink("replace filter of link", l, func(netlink.Link) error { return c.plain.FilterReplace(f) })
}

// DelFilter deletes a filter.
func (c *Conn) DelFilter(l netlink.Link, f netlink.Filter) error {
	return c.onLink("delete filter of link", l, func(netlink.Link) error { return c.plain.FilterDel(f) })
}

// ReplaceXDP replaces the XDP program old by the program next, or removes it if next is -1. Both are file descriptors,
// and mode is one of XDP_FLAGS_MODES. If the link has another program, the error matches [ErrExists].
func (c *Conn) ReplaceXDP(l netlink.Link, mode uint32, old, next int) error {
	xdp := nlsys.NewRtAttr(unix.IFLA_XDP|unix.NLA_F_NESTED, nil)
	xdp.AddRtAttr(unix.IFLA_XDP_FD, nlsys.Uint32Attr(uint32(next)))
	xdp.AddRtAttr(unix.IFLA_XDP_EXPECTED_FD, nlsys.Uint32Attr(uint32(old)))
	xdp.AddRtAttr(unix.IFLA_XDP_FLAGS, nlsys.Uint32Attr(mode|unix.XDP_FLAGS_REPLACE))
	return c.setLink("replace XDP program of link", l, xdp)
}

// XDP returns the ID of the XDP program of a link, or 0, and its mode as one of XDP_FLAGS_MODES.
// It ignores a program that runs in the hardware, which can exist beside the other.
func (c *Conn) XDP(l netlink.Link) (id, mode uint32, err error) {
	attrs, err := c.attrsOf("read XDP program of link", l)
	for kind, mode := range map[uint16]uint32{
		unix.IFLA_XDP_DRV_PROG_ID: unix.XDP_FLAGS_DRV_MODE, unix.IFLA_XDP_SKB_PROG_ID: unix.XDP_FLAGS_SKB_MODE,
	} {
		if value := attrs.Get(unix.IFLA_XDP, kind); len(value) == 4 {
			return nlsys.NativeEndian().Uint32(value), mode, nil
		}
	}
	return 0, 0, err
}
