package nl

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

var errSysctlKey = errors.New("not a network setting: the key is a path below /proc/sys that starts with net/")

// Sysctl reads a setting of the namespace, such as "net/ipv4/ip_forward". White space
// between its words is a single blank. For an absent setting the error matches
// [ErrNotFound].
func (c *Conn) Sysctl(key string) (value string, err error) {
	err = c.ns.Call(func() error {
		path, err := sysctlPath(key)
		if err == nil {
			value, err = readSysctl(path)
		}
		return err
	})
	if err != nil {
		return "", &Error{Op: "read sysctl", Object: key, Err: stripPath(err)}
	}
	return value, nil
}

// readSysctl runs in the namespace: /proc/sys/net depends on the thread that opens it.
func readSysctl(path string) (string, error) {
	data, err := os.ReadFile(path)
	return normalizeSpace(string(data)), err
}

// SetSysctl sets a setting of the namespace, unless it already has the value.
func (c *Conn) SetSysctl(key, value string) (changed bool, err error) {
	err = c.ns.Call(func() error {
		path, err := sysctlPath(key)
		if err != nil {
			return err
		}

		have, err := readSysctl(path)
		if err != nil || have == normalizeSpace(value) {
			return err
		}

		changed = true
		c.writes.Add(1)
		return writeSysctl(path, value)
	})
	if err != nil {
		return false, &Error{Op: "write sysctl", Object: key + "=" + value, Err: stripPath(err)}
	}
	return changed, nil
}

// CheckSysctlWritable returns the error that [Conn.SetSysctl] would have for a missing or read-only setting.
func (c *Conn) CheckSysctlWritable(key string) error {
	err := c.ns.Call(func() error {
		path, err := sysctlPath(key)
		if err != nil {
			return err
		}

		file, err := os.OpenFile(path, os.O_WRONLY, 0)
		if err != nil {
			return err
		}
		return file.Close()
	})
	if err != nil {
		return &Error{Op: "write sysctl", Object: key, Err: stripPath(err)}
	}
	return nil
}

// writeSysctl writes in one system call, without creating or truncating.
func writeSysctl(path, value string) error {
	file, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = file.WriteString(cmp.Or(value, "\n")) // the kernel ignores an empty write
	return errors.Join(err, file.Close())
}

func sysctlPath(key string) (string, error) {
	if !filepath.IsLocal(key) || filepath.Clean(key) != key || !strings.HasPrefix(key, "net/") {
		return "", errSysctlKey
	}
	// A container that is not privileged has a read-only /proc/sys, and must mount the host's at another path.
	return filepath.Join(cmp.Or(os.Getenv("CNIKIT_PROC_SYS"), "/proc/sys"), key), nil
}

// normalizeSpace returns the value without the white space that the kernel adds.
func normalizeSpace(value string) string { return strings.Join(strings.Fields(value), " ") }

// stripPath unwraps an [os.PathError], because [Error].Object already names the key.
func stripPath(err error) error {
	var pathErr *os.PathError
	if errors.As(err, &pathErr) {
		return pathErr.Err
	}
	return err
}

// These indexes select the settings "all" and "default" in [Conn.Forwards].
const (
	AllLinks = -1
	NewLinks = -2
)

// Forwards reports whether packets of a family that arrive through the link with this index are forwarded.
// It is faster than [Conn.Sysctl]: the kernel compares a path below /proc/sys/net with the same path of
// every other namespace, which takes half a millisecond beside 500 containers.
func (c *Conn) Forwards(family, index int) (bool, error) {
	answer, err := c.get(unix.RTM_GETNETCONF, []byte{byte(family), 0, 0, 0}, intAttr(netconfIndex, index))
	if err != nil {
		return false, &Error{Op: "get forwarding of link", Object: fmt.Sprintf("with index %d", index), Err: err}
	}
	return netconf(answer, netconfForwarding) != 0, nil
}

// Forwarding is [Conn.Forwards] for all links in one dump, by index; see [ErrPartial].
func (c *Conn) Forwarding(family int) (map[int]bool, error) {
	answers, err := dump(c, "list", "forwarding of links", func() ([][]byte, error) {
		return c.raw.ask(unix.RTM_GETNETCONF, unix.NLM_F_DUMP, []byte{byte(family), 0, 0, 0})
	})
	forwards := make(map[int]bool, len(answers))
	for _, answer := range answers {
		forwards[netconf(answer, netconfIndex)] = netconf(answer, netconfForwarding) != 0
	}
	return forwards, err
}

const netconfIndex, netconfForwarding = 1, 2 // NETCONFA_* of linux/netconf.h

// SetARPNotify sets arp_notify of a link to 1, even if /proc/sys is read-only.
func (c *Conn) SetARPNotify(l netlink.Link) error {
	const arpNotify = 22 // IPV4_DEVCONF_ARP_NOTIFY of linux/ip.h
	return c.setLink("set arp_notify of link", l, ipv4Setting(arpNotify, 1))
}

// SetARPIgnore sets arp_ignore of a link, even if /proc/sys is read-only.
func (c *Conn) SetARPIgnore(l netlink.Link, mode int) error {
	const arpIgnore = 19 // IPV4_DEVCONF_ARP_IGNORE of linux/ip.h
	return c.setLink("set arp_ignore of link", l, ipv4Setting(arpIgnore, mode))
}

// ipv4Setting returns the attribute that changes one of a link's settings in net/ipv4/conf.
func ipv4Setting(setting, value int) *nlsys.RtAttr {
	families := nlsys.NewRtAttr(unix.IFLA_AF_SPEC, nil)
	families.AddRtAttr(unix.AF_INET, nil).AddRtAttr(unix.IFLA_INET_CONF, nil).AddChild(intAttr(setting, value))
	return families
}

// KeepAdvertisements preserves links that depend on router advertisements when IPv6
// forwarding is enabled for any link: accept_ra becomes 2. With 1 the kernel would delete
// every route that it learned from advertisements, including the node's default route, and
// ignore further advertisements.
//
// Such links have a route or an address from an advertisement, or are physical NICs, which
// may get theirs later. Others keep accept_ra=1, so that a forwarding node ignores the
// advertisements of its containers, which could redirect its traffic to themselves. A link
// that already ignores advertisements, because accept_ra is 0 or it forwards, is not
// changed.
func (c *Conn) KeepAdvertisements() error {
	names, err := c.linksNeedingRA()
	if err != nil {
		return fmt.Errorf("look for links that depend on router advertisements: %w", err)
	}

	for _, name := range names {
		if _, err := c.SetSysctl(acceptRA(name), "2"); err != nil && !errors.Is(err, ErrNotFound) {
			return fmt.Errorf("%s gets its IPv6 routes from router advertisements, "+
				"which IPv6 forwarding disables unless its accept_ra is 2: %w; set it to 2 in /etc/sysctl.d, "+
				"or configure static IPv6 routes and set it to 0",
				name, err)
		}
	}
	return nil
}

func acceptRA(link string) string { return "net/ipv6/conf/" + link + "/accept_ra" }

// linksNeedingRA returns the links that depend on router advertisements and would lose them through forwarding.
func (c *Conn) linksNeedingRA() ([]string, error) {
	links, err := c.Links()
	if err != nil {
		return nil, err
	}

	routes, err := c.RoutesWhere(nil, 0, netlink.FAMILY_V6, func(r netlink.Route) bool {
		return r.Protocol == unix.RTPROT_RA
	})
	if err != nil {
		return nil, err
	}
	hasRARoute := map[int]bool{}
	for _, r := range routes {
		hasRARoute[r.LinkIndex] = true
		for _, hop := range r.MultiPath {
			hasRARoute[hop.LinkIndex] = true
		}
	}

	var names []string
	for _, link := range links {
		name := link.Attrs().Name
		if link.Attrs().Flags&net.FlagLoopback != 0 || c.sysctlOrEmpty(acceptRA(name)) != "1" ||
			c.sysctlOrEmpty("net/ipv6/conf/"+name+"/forwarding") != "0" {
			continue
		}
		if link.Type() == "device" || hasRARoute[link.Attrs().Index] || c.hasDynamicAddr(link) {
			names = append(names, name)
		}
	}
	return names, nil
}

// sysctlOrEmpty returns "" for a missing link, and on a kernel without IPv6.
func (c *Conn) sysctlOrEmpty(key string) string {
	value, _ := c.Sysctl(key)
	return value
}

func (c *Conn) hasDynamicAddr(link netlink.Link) bool {
	addrs, _ := c.Addrs(link, netlink.FAMILY_V6) // nil: the link was deleted
	return slices.ContainsFunc(addrs, func(a netlink.Addr) bool {
		return a.Scope == unix.RT_SCOPE_UNIVERSE && a.Flags&unix.IFA_F_PERMANENT == 0
	})
}
