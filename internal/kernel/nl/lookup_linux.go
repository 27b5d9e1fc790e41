package nl

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// Link returns the link with this name, or an error that matches [ErrNotFound]. Its Statistics may be missing.
func (c *Conn) Link(name string) (netlink.Link, error) { return c.getByName(name, wholeLink) }

// BriefLink is [Conn.Link] for a fraction of the memory. The link may have only its type, index, name, alias,
// MAC address, MTU, group, RawFlags, OperState, master, parent and VlanFiltering.
func (c *Conn) BriefLink(name string) (netlink.Link, error) { return c.getByName(name, briefLink) }

func (c *Conn) getByName(name string, decode linkDecoder) (netlink.Link, error) {
	link, err := c.linkByName(name, decode)
	if err != nil {
		return nil, &Error{Op: "get link", Object: name, Err: err}
	}
	return link, nil
}

// LinkByIndex returns the link with this index, or an error that matches [ErrNotFound].
func (c *Conn) LinkByIndex(index int) (netlink.Link, error) { return c.getByIndex(index, wholeLink) }

// BriefLinkByIndex is [Conn.LinkByIndex] with the result of [Conn.BriefLink].
func (c *Conn) BriefLinkByIndex(index int) (netlink.Link, error) {
	return c.getByIndex(index, briefLink)
}

func (c *Conn) getByIndex(index int, decode linkDecoder) (netlink.Link, error) {
	link, err := c.lookup(decode, index)
	if err != nil {
		return nil, &Error{Op: "get link", Object: fmt.Sprintf("with index %d", index), Err: err}
	}
	return link, nil
}

// Links returns all links; see [ErrPartial].
func (c *Conn) Links() ([]netlink.Link, error) {
	return dump(c, "list", "links", c.plain.LinkList)
}

// resolve ensures that the link has an index. The library looks up names too, but continues with index 0 if the name
// does not exist.
func (c *Conn) resolve(l netlink.Link) (netlink.Link, error) {
	if l.Attrs().Index != 0 {
		return l, nil
	}
	return c.linkByName(l.Attrs().Name, wholeLink)
}

func (c *Conn) linkByName(name string, decode linkDecoder) (link netlink.Link, err error) {
	if name != "" && len(name) < unix.IFNAMSIZ {
		return c.lookup(decode, 0, nlsys.NewRtAttr(unix.IFLA_IFNAME, nlsys.ZeroTerminated(name)))
	}

	err = c.exchange(func() (err error) {
		link, err = c.plain.LinkByName(name) // finds long alternative names on every kernel
		return err
	})
	return link, err
}

func (c *Conn) lookup(decode linkDecoder, index int, attrs ...*nlsys.RtAttr) (netlink.Link, error) {
	answer, err := c.getLink(index, attrs...)
	if errors.Is(err, unix.ENODEV) {
		return nil, errLinkNotFound
	}
	if err != nil {
		return nil, err
	}
	return decode(answer)
}

// A linkDecoder decodes a struct ifinfomsg and its attributes.
type linkDecoder func(message []byte) (netlink.Link, error)

func wholeLink(message []byte) (netlink.Link, error) { return netlink.LinkDeserialize(nil, message) }

// briefLink decodes veth pairs and bridges, which an ADD looks up a dozen times, and passes other kinds to the library.
func briefLink(message []byte) (netlink.Link, error) {
	header := nlsys.DeserializeIfInfomsg(message)
	attrs := netlink.LinkAttrs{Index: int(header.Index), RawFlags: header.Flags}
	var info nlmsg.Attrs
	for kind, value := range nlmsg.Attrs(message[unix.SizeofIfInfomsg:]).All() {
		switch kind {
		case unix.IFLA_IFNAME:
			attrs.Name = unix.ByteSliceToString(value)
		case unix.IFLA_IFALIAS:
			attrs.Alias = unix.ByteSliceToString(value)
		case unix.IFLA_ADDRESS:
			// A bridge's MAC address is zero after it has lost its last port.
			if slices.ContainsFunc(value, func(b byte) bool { return b != 0 }) {
				attrs.HardwareAddr = []byte(value)
			}
		case unix.IFLA_MTU:
			attrs.MTU = int32At(value, 0)
		case unix.IFLA_OPERSTATE:
			attrs.OperState = netlink.LinkOperState(value[0])
		case unix.IFLA_MASTER:
			attrs.MasterIndex = int32At(value, 0)
		case unix.IFLA_GROUP:
			attrs.Group = uint32(int32At(value, 0))
		case unix.IFLA_LINK:
			attrs.ParentIndex = int32At(value, 0)
		case unix.IFLA_LINKINFO:
			info = value
		}
	}

	switch unix.ByteSliceToString(info.Get(unix.IFLA_INFO_KIND)) {
	case "veth":
		return &netlink.Veth{LinkAttrs: attrs}, nil
	case "bridge":
		filters := slices.Equal(info.Get(unix.IFLA_INFO_DATA, unix.IFLA_BR_VLAN_FILTERING), []byte{1})
		return &netlink.Bridge{LinkAttrs: attrs, VlanFiltering: &filters}, nil
	}
	return wholeLink(message)
}

// attrsOf returns the attributes of a link, for those that the library does not decode.
func (c *Conn) attrsOf(op string, l netlink.Link) (nlmsg.Attrs, error) {
	found, err := c.resolve(l)
	if err != nil {
		return nil, &Error{Op: op, Object: describe(l), Err: err}
	}

	answer, err := c.getLink(found.Attrs().Index)
	if err != nil {
		return nil, &Error{Op: op, Object: describe(l), Err: err}
	}
	return answer[unix.SizeofIfInfomsg:], nil
}

// getLink returns a struct ifinfomsg and its attributes.
func (c *Conn) getLink(index int, attrs ...*nlsys.RtAttr) ([]byte, error) {
	// RTEXT_FILTER_SKIP_STATS of linux/rtnetlink.h: the kernel would add up the counters of all CPUs
	const skipCounters = 1 << 3
	attrs = append(attrs, intAttr(unix.IFLA_EXT_MASK, skipCounters))
	return c.get(unix.RTM_GETLINK, linkHeader(unix.AF_UNSPEC, index), attrs...)
}

// get asks for one object of a link.
func (c *Conn) get(kind uint16, header []byte, attrs ...*nlsys.RtAttr) ([]byte, error) {
	var answers [][]byte
	err := c.exchange(func() (err error) {
		answers, err = c.raw.ask(kind, unix.NLM_F_ACK, header, attrs...)
		return err
	})
	if err != nil || len(answers) == 0 {
		return nil, cmp.Or(err, errLinkNotFound)
	}
	return answers[0], nil
}
