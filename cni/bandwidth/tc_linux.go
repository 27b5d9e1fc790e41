package bandwidth

import (
	"errors"
	"fmt"
	"math"
	"net"
	"slices"
	"syscall"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/netif"
)

const (
	// tbfHandle and priority distinguish our objects from those of other programs. Our filter runs last, because a
	// packet that returns from the ifb device skips all filters.
	tbfHandle = 0x0b17 << 16
	priority  = math.MaxUint16

	largestPacket = 72 << 10 // bytes, with segmentation offload and the headers of all segments
)

// tbf returns the token bucket for a link. The kernel takes the burst as a time, in at most 2^32 ticks of 64 ns.
func (s shaping) tbf(b bucket, index int) *netlink.Tbf {
	rate, burst := b.rate/8, b.burst/8 // in bytes
	if b.burst == 0 {
		burst = min(max(rate/10, largestPacket), math.MaxUint32) // 100 ms of traffic
	}
	burst = max(burst, uint64(s.hostEnd.MTU)+64) // a frame that is larger than the bucket never passes

	return &netlink.Tbf{
		QdiscAttrs: netlink.QdiscAttrs{LinkIndex: index, Handle: tbfHandle, Parent: netlink.HANDLE_ROOT},
		Rate:       rate,
		Buffer:     uint32(min(math.Ceil(float64(burst)/float64(rate)*1e9/64), math.MaxUint32)),
		Limit:      uint32(min(rate/40, 256<<20) + largestPacket), // a queue of 25 ms
	}
}

// install adds a token bucket (tbf) qdisc for each direction that has a limit.
func (s shaping) install() error {
	return s.node.Netlink(func(h *netlink.Handle) error {
		if s.ingress.rate != 0 {
			if err := h.QdiscAdd(s.tbf(s.ingress, s.hostEnd.Index)); err != nil {
				return explainError("add the root qdisc tbf to "+s.hostEnd.Name, "sch_tbf", err)
			}
		}
		if s.egress.rate == 0 {
			return nil
		}

		// The container's egress traffic arrives on the node's end as ingress, which has no queue. An ifb device adds one.
		ifb := &netlink.Ifb{LinkAttrs: netlink.NewLinkAttrs()}
		ifb.Name = s.ifb
		ifb.MTU = s.hostEnd.MTU
		ifb.TxQLen = 1000
		ifb.Flags = net.FlagUp
		ifb.HardwareAddr = s.hostEnd.MAC // any will do, but udev would replace one that the kernel picks
		if err := h.LinkAdd(ifb); err != nil {
			return explainError("create "+s.ifb, "ifb", err)
		}
		if err := h.QdiscAdd(s.tbf(s.egress, ifb.Index)); err != nil {
			return explainError("add the root qdisc tbf to "+s.ifb, "sch_tbf", err)
		}

		if err := h.QdiscAdd(clsact(s.hostEnd.Index)); err != nil && !errors.Is(err, syscall.EEXIST) {
			return explainError("add the qdisc clsact to "+s.hostEnd.Name, "sch_ingress", err)
		}
		all := redirectFilter(s.hostEnd.Index) // without a selector it matches every packet
		all.Actions = []netlink.Action{netlink.NewMirredAction(ifb.Index)}
		return explainError("redirect "+s.hostEnd.Name+" to "+s.ifb, "cls_u32 and act_mirred", h.FilterAdd(all))
	})
}

// explainError adds the failed step to err, and the likely fix if there is one.
func explainError(step, modules string, err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, syscall.ENOENT), errors.Is(err, errors.ErrUnsupported):
		return fmt.Errorf("%s: %w; the kernel needs %s", step, err, modules)
	case errors.Is(err, syscall.EEXIST):
		return fmt.Errorf("%s: %w; remove the other plugin that limits bandwidth", step, err)
	}
	return fmt.Errorf("%s: %w", step, err)
}

func clsact(index int) *netlink.Clsact {
	return &netlink.Clsact{QdiscAttrs: netlink.QdiscAttrs{
		LinkIndex: index, Handle: netlink.MakeHandle(0xffff, 0), Parent: netlink.HANDLE_CLSACT,
	}}
}

func redirectFilter(index int) *netlink.U32 {
	return &netlink.U32{FilterAttrs: netlink.FilterAttrs{
		LinkIndex: index, Parent: netlink.HANDLE_MIN_INGRESS, Priority: priority, Protocol: syscall.ETH_P_ALL,
	}}
}

func linkAt(index int) netlink.Link {
	return &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: index}}
}

// verify compares the kernel with the limits. It ignores the bursts, which depend on the MTU at the time of the ADD.
func (s shaping) verify() error {
	return s.node.Netlink(func(h *netlink.Handle) error {
		checkRate := func(link netif.Link, b bucket) error {
			hasRate := func(q netlink.Qdisc) bool {
				tbf, ok := q.(*netlink.Tbf)
				return ok && (tbf.Handle == tbfHandle || s.acceptReference) && tbf.Rate == b.rate/8
			}
			list, err := h.QdiscList(linkAt(link.Index))
			if err == nil && b.rate != 0 && !slices.ContainsFunc(list, hasRate) {
				return fmt.Errorf("%s does not have the limit of %d bit/s", link.Name, b.rate)
			}
			return err
		}

		if err := checkRate(s.hostEnd, s.ingress); err != nil || s.egress.rate == 0 {
			return err
		}

		ifb, err := s.node.Link(s.ifb)
		if err != nil {
			return err
		}

		redirectsToIFB := func(f netlink.Filter) bool {
			u32, ok := f.(*netlink.U32)
			return ok && (u32.Priority == priority || s.acceptReference) && u32.RedirIndex == ifb.Index
		}
		filters, err := h.FilterList(linkAt(s.hostEnd.Index), netlink.HANDLE_MIN_INGRESS)
		if err == nil && (!ifb.Up || !slices.ContainsFunc(filters, redirectsToIFB)) {
			err = fmt.Errorf("the packets from %s do not pass through %s", s.hostEnd.Name, s.ifb)
		}

		return errors.Join(err, checkRate(ifb, s.egress))
	})
}

// clearEnd removes our qdisc and filter from the node's end of a pair. The clsact qdisc stays if it has other filters.
func clearEnd(node *netif.Namespace, index int) error {
	return node.Netlink(func(h *netlink.Handle) error {
		list, err := h.QdiscList(linkAt(index))
		for _, q := range list {
			if q.Attrs().Handle == tbfHandle {
				err = errors.Join(err, unlessGone(h.QdiscDel(q)))
			}

			if q.Attrs().Parent != netlink.HANDLE_CLSACT {
				continue
			}
			err = errors.Join(err, unlessGone(h.FilterDel(redirectFilter(index))))

			in, inErr := h.FilterList(linkAt(index), netlink.HANDLE_MIN_INGRESS)
			out, outErr := h.FilterList(linkAt(index), netlink.HANDLE_MIN_EGRESS)
			if q.Type() == "clsact" && len(in)+len(out) == 0 && inErr == nil && outErr == nil {
				err = errors.Join(err, unlessGone(h.QdiscDel(q)))
			}
		}
		return err
	})
}

// unlessGone drops the errors for an object, a parent or a link that another DEL has removed.
func unlessGone(err error) error {
	if errors.Is(err, syscall.ENOENT) || errors.Is(err, syscall.EINVAL) || errors.Is(err, syscall.ENODEV) {
		return nil
	}
	return err
}
