package segments

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// A repair corrects one setting of a link.
type repair struct {
	needed bool
	fault  string
	do     func() error
}

type repairs []repair

// needed returns the repairs that a link needs.
func needed(all ...repair) repairs {
	return slices.DeleteFunc(all, func(r repair) bool { return !r.needed })
}

func (all repairs) String() string {
	var faults []string
	for _, r := range all {
		faults = append(faults, r.fault)
	}
	return strings.Join(faults, ", ")
}

// run stops at the first error, so that a link never goes up before it is closed.
func (all repairs) run() error {
	for _, r := range all {
		if err := r.do(); err != nil {
			return err
		}
	}
	return nil
}

// repairs returns what a bridge or VXLAN device of a segment needs, in the order in which it is safe.
func (k *kernel) repairs(conn *hostnet.Conn, l nl.SwitchLink, of present, u underlay) repairs {
	link, isDevice := l.Link(), l.Kind == "vxlan"
	group, alias := k.names.Group(), of.id.Alias(of.label)

	// New pods get the bridge's MTU. That of the device is never lowered, because it would then drop the full-size
	// frames of running pods in silence.
	wrongMTU := l.MTU != u.mtu
	if isDevice {
		wrongMTU = l.MTU < u.mtu
	}
	gainsIPv6 := l.MTU < hostnet.MinIPv6MTU && u.mtu >= hostnet.MinIPv6MTU

	return needed(
		repair{isDevice && k.unfit(l, u), "must be replaced", func() error {
			return fmt.Errorf("the kernel has not applied the settings of the device %s", l.Name)
		}},
		repair{l.Group != group, "wrong group", func() error { return conn.SetGroup(link, int(group)) }},
		repair{l.Alias != alias, "wrong alias", func() error { return conn.SetAlias(link, alias) }},
		repair{wrongMTU, fmt.Sprintf("MTU %d instead of %d", l.MTU, u.mtu), func() error {
			return conn.SetMTU(link, u.mtu)
		}},
		repair{l.LinkLocal || gainsIPv6, "IPv6", func() error { return stopIPv6(conn, l) }},
		repair{l.ARP, "ARP", func() error { return conn.SetARP(link, false) }},
		repair{l.Talks, "STP or multicast snooping", func() error { return conn.SilenceBridge(link) }},
		repair{!isDevice && l.Master != 0, "has a master", func() error { return conn.SetNoMaster(link) }},
		repair{isDevice && l.Local != u.local, "wrong local address", func() error {
			return conn.ChangeVXLAN(link, nl.VXLANChange{Local: u.local})
		}},
		repair{isDevice && l.Master != of.bridge, "not on its bridge", func() error {
			return conn.SetMaster(link, nl.SwitchLink{Index: of.bridge}.Link())
		}},
		repair{!l.Up, "down", func() error { return conn.SetUp(link) }},
	)
}

// unfit reports whether a VXLAN device has settings that only a new device corrects.
func (k *kernel) unfit(l nl.SwitchLink, u underlay) bool {
	return l.Port != k.set.udpPort || l.Local.BitLen() != u.local.BitLen() || !l.Learns || l.Filtered
}

// stopIPv6 keeps IPv6 from giving a link an address, and removes those that it has. It needs no writable /proc/sys.
func stopIPv6(conn *hostnet.Conn, l nl.SwitchLink) error {
	err := conn.SetNoLinkLocal(l.Link())
	if errors.Is(err, unix.EAFNOSUPPORT) || errors.Is(err, unix.EOPNOTSUPP) { // The kernel has no IPv6.
		return nil
	}
	if err != nil || !l.Up {
		return err
	}

	addresses, err := conn.LinkAddrs(l.Link(), netlink.FAMILY_V6)
	for _, a := range addresses {
		err = errors.Join(err, conn.DelAddr(l.Link(), &netlink.Addr{IPNet: inet.IPNet(a.Prefix)}))
	}
	return err
}
