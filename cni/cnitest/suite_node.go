package cnitest

import (
	"bytes"
	"fmt"
	"io/fs"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// uplink is the interface through which a node would reach other machines.
const uplink = "eth0"

// uplinkAddress is the node's IP on the uplink. The gateway is the subnet's first address.
var uplinkAddress = netip.MustParsePrefix("192.0.2.2/24")

// addUplink gives a node its uplink, with an IP and a default route, because plugins look it up and create interfaces
// on top of it. Nothing is connected to its other end.
func addUplink(node *Namespace) error {
	err := node.withConn(func(c *nl.Conn) error {
		if err := c.AddLink(veth(uplink, "cable")); err != nil {
			return err
		}
		if err := startQuiet(c, "cable"); err != nil {
			return err
		}
		return connect(c, uplink, uplinkAddress, true /* defaultRoute */)
	})
	if err != nil {
		return fmt.Errorf("create the node's uplink: %w", err)
	}
	return nil
}

// connect brings a link up with an address and, optionally, a default route via the subnet's first address.
func connect(c *nl.Conn, name string, addr netip.Prefix, defaultRoute bool) error {
	if err := setUpWithAddress(c, name, addr); err != nil || !defaultRoute {
		return err
	}

	return addRoute(c, name, netip.MustParsePrefix("0.0.0.0/0"), addr.Masked().Addr().Next())
}

// firstIfName is the usual CNI_IFNAME, and also the name of the node's uplink. No plugin would hard-code otherIfName.
const firstIfName, otherIfName = "eth0", "data7"

const forwardingSysctl = "net/ipv4/ip_forward"

// The kit uses the benchmarking range of RFC 2544, because plugin examples and test configurations already use the
// documentation prefixes of RFC 5737.
var (
	// forerunNetwork is the network of the interface that the kit creates for a chained plugin; its gateway
	// has the first address.
	forerunNetwork = netip.MustParsePrefix("198.18.1.0/24")
	// otherNetwork is a network that the cases never assign to a container.
	otherNetwork = netip.MustParsePrefix("198.18.2.0/24")
)

// fakePreviousPlugin replaces the plugins before a chained plugin: it creates the container's interface, one end of a
// veth pair, with an address and a default route.
func (p *caseEnv) fakePreviousPlugin(a *attachment) error {
	p.fakedInterfaces++
	port := fmt.Sprintf("forerun%d", p.fakedInterfaces)
	octets := forerunNetwork.Addr().As4()
	octets[3] = byte(10 + p.fakedInterfaces)
	addr := netip.PrefixFrom(netip.AddrFrom4(octets), forerunNetwork.Bits())
	gateway := forerunNetwork.Addr().Next()

	r := cni.Result{
		Interfaces: []cni.Interface{{Name: port}},
		DNS:        cni.DNS{Nameservers: []string{"198.51.100.53"}},
	}
	if p.values.ifname == otherIfName { // the container's interface is not always the second
		r.AddInterface(cni.Interface{Name: uplink})
	}
	index := r.AddInterface(cni.Interface{Name: a.ifname, Sandbox: a.netns})
	r.IPs = []cni.IP{{Address: addr, Gateway: gateway, Interface: index}}
	if a.ifname == p.values.ifname { // one default route is enough
		r.Routes = []cni.Route{{Dst: netip.MustParsePrefix("0.0.0.0/0"), GW: gateway}}
	}

	outside := func(c *nl.Conn) error {
		pair := veth(port, a.ifname)
		pair.PeerNamespace = netlink.NsFd(a.ns.ns.Fd())
		if err := c.AddLink(pair); err != nil {
			return err
		}
		r.Interfaces[0].MAC = mac(c, port)
		return startQuiet(c, port)
	}
	inside := func(c *nl.Conn) error {
		r.Interfaces[*index].MAC = mac(c, a.ifname)
		return connect(c, a.ifname, addr, a.ifname == p.values.ifname)
	}

	if err := p.node.withConn(outside); err != nil {
		return fmt.Errorf("create an interface for the plugin to work on: %w", err)
	}
	if err := a.ns.withConn(inside); err != nil {
		return fmt.Errorf("add an address to the interface: %w", err)
	}

	encoded, err := r.Encode(a.version)
	if err == nil {
		a.previous, err = parseDocument(encoded)
	}
	return err
}

func mac(c *nl.Conn, name string) string {
	link, err := c.Link(name)
	if err != nil {
		return ""
	}
	return link.Attrs().HardwareAddr.String()
}

// inventory holds a namespace's routes, and its links and addresses by link name.
type inventory struct {
	links  map[string]*netlink.LinkAttrs
	addrs  map[string][]netip.Prefix // without link-local addresses
	routes []netlink.Route
}

func (p *caseEnv) inventory(n *Namespace) inventory {
	inv := inventory{links: map[string]*netlink.LinkAttrs{}, addrs: map[string][]netip.Prefix{}}
	p.must(n.withConn(func(c *nl.Conn) error {
		_, links, err := linkState(c)
		if err != nil {
			return err
		}
		for _, link := range links {
			inv.links[link.Name] = &link
		}

		addrs, err := c.Addrs(nil, 0)
		if err != nil {
			return err
		}
		for _, a := range addrs {
			if prefix := inet.Prefix(a.IPNet); !prefix.Addr().IsLinkLocalUnicast() {
				name := links[a.LinkIndex].Name
				inv.addrs[name] = append(inv.addrs[name], prefix)
			}
		}

		for _, family := range []int{afInet, afInet6} {
			routes, err := c.Routes(&netlink.Route{}, netlink.RT_FILTER_TABLE, family)
			if err != nil {
				return err
			}
			inv.routes = append(inv.routes, routes...)
		}
		return nil
	}))
	return inv
}

// linksNotIn returns the links that another inventory does not have, sorted.
func (v inventory) linksNotIn(other inventory) []string {
	names := slices.Sorted(maps.Keys(v.links))
	return slices.DeleteFunc(names, func(name string) bool { return other.links[name] != nil })
}

// routesLike returns the routes that match a route of a result: in its table, and through its gateway if it has one.
func (v inventory) routesLike(want cni.Route) []netlink.Route {
	table := mainTable
	if want.Table != nil && *want.Table != 0 {
		table = *want.Table
	}

	anyGateway := !want.GW.IsValid() || want.GW.IsUnspecified()
	return slices.DeleteFunc(slices.Clone(v.routes), func(r netlink.Route) bool {
		wrongGateway := !anyGateway && inet.Addr(r.Gw) != want.GW
		return r.Table != table || destination(r) != want.Dst.Masked() || wrongGateway
	})
}

// destination returns the destination of a route, which a default route may lack.
func destination(r netlink.Route) netip.Prefix {
	switch {
	case r.Dst != nil:
		return inet.Prefix(r.Dst)
	case r.Family == afInet6:
		return netip.PrefixFrom(netip.IPv6Unspecified(), 0)
	}
	return netip.PrefixFrom(netip.IPv4Unspecified(), 0)
}

// settleTimeout is how long the kernel gets to finish applying a plugin's changes.
const settleTimeout = 1000 * time.Millisecond

// snapshot returns the state of the node, the plugin's files, and the state of the containers. It omits state
// that the kernel derives by itself at any time.
func (p *caseEnv) snapshot(containers ...*attachment) (all State) {
	add := func(where string, n *Namespace, dirs ...string) {
		state, err := n.State(dirs...)
		p.must(err)
		for _, line := range state {
			if !kernelManaged.MatchString(line) {
				stable := volatileParts.ReplaceAllString(line, "$1$2")
				all = append(all, where+strings.ReplaceAll(stable, p.stateDir(), Placeholder))
			}
		}
	}

	add("node: ", p.node, p.dirs()...)
	for _, a := range containers {
		add(a.ns.name+": ", a.ns)
		for path, value := range p.interfaceSysctls(a) {
			all = append(all, a.ns.name+": sysctl "+strings.TrimPrefix(path, "/proc/sys/")+" "+value)
		}
	}

	slices.Sort(all)
	return all
}

// interfaceSysctls returns the sysctls of the container's interface by path. It returns nil unless the plugin is
// chained, because the sysctls otherwise disappear with the interface.
func (p *caseEnv) interfaceSysctls(a *attachment) map[string]string {
	if p.target.Profile != ProfileChained {
		return nil
	}
	settings, err := a.ns.linkSysctls(a.ifname)
	p.must(err)
	return settings
}

// loopbackUp matches the diff lines of a container whose loopback interface was brought up.
var loopbackUp = regexp.MustCompile(`(?m)^- container\S+ link lo .*[^p]\n\+ container\S+ link lo .* up$\n?`)

// leftBehind returns the difference of two states. A loopback interface that stays up is not a leak: every runtime
// sets it up.
func leftBehind(before, now State) string {
	return strings.TrimSpace(loopbackUp.ReplaceAllString(before.Diff(now), ""))
}

// kernelManaged matches objects that the kernel derives from others or adds when a link first comes up. It also
// matches the tables that iptables creates on any query and never removes.
var kernelManaged = regexp.MustCompile(
	`^addr (127\.0\.0\.1/8|::1/128) dev lo scope 254$|^addr fe80:|^route ipv6 (fe80:|ff00:|::1/128 )| table 255|` +
		`^nft table ip6? (filter|nat|mangle|raw|security)$`)

// volatileParts matches the parts of a state line that may change harmlessly: file contents, rule handles, and a
// bridge's MTU and MAC address, which follow its ports.
var volatileParts = regexp.MustCompile(`^(file \S+ \S+) .*|^(link \S+ bridge) mtu \S+ mac \S+| handle \d+`)

// settledDiff returns the diff against an earlier state, after the kernel has had time to settle.
func (p *caseEnv) settledDiff(before State, containers ...*attachment) string {
	return p.await(func() string { return leftBehind(before, p.snapshot(containers...)) })
}

// await polls ask until it returns "" or settleTimeout passes, and returns its last answer.
func (p *caseEnv) await(ask func() string) string {
	for deadline := time.Now().Add(settleTimeout); ; time.Sleep(10 * time.Millisecond) {
		answer := ask()
		if answer == "" || time.Now().After(deadline) || p.ctx.Err() != nil {
			return answer
		}
	}
}

// filesMentioning returns the plugin's files that have the container ID in their name or content.
func (p *caseEnv) filesMentioning(a *attachment) []string {
	var found []string
	for _, dir := range p.dirs() {
		err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
			if err != nil || entry.IsDir() {
				return ignoreAbsent(err)
			}

			var content []byte
			if entry.Type().IsRegular() && !isPin(path) { // reading a FIFO may block forever
				content, err = os.ReadFile(path)
			}
			if strings.Contains(path, a.id) || bytes.Contains(content, []byte(a.id)) {
				found = append(found, strings.ReplaceAll(path, p.stateDir(), Placeholder))
			}
			return ignoreAbsent(err)
		})
		p.must(err)
	}
	return found
}

// nothingLeft reports whatever an attachment has left behind, compared with an earlier state.
func (p *caseEnv) nothingLeft(what string, before State, a *attachment, containers ...*attachment) {
	for _, left := range p.leftovers(before, a, containers...) {
		p.fault("%s: %s", what, left)
	}
}

// nothingLeftByDEL is nothingLeft for a DEL under unusual conditions. It skips the case if an ordinary DEL leaks too.
func (p *caseEnv) nothingLeftByDEL(what string, before State, a *attachment, containers ...*attachment) {
	left := p.leftovers(before, a, containers...)
	if len(left) == 0 {
		return
	}

	p.skipIfReported(abort{reason: "needs a DEL that leaves nothing in the absence of faults"},
		"del/succeeds", "del/leaves-nothing")
	for _, text := range left {
		p.fault("%s: %s", what, text)
	}
}

// leftovers returns what an attachment has left behind, after the kernel has had time to settle.
func (p *caseEnv) leftovers(before State, a *attachment, containers ...*attachment) (left []string) {
	p.await(func() string {
		left = p.describeLeftovers(before, a, p.snapshot(containers...))
		return strings.Join(left, "")
	})
	return left
}

// describeLeftovers describes how two states differ, and which files still record the container. It ignores the
// objects of earlier plugins, which may or may not still exist.
func (p *caseEnv) describeLeftovers(before State, a *attachment, now State) (left []string) {
	diff := leftBehind(before, now)
	if a.early != nil {
		diff = commonLines(diff, a.early.Diff(now))
	}
	for _, device := range p.returned { // a real one may come back in another state
		diff = linesWith(diff, device, dropMatches)
	}

	if diff != "" {
		left = append(left, "the state differs from before (+ left behind, - removed):\n"+excerpt(diff))
	}
	if files := p.filesRecording(a); files != "" {
		left = append(left, "files still name the container: "+files)
	}
	return left
}

// These are the values for the last argument of linesWith.
const (
	keepMatches = true
	dropMatches = false
)

// linesWith returns the lines that contain word if has is true, and the other lines if it is false.
func linesWith(lines, word string, has bool) string {
	var kept []string
	for line := range strings.Lines(lines) {
		if slices.Contains(strings.Fields(line), word) == has {
			kept = append(kept, strings.TrimSpace(line))
		}
	}
	return strings.Join(kept, "\n")
}

// removedSince returns the "- " lines of the diff against an earlier state.
func (p *caseEnv) removedSince(before State, containers ...*attachment) string {
	gone := strings.Split(before.Diff(p.snapshot(containers...)), "\n")
	return strings.Join(slices.DeleteFunc(gone, func(line string) bool { return !strings.HasPrefix(line, "- ") }), "\n")
}

// lostSince is like removedSince, but gives the kernel time to settle.
func (p *caseEnv) lostSince(before State, containers ...*attachment) string {
	return p.await(func() string { return p.removedSince(before, containers...) })
}

// commonLines returns the lines that two differences share.
func commonLines(a, b string) string {
	others := strings.Split(b, "\n")
	lines := slices.DeleteFunc(strings.Split(a, "\n"), func(line string) bool { return !slices.Contains(others, line) })
	return strings.Join(lines, "\n")
}

// excerpt indents lines, and shortens a long list.
func excerpt(lines string) string {
	const limit = 12
	all := strings.Split(lines, "\n")
	if len(all) > limit {
		all = append(all[:limit], "…")
	}
	return "  " + strings.Join(all, "\n  ")
}
