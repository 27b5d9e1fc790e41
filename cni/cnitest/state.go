package cnitest

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// State is the content of a namespace, and of directories, one object per line, sorted: links, addresses,
// routes, next hops, rules, neighbors, proxy and FDB entries, queueing disciplines with their classes and
// filters, eBPF programs on links and on the namespace, nftables objects, ipsets, IPsec policies and states,
// files. Two states of an unchanged namespace are equal, because volatile values are omitted: neighbors and
// FDB entries that the kernel learned or derived, default queueing disciplines, cached routes, lifetimes,
// counters, interface indexes, IDs of programs.
//
// A State does not have sysctls, the VLANs of bridge ports, the rules of iptables-legacy, programs on cgroups
// or the content of eBPF maps. Pins are files in a directory. Of a link, it has the name, kind, MTU, MAC address,
// master, alias, the flags up and promisc, and a VXLAN device's parameters, but not the queue length or offloads.
type State []string

// State returns the state of the namespace and of all files below the directories. A directory that does not
// exist is empty.
//
// The kernel adds the local routes of a new IPv6 address in the background. State waits for them, but not for duplicate
// address detection.
func (n *Namespace) State(dirs ...string) (State, error) {
	s, err := n.kernelState()
	if err != nil {
		return nil, fmt.Errorf("inspect %s: %w", n.name, err)
	}
	files, err := fileState(dirs)
	if err != nil {
		return nil, err
	}

	s = append(s, files...)
	slices.Sort(s)
	return s, nil
}

func (n *Namespace) kernelState() (s State, _ error) {
	err := n.withConn(func(c *nl.Conn) (err error) {
		if err := c.AwaitLocalRoutes(); err != nil {
			return err
		}

		s, err = networkState(c)
		return err
	})
	if err != nil {
		return nil, err
	}

	attached, err := n.attachedState()
	if err != nil {
		return nil, err
	}

	objects, err := nft.Objects(n.ns)
	if err != nil && !errors.Is(err, errors.ErrUnsupported) {
		return nil, err
	}
	for _, o := range objects {
		s = append(s, "nft "+o.String())
	}
	return append(s, attached...), nil
}

// String returns the state, one object per line.
func (s State) String() string { return strings.Join(s, "\n") }

// Diff returns the lines that later adds to s ("+ …") and removes from it ("- …"), one object per line, or "" if the
// two are equal.
func (s State) Diff(later State) string {
	var out []string
	i, k := 0, 0
	for i < len(s) || k < len(later) {
		switch {
		case k == len(later), i < len(s) && s[i] < later[k]:
			out = append(out, "- "+s[i])
			i++
		case i == len(s) || later[k] < s[i]:
			out = append(out, "+ "+later[k])
			k++
		default:
			i, k = i+1, k+1
		}
	}
	return strings.Join(out, "\n")
}

// These rtnetlink constants (linux/rtnetlink.h, linux/neighbor.h, linux/if_addr.h) are spelled out, so that the text of
// a state does not depend on the platform.
const (
	afInet, afInet6  = 2, 10
	permanent, noARP = 0x80, 0x40
	unicast          = 1
	mainTable        = 254
	cached           = 0x200
	momentary        = 0x1 | 0x10 | cached // dead, link down, cached: temporary states of a route
)

// devices holds link attributes by interface index.
type devices map[int]netlink.LinkAttrs

func linkState(c *nl.Conn) (s State, of devices, err error) {
	links, err := c.Links()
	of = devices{}
	for _, link := range links {
		of[link.Attrs().Index] = *link.Attrs()
	}

	for _, link := range links {
		s = append(s, linkLine(link, of))
	}
	return s, of, err
}

func networkState(c *nl.Conn) (State, error) {
	s, of, err := linkState(c)
	if err != nil {
		return nil, err
	}

	for _, part := range []func(*nl.Conn, devices) (State, error){addrs, routes, rules, neighbours, fdb} {
		lines, err := part(c, of)
		if err != nil {
			return nil, err
		}
		s = append(s, lines...)
	}
	return s, nil
}

func addrs(c *nl.Conn, of devices) (s State, err error) {
	list, err := c.Addrs(nil, 0)
	for _, a := range list {
		w := words{"addr", a.IPNet.String(), "dev", of[a.LinkIndex].Name, "scope", strconv.Itoa(a.Scope)}
		if a.Peer != nil && a.Peer.String() != a.IPNet.String() {
			w.add("peer", a.Peer.String())
		}
		if a.Label != of[a.LinkIndex].Name {
			w.add("label", a.Label)
		}
		s = append(s, w.String())
	}
	return s, err
}

func routes(c *nl.Conn, of devices) (s State, err error) {
	for _, family := range []int{afInet, afInet6} {
		list, e := c.Routes(&netlink.Route{}, netlink.RT_FILTER_TABLE, family)
		err = errors.Join(err, e)
		for _, r := range list {
			if r.Flags&cached == 0 {
				s = append(s, routeLine(r, family, of))
			}
		}
	}
	return s, err
}

func rules(c *nl.Conn, _ devices) (s State, err error) {
	for _, family := range []int{afInet, afInet6} {
		list, e := c.Rules(family)
		err = errors.Join(err, e)
		for _, r := range list {
			s = append(s, ruleLine(r, family))
		}
	}
	return s, err
}

// neighbours lists the configured ARP and NDP entries, without those that the kernel learns or creates by itself.
func neighbours(c *nl.Conn, of devices) (s State, err error) {
	for _, family := range []int{afInet, afInet6} {
		list, e := c.Neighbors(0, family)
		err = errors.Join(err, e)
		for _, e := range list {
			w := words{"neighbour", ipText(e.IP), "dev", of[e.LinkIndex].Name, "mac", e.HardwareAddr.String()}
			switch {
			case e.State&permanent != 0:
				s = append(s, w.String())
			case e.State&noARP != 0 && !isKernelNeighbor(e.HardwareAddr, of[e.LinkIndex].HardwareAddr):
				s = append(s, append(w, "noarp").String())
			}
		}
	}
	return s, err
}

// isKernelNeighbor reports whether the kernel itself adds neighbor entries with this MAC address. It does so for IPs
// that need no resolution: multicast groups, and every IP on a link without ARP.
func isKernelNeighbor(mac, own net.HardwareAddr) bool {
	zero := len(bytes.Trim(mac, "\x00")) == 0
	return zero || mac[0]&1 == 1 || bytes.Equal(mac, own)
}

// fdb lists the configured FDB entries, without those that the kernel learns or creates by itself.
func fdb(c *nl.Conn, of devices) (s State, err error) {
	list, err := c.FDB(0)
	for _, e := range list {
		if e.State&(permanent|noARP) == 0 {
			continue // learned
		}
		if e.IP == nil && of.isKernelFDB(e.HardwareAddr) {
			continue
		}

		w := words{"fdb", e.HardwareAddr.String(), "dev", of[e.LinkIndex].Name}
		w.add("dst", ipText(e.IP))
		w.add("master", of[e.MasterIndex].Name)
		w.number("vlan", e.Vlan, 0)
		s = append(s, w.String())
	}
	return s, err
}

// isKernelFDB reports whether the kernel itself adds FDB entries with this MAC address, as it does for multicast groups
// and the bridge's own links. When a port goes away, an entry of the second kind moves to another link or is deleted.
func (d devices) isKernelFDB(mac net.HardwareAddr) bool {
	if len(mac) > 0 && mac[0]&1 == 1 {
		return true
	}
	for _, link := range d {
		if bytes.Equal(link.HardwareAddr, mac) {
			return true
		}
	}
	return false
}

func linkLine(link netlink.Link, of devices) string {
	a := link.Attrs()
	w := words{"link", a.Name, link.Type(), "mtu", strconv.Itoa(a.MTU)}
	w.add("mac", a.HardwareAddr.String())
	w.add("master", of[a.MasterIndex].Name)
	if a.Alias != "" {
		w.add("alias", strconv.Quote(a.Alias))
	}
	if a.Flags&net.FlagUp != 0 {
		w = append(w, "up")
	}
	if a.Promisc != 0 {
		w = append(w, "promisc")
	}

	if vxlan, ok := link.(*netlink.Vxlan); ok {
		w.add("vni", strconv.Itoa(vxlan.VxlanId))
		w.add("port", strconv.Itoa(vxlan.Port))
		w.add("dev", of[vxlan.VtepDevIndex].Name)
		w.add("local", ipText(vxlan.SrcAddr))
	}
	return w.String()
}

func routeLine(r netlink.Route, family int, of devices) string {
	dst := "default"
	if r.Dst != nil {
		dst = r.Dst.String()
	}

	w := words{"route", familyName(family), dst}
	w.add("via", ipText(r.Gw))
	if r.Via != nil {
		w.add("via", r.Via.String())
	}
	if r.Encap != nil {
		w.add("encap", r.Encap.String())
	}
	w.add("dev", of[r.LinkIndex].Name)
	w.add("src", ipText(r.Src))
	for _, hop := range r.MultiPath {
		w.add("nexthop", ipText(hop.Gw)+"@"+of[hop.LinkIndex].Name)
	}

	w.number("type", r.Type, unicast)
	w.number("table", r.Table, mainTable)
	w.number("scope", int(r.Scope), 0)
	w.number("metric", r.Priority, 0)
	w.number("mtu", r.MTU, 0)
	w.number("flags", r.Flags&^momentary, 0)
	w = append(w, "proto", strconv.Itoa(int(r.Protocol)))
	return w.String()
}

func ruleLine(r netlink.Rule, family int) string {
	w := words{"rule", familyName(family), strconv.Itoa(r.Priority)}
	if r.Invert {
		w = append(w, "not")
	}
	w.add("from", netText(r.Src))
	w.add("to", netText(r.Dst))
	w.add("iif", r.IifName)
	w.add("oif", r.OifName)
	w.number("fwmark", int(r.Mark), 0)
	w.number("tos", int(r.Tos), 0)
	w.number("ipproto", r.IPProto, 0)
	w.number("table", r.Table, 0)
	w.number("goto", r.Goto, -1)
	w.number("suppress", r.SuppressPrefixlen, -1)
	w.number("type", int(r.Type), unicast)
	w.number("proto", int(r.Protocol), 0)
	return w.String()
}

// words is a line of names and values.
type words []string

func (w *words) add(name, value string) {
	if value != "" {
		*w = append(*w, name, value)
	}
}

// number adds a value unless it is the usual one.
func (w *words) number(name string, value, usual int) {
	if value != usual {
		*w = append(*w, name, strconv.Itoa(value))
	}
}

func (w words) String() string { return strings.Join(w, " ") }

func ipText(ip net.IP) string {
	if len(ip) == 0 {
		return ""
	}
	return ip.String()
}

func netText(n *net.IPNet) string {
	if n == nil {
		return ""
	}
	return n.String()
}

func familyName(family int) string {
	if family == afInet6 {
		return "ipv6"
	}
	return "ipv4"
}

// fileState returns all files below the directories with type, permissions, and a digest or target. Files
// that disappear during the call are omitted.
func fileState(dirs []string) (State, error) {
	var s State
	for _, dir := range dirs {
		err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
			if err != nil || path == dir {
				return ignoreAbsent(err)
			}
			line, err := fileLine(path, entry)
			if err == nil {
				s = append(s, line)
			}
			return ignoreAbsent(err)
		})
		if err != nil {
			return nil, fmt.Errorf("list files under %s: %w", dir, err)
		}
	}
	return s, nil
}

// fileLine describes a file as a line of a [State]: its path and mode, and its size and digest or its symlink target.
func fileLine(path string, entry fs.DirEntry) (string, error) {
	info, err := entry.Info()
	if err != nil {
		return "", err
	}

	line := fmt.Sprintf("file %s %s", path, info.Mode())
	switch {
	case info.Mode().IsRegular() && (info.Size() > 0 || !isPin(path)):
		content, err := os.ReadFile(path)
		return fmt.Sprintf("%s %d bytes sha256 %.6x", line, len(content), sha256.Sum256(content)), err
	case info.Mode()&fs.ModeSymlink != 0:
		target, err := os.Readlink(path)
		return line + " -> " + target, err
	}
	return line, nil
}

func ignoreAbsent(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
