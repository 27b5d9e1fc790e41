package cnitest

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

func checkAfterAdd(p *caseEnv) {
	p.mustSucceed(p.recordAnswer(p.check(p.attached())), "CHECK after ADD")
}

// checked returns a new container after a successful ADD and CHECK.
func (p *caseEnv) checked() *attachment {
	a := p.attached()
	p.needSuccess(p.check(a))
	return a
}

// usualCheckWorks reports whether CHECK succeeds for a fresh attachment.
func (p *caseEnv) usualCheckWorks() (works bool) {
	p.apart(func(q *caseEnv) { works = q.check(q.attached()).succeeded() })
	return works
}

func checkSilent(p *caseEnv) { p.expectSilent(p.check(p.attached())) }

// expectSilent reports a successful call that prints output.
func (p *caseEnv) expectSilent(got reply) {
	p.needSuccess(got)
	if strings.TrimSpace(string(got.stdout)) != "" {
		p.fault("%s: %s", got.command, got)
	}
}

// checkWithoutAddresses checks that, without IPAM, CHECK keeps passing while other containers come and go.
func checkWithoutAddresses(p *caseEnv) {
	p.withoutDelegates()
	var attached []*attachment
	checkAll := func(when string) {
		for i, a := range attached {
			p.mustSucceed(p.check(a), "without ipam, %s, CHECK of the existing attachment %d", when, i+1)
		}
	}

	for range 3 {
		attached = append(attached, p.attached())
		checkAll("after another ADD")
	}

	for len(attached) > 1 {
		p.needSuccess(p.del(attached[0]))
		attached = attached[1:]
		checkAll("after a DEL of another attachment")
	}
}

// checkChangedByOthers changes the container and its result as later plugins do: prevResult is the final
// result of the chain.
func checkChangedByOthers(p *caseEnv) {
	delete(p.config, "macspoofchk") // pins the MAC address
	a := p.checked()
	p.laterInterface(a)
	p.expectSuccess("CHECK with another interface in the container and in prevResult", p.request(cni.CommandCheck, a))

	p.onInterface(a, func(c *nl.Conn, link netlink.Link) error {
		err := c.AddRoute(&netlink.Route{LinkIndex: link.Attrs().Index, Dst: inet.IPNet(otherNetwork), Scope: linkScope})
		if errors.Is(err, nl.ErrExists) {
			return fmt.Errorf("the suite simulates a later plugin by adding a route to %s, but ADD already added one: "+
				"use another prefix in the plugin's configuration (%w)", otherNetwork, err)
		}
		return err
	})
	a.result["routes"] = append(a.result.list("routes"), map[string]any{"dst": otherNetwork.String()})
	p.expectSuccess("CHECK with another route in the container and in prevResult", p.request(cni.CommandCheck, a))

	mac := net.HardwareAddr{2, 0, 0, 0, 0, 0x77}
	p.onInterface(a, func(c *nl.Conn, link netlink.Link) error {
		if err := c.SetMAC(link, mac); !errors.Is(err, errors.ErrUnsupported) {
			return err
		}
		mac = link.Attrs().HardwareAddr // as with ipvlan: a later plugin cannot change it either
		return nil
	})
	for _, entry := range a.result.list("interfaces") {
		if iface, ok := entry.(map[string]any); ok && iface["name"] == a.ifname && iface["sandbox"] == a.netns {
			iface["mac"] = mac.String()
		}
	}
	p.expectSuccess(fmt.Sprintf("CHECK with another MAC address on %s and in prevResult", a.ifname),
		p.request(cni.CommandCheck, a))
}

// laterInterface creates an interface in the container, as a later plugin does, and adds it to the
// result.
func (p *caseEnv) laterInterface(a *attachment) {
	p.inside(a, func(c *nl.Conn) error {
		if err := c.AddLink(veth("later0", "later1")); err != nil {
			return err
		}
		link, err := c.Link("later0")
		if err != nil {
			return err
		}

		entry := map[string]any{"name": "later0", "mac": link.Attrs().HardwareAddr.String(), "sandbox": a.netns}
		a.result["interfaces"] = append(a.result.list("interfaces"), entry)
		return c.SetUp(link)
	})
}

// linkScope is RT_SCOPE_LINK: the destination is on the link.
const linkScope = 253

// onInterface changes the container's interface. If the interface does not work, the case is skipped.
func (p *caseEnv) onInterface(a *attachment, change func(*nl.Conn, netlink.Link) error) {
	err := a.ns.withConn(func(c *nl.Conn) error {
		link, err := c.Link(a.ifname)
		if err != nil {
			return err
		}
		return change(c, link)
	})
	if errors.Is(err, nl.ErrNotFound) || errors.Is(err, syscall.ENETDOWN) {
		reason := fmt.Sprintf("needs %s to exist and be up in the container: %v", a.ifname, err)
		p.skipIfReported(abort{reason: reason}, "add/creates-interface", "add/interface-up", "results/addresses")
		p.skip("%s", reason) // a chained plugin has replaced it, and its result says so
	}
	p.must(err)
}

// mustNotice reports a CHECK that succeeds.
func (p *caseEnv) mustNotice(a *attachment, what string) {
	if got := p.check(a); got.exit == 0 {
		p.broken("%s, but CHECK does not fail: %s", what, got)
	}
}

// inContainer reports whether an address of the result is on an interface in the container.
func (a *attachment) inContainer(ip cni.IP) bool {
	return ip.Interface == nil || a.parsed.Interfaces[*ip.Interface].Sandbox != ""
}

// inGuest reports whether an interface is in a VM, in which case its sandbox is the VM's ID. The kit cannot inspect it.
func (a *attachment) inGuest(iface cni.Interface) bool {
	return iface.Sandbox != "" && !strings.HasPrefix(iface.Sandbox, "/") && iface.Name != a.ifname
}

// addresses returns the container's own addresses, without loopback and link-local addresses, which are
// the same everywhere. It returns each once: a result may repeat one for the interface of a virtual machine.
func (a *attachment) addresses() (addrs []netip.Addr) {
	for _, ip := range a.parsed.IPs {
		addr := ip.Address.Addr()
		if a.inContainer(ip) && !addr.IsLoopback() && !addr.IsLinkLocalUnicast() && !slices.Contains(addrs, addr) {
			addrs = append(addrs, addr)
		}
	}
	return addrs
}

// ownResult returns a copy of the result without the entries of earlier plugins.
func (a *attachment) ownResult() *cni.Result {
	own := a.parsed.Clone()
	before := &cni.Result{}
	if previous, err := cni.ParseResult(a.previous.encode(), a.version); err == nil {
		before = previous
	}

	own.IPs = slices.DeleteFunc(own.IPs, func(ip cni.IP) bool {
		inGuest := ip.Interface != nil && a.inGuest(own.Interfaces[*ip.Interface])
		return !a.inContainer(ip) || inGuest ||
			slices.ContainsFunc(before.IPs, func(old cni.IP) bool { return old.Address == ip.Address })
	})
	own.Routes = slices.DeleteFunc(own.Routes, func(r cni.Route) bool {
		return slices.ContainsFunc(before.Routes, func(old cni.Route) bool { return old.Dst == r.Dst })
	})
	return own
}

func checkInterfaceGone(p *caseEnv) {
	a := p.checked()
	p.removeInterface(a)
	p.mustNotice(a, a.ifname+" is deleted from the container")
}

func checkInterfaceDown(p *caseEnv) {
	a := p.checked()
	p.onInterface(a, (*nl.Conn).SetDown)
	p.mustNotice(a, a.ifname+" in the container is down")
}

func checkAddressGone(p *caseEnv) {
	a := p.checked()
	made := a.ownResult().IPs
	if len(made) == 0 {
		p.skip("the result has no address of this plugin in the container")
	}

	ip := made[0].Address
	p.onInterface(a, func(c *nl.Conn, link netlink.Link) error {
		return c.DelAddr(link, &netlink.Addr{IPNet: inet.IPNet(ip)})
	})
	p.mustNotice(a, "the address "+ip.String()+" is deleted from "+a.ifname)
}

func checkRouteGone(p *caseEnv) {
	a := p.checked()
	made := a.ownResult().Routes
	if len(made) == 0 {
		p.skip("the result has no route of this plugin")
	}

	dst := made[0].Dst
	routes := p.inventory(a.ns).routesLike(made[0])
	if len(routes) == 0 {
		p.blocked(fmt.Sprintf("the result's route to %s does not exist", dst), "results/routes")
	}

	for _, route := range routes {
		p.inside(a, func(c *nl.Conn) error { return c.DelRoute(&route) })
	}
	p.mustNotice(a, "the route to "+dst.String()+" is deleted from the container")
}

// checkExpectation changes the IPs in prevResult and leaves the container alone. CHECK must notice the mismatch.
func checkExpectation(p *caseEnv) {
	a := p.checked()
	if !slices.ContainsFunc(a.parsed.IPs, a.inContainer) {
		p.skip("the result has no address")
	}

	r := p.request(cni.CommandCheck, a)
	other := ""
	for _, entry := range r.config.list("prevResult", "ips") {
		if ip, ok := entry.(map[string]any); ok {
			other = "2001:db8::7/64"
			if strings.Contains(document(ip).text("address"), ".") {
				other = "203.0.113.7/24"
			}
			ip["address"] = other
		}
	}

	p.expectFailure(fmt.Sprintf("CHECK when prevResult claims that %s has the unassigned address %s",
		a.ifname, other), r)
}

func checkRulesGone(p *caseEnv) {
	a := p.container()
	p.prepare(a)
	before := p.snapshot()

	p.needAdd(a)
	p.needSuccess(p.check(a))
	if !strings.Contains(before.Diff(p.snapshot()), "+ node: nft rule ") {
		p.skip("ADD adds no nftables rule")
	}

	p.must(nft.Flush(p.node.ns))
	p.mustNotice(a, "all rules are deleted from the node's nf_tables")
}

// checkSettingsUndone reverts the interface sysctls that ADD changed, and expects CHECK to notice.
func checkSettingsUndone(p *caseEnv) {
	a := p.container()
	p.prepare(a)
	before := p.interfaceSysctls(a)

	p.needAdd(a)
	p.needSuccess(p.check(a))

	changed := p.interfaceSysctls(a)
	// Keep the sysctls that ADD changed, except for the IPv6 MTU, which follows the link's.
	maps.DeleteFunc(changed, func(path, value string) bool {
		return before[path] == value || strings.HasSuffix(path, "/mtu")
	})
	if len(changed) == 0 {
		p.skip("ADD changes no sysctl of the container's interface")
	}

	for path := range changed {
		p.must(a.ns.Do(func() error { return os.WriteFile(path, []byte(before[path]), 0) }))
	}
	p.mustNotice(a,
		strings.Join(slices.Sorted(maps.Keys(changed)), ", ")+" in the container is reset to its value before ADD")
}

func checkReservationGone(p *caseEnv) {
	a := p.checked()
	files := p.filesMentioning(a)
	if len(files) == 0 {
		p.skip("no file in the declared directories names the container")
	}

	for _, path := range files {
		p.must(os.Remove(strings.ReplaceAll(path, Placeholder, p.stateDir())))
	}
	p.mustNotice(a, "the files that name the container are deleted")
}
