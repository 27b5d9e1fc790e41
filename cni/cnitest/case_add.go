package cnitest

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

func addCreates(p *caseEnv) {
	a := p.attached()
	if p.inventory(a.ns).links[a.ifname] == nil {
		p.broken("after ADD, the container has no interface %s: %s", a.ifname, a.parsed)
	}
}

// addUp checks that ADD leaves the container's interface up, and takes no interface from the host unless the
// configuration names it, or it is the network's device.
func addUp(p *caseEnv) {
	a := p.container()
	p.prepare(a)
	host := p.inventory(p.node)
	p.needAdd(a)

	_, listed := a.findInterface(a.ifname, true /* inContainer */)
	required := listed || p.target.Profile != ProfileChained
	switch link := p.inventory(a.ns).links[a.ifname]; {
	case link == nil && required:
		p.blocked("needs "+a.ifname+" in the container", "add/creates-interface")
	case link != nil && link.Flags&net.FlagUp == 0:
		p.fault("after ADD, %s is down", a.ifname)
	}

	for _, name := range host.linksNotIn(p.inventory(p.node)) {
		itsDevice := name != uplink && p.borrowed(a)[name] != nil
		if !itsDevice && !strings.Contains(string(p.config.encode()), strconv.Quote(name)) {
			p.fault("ADD removes the host's own interface %s, which the configuration does not mention", name)
		}
	}
}

// addReachable sends packets from the node. If the plugin isolates the node, as macvlan does,
// it sends them from another container.
func addReachable(p *caseEnv) {
	a := p.attached()
	addrs := a.addresses()
	if len(addrs) == 0 {
		p.skip("the result has no address in the container")
	}
	p.onInterface(a, func(_ *nl.Conn, link netlink.Link) error {
		if kind := link.Type(); kind == "dummy" || kind == "tuntap" {
			p.skip("%s is a %s interface, which cannot be reached from outside", a.ifname, kind)
		}
		return nil
	})

	var other *attachment
	for _, addr := range addrs {
		// a short timeout, because the plugin may isolate the node
		if p.pingWithRetries(p.node, Ping{To: addr, Timeout: time.Second}) == nil {
			p.expectForwarding(addr)
			continue
		}

		if other == nil {
			other = p.attached()
		}
		err := p.pingWithRetries(other.ns, Ping{To: addr})
		if err == nil {
			continue
		}

		// Try the node again, this time with the full timeout.
		if fromNode := p.pingWithRetries(p.node, Ping{To: addr}); fromNode != nil {
			p.fault("no packet reaches %s of the container, neither from the node (%v) nor from another container (%v)",
				addr, fromNode, err)
		}
	}
}

// expectForwarding reports a container IP that other containers cannot reach because IP forwarding is off on the node.
// A plugin may isolate its containers in other ways.
func (p *caseEnv) expectForwarding(addr netip.Addr) {
	var forwarding string
	p.must(p.node.withConn(func(c *nl.Conn) (err error) {
		forwarding, err = c.Sysctl(forwardingSysctl)
		return err
	}))
	if p.target.Single || !addr.Is4() || forwarding != "0" {
		return
	}

	if err := p.pingWithRetries(p.attached().ns, Ping{To: addr}); err != nil {
		p.advice = "Enable forwarding in ADD. If an agent does that, " +
			"examine the plugin with -setup 'sysctl net.ipv4.ip_forward=1' (Target.Setup)."
		p.fault("the node reaches %s, but forwarding is off, so another container cannot: %v", addr, err)
	}
}

// pingWithRetries returns nil if one of three pings is answered. The first may be lost while a bridge port or an IPv6
// address is not ready.
func (p *caseEnv) pingWithRetries(from *Namespace, ping Ping) (err error) {
	for range 3 {
		if _, err = from.Ping(p.ctx, ping); err == nil || p.ctx.Err() != nil {
			return context.Cause(p.ctx)
		}
		time.Sleep(settleTimeout / 2) // an unreachable network is reported at once
	}
	return err
}

func addExisting(p *caseEnv) {
	p.bystander()
	a := p.container()
	p.inside(a, func(c *nl.Conn) error { return c.AddLink(veth(a.ifname, "peer")) })
	p.prepare(a)
	before := p.snapshot(a)

	if got := p.add(a); got.exit == 0 {
		p.broken("ADD when the container already has an interface %s: %s", a.ifname, got)
	}
	p.mustNotDiffer(p.removedSince(before, a),
		"the container already has an interface %s; ADD fails, but removes", a.ifname)
}

// addRepeated checks that a second ADD of an attachment leaves the first intact. The second ADD itself may fail.
func addRepeated(p *caseEnv) {
	a := p.attached()
	before := p.snapshot(a)
	first := *a

	got := p.add(a)
	p.mustNotDiffer(p.removedSince(before, a), "the second ADD (%s) removes state from the first attachment", got)

	if p.version < "0.4.0" {
		return
	}
	// Blame the second ADD only if CHECK works for a fresh attachment.
	if got := p.check(&first); !got.succeeded() && p.usualCheckWorks() {
		p.broken("after a second ADD, CHECK of the first attachment: %s", got)
	}
}

func addAfterDel(p *caseEnv) {
	a := p.attached()
	p.needSuccess(p.del(a))
	p.delEarlierPlugins(a)
	p.expectSuccess("ADD after ADD and DEL", p.request(cni.CommandAdd, a))
}

// delEarlierPlugins runs DEL for the earlier plugins of the chain, in reverse order as a runtime does.
func (p *caseEnv) delEarlierPlugins(a *attachment) {
	for _, plugin := range slices.Backward(p.net.plugins[:p.net.index]) {
		p.needSuccess(p.do(p.deriveRequest(plugin, cni.CommandDel, a)))
	}
	if p.net.index == 0 && p.target.Profile == ProfileChained {
		p.inside(a, func(c *nl.Conn) error { return c.DelLink(veth(a.ifname, "")) })
	}

	a.prepared, a.previous = false, nil
	a.result, a.parsed = nil, nil
}

// addValidNames uses short container IDs with a common prefix, as cnitool does.
func addValidNames(p *caseEnv) {
	v := p.values
	v.id, v.network = "P%.3[2]x_.-%[3]d", "Net_1.longer-than-an-interface-name"
	p.vary("container IDs such as P0a1b2c_.-0 and P0a1b2c_.-1, and the network "+v.network, v, func(q *caseEnv) {
		a := q.container()
		bystander, before := q.baseline(a)
		q.needAdd(a)
		q.needSuccess(q.del(a))
		q.nothingLeftByDEL("after ADD and DEL", before, a, bystander, a)
	})
}

func addSecond(p *caseEnv) {
	p.oneDefaultRoute()
	p.expectSuccess("ADD of a second interface to the same container",
		p.request(cni.CommandAdd, p.secondInterface(p.attached())))
}

// lateFailure makes an ADD fail after its delegate has succeeded, and returns the state before that ADD.
func (p *caseEnv) lateFailure() (bystander, a *attachment, before State, got reply) {
	p.needDelegate(nil)
	bystander = p.bystander()

	p.scriptLateFailure()
	a = p.container()
	before = p.snapshot(bystander, a)
	return bystander, a, before, p.failLate(a)
}

func addFailureLeavesNothing(p *caseEnv) {
	bystander, a, before, got := p.lateFailure()
	p.mustNotDiffer(p.settledDiff(before, bystander, a),
		"ADD fails (%s), and the state differs (+ left behind, - removed)", got)
}

func addFailureDel(p *caseEnv) {
	bystander, a, before, _ := p.lateFailure()
	p.expectSuccess("DEL after an ADD that failed", p.request(cni.CommandDel, a))
	p.nothingLeft("after an ADD that failed, and DEL", before, a, bystander, a)
}

// missingEntries describes the interfaces, IPs, routes and name servers that before has and after lacks.
func missingEntries(before, after *cni.Result) (lost []string) {
	place := func(r *cni.Result, i *int) string {
		if i == nil {
			return ""
		}
		return r.Interfaces[*i].Name + " in " + r.Interfaces[*i].Sandbox
	}
	address := func(r *cni.Result, ip cni.IP) string {
		if ip.Interface == nil {
			return "address " + ip.Address.String()
		}
		return fmt.Sprintf("address %s on %s", ip.Address, place(r, ip.Interface))
	}
	describe := func(r *cni.Result) (has []string) {
		for i := range r.Interfaces {
			has = append(has, "interface "+place(r, &i))
		}
		for _, ip := range r.IPs {
			has = append(has, address(r, ip))
		}
		for _, route := range r.Routes {
			has = append(has, "route to "+route.Dst.String())
		}
		for _, server := range r.DNS.Nameservers {
			has = append(has, "dns.nameservers "+server)
		}
		return has
	}

	has := describe(after)
	for _, ip := range after.IPs { // a plugin may name the interface of an IP that had none
		has = append(has, address(after, cni.IP{Address: ip.Address}))
	}
	return slices.DeleteFunc(describe(before), func(what string) bool { return slices.Contains(has, what) })
}

// keepsPrevious reports the entries of ADD's prevResult that are missing from its result.
func (p *caseEnv) keepsPrevious(a *attachment) {
	if lost := p.lostFromPrevious(a); lost != "" {
		p.broken("%s", lost)
	}
}

// lostFromPrevious describes the entries of prevResult that the result lacks, or returns "".
func (p *caseEnv) lostFromPrevious(a *attachment) string {
	if a.previous == nil {
		p.skip("the list has no plugin before this one")
	}
	previous, err := cni.ParseResult(a.previous.encode(), a.version)
	if err != nil {
		p.skip("cannot parse the previous plugin's result: %v", err)
	}

	// A plugin may drop a route from the result if it has also removed it from the container.
	inside := p.inventory(a.ns)
	previous.Routes = slices.DeleteFunc(previous.Routes, func(r cni.Route) bool { return len(inside.routesLike(r)) == 0 })

	if lost := missingEntries(previous, a.parsed); len(lost) > 0 {
		return fmt.Sprintf("prevResult has %s, but the result does not: %s", strings.Join(lost, ", "), a.parsed)
	}
	return ""
}

func chainingKeeps(p *caseEnv) { p.keepsPrevious(p.attached()) }

// chainingBehind runs the plugin after one that created another interface, and checks that it keeps that prevResult.
func chainingBehind(p *caseEnv) {
	if p.version < "0.3.0" {
		p.skip("chaining needs CNI 0.3.0 or later")
	}

	p.oneDefaultRoute() // it belongs to the previous plugin
	a := p.container()
	before := *a
	before.ifname = "net0"
	p.must(p.fakePreviousPlugin(&before))
	a.previous = before.previous
	delete(a.previous, "routes")

	if got := p.add(a); !got.succeeded() || a.parsed == nil {
		p.needUsualAdd()
		p.broken("ADD with the prevResult of a plugin that created net0: %s", got)
	}
	p.keepsPrevious(a)
}

func chainingCheck(p *caseEnv) {
	a := p.checked()
	p.laterInterface(a)
	a.result["dns"] = map[string]any{"nameservers": []any{"192.0.2.54"}}
	p.expectSuccess("CHECK with an interface of a later plugin in prevResult", p.request(cni.CommandCheck, a))
}
