package portmap

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/nat"
)

// routeLocalnet lets packets from 127.0.0.1 leave the node through an interface, once they are masqueraded.
const routeLocalnet = "ipv4/conf/route_localnet"

// Plugin returns the plugin, of type "cnikit-portmap". It works on the network namespace of the calling thread as the node's.
func Plugin() cni.Plugin[Config] {
	return cni.Plugin[Config]{
		Type:   "cnikit-portmap",
		About:  "CNI plugin that makes ports of containers reachable at ports of the node",
		Add:    add,
		Del:    del,
		Check:  check,
		Status: status,
		GC:     gc,

		Timeout: 2 * time.Minute, // the kubelet's default
	}
}

func add(ctx context.Context, r *cni.Request[Config]) (*cni.Result, error) {
	prev, err := r.RequirePrevResult()
	if err != nil {
		return nil, err
	}
	targets, err := wanted(r)
	if err != nil {
		return nil, err
	}
	warnUnmapped(r, targets)
	if err := vacate(ctx, r, targets); err != nil {
		return nil, err
	}
	if len(targets) == 0 {
		return prev, nil
	}
	return prev, publish(ctx, r, targets)
}

// vacate removes the mappings of dead containers to the addresses that do not get a mapping; publish does so for the others.
// Usually it only reads, without the lock. A container without ports also starts if the table cannot be read.
func vacate(ctx context.Context, r *cni.Request[Config], targets []nat.Target) error {
	var addrs []netip.Addr
	for _, ip := range r.PrevResult.IPs {
		if addr := ip.Address.Addr(); inContainer(r, ip) && !slices.ContainsFunc(targets, func(t nat.Target) bool { return t.Addr == addr }) {
			addrs = append(addrs, addr)
		}
	}
	if len(addrs) == 0 {
		return nil
	}
	var occupied bool
	err := orWithout(open(func(p *nat.PortMap) (err error) {
		occupied, err = p.Occupied(owner(r), addrs...)
		return err
	}))
	if err != nil {
		r.Log.Warn("the ports of a dead container with the same address may lead to this container", "error", err)
	}
	if !occupied {
		return nil
	}
	return orWithout(change(ctx, func(p *nat.PortMap) error { return p.Vacate(owner(r), addrs...) }))
}

// publish adds the mappings, then enables route_localnet. An ADD never leaves that setting on without
// the table, which keeps containers away from the node's 127.0.0.1.
func publish(ctx context.Context, r *cni.Request[Config], targets []nat.Target) error {
	var created, guarding bool
	r.Undo("port mappings", func(ctx context.Context) error {
		if err := del(ctx, r); err != nil || guarding || !created {
			return err
		}
		return change(ctx, (*nat.PortMap).RetireUnused)
	})
	err := change(ctx, func(p *nat.PortMap) error {
		err := p.Add(owner(r), targets...)
		created = p.Created()
		return err
	})
	if err != nil {
		return err
	}
	return reachFromLoopback(targets, func(node *netif.Namespace, link string) (err error) {
		guarding, err = node.SetSetting(link, routeLocalnet, "1")
		return err
	})
}

// warnUnmapped logs a warning instead of failing the ADD: the reference plugin starts
// such containers, too.
func warnUnmapped(r *cni.Request[Config], targets []nat.Target) {
	for _, m := range r.Config.RuntimeConfig.PortMappings {
		mapped := func(p nat.PortMapping) bool { return int(p.Port) == m.HostPort && p.Protocol == m.protocol() }
		if !slices.ContainsFunc(targets, func(t nat.Target) bool { return slices.ContainsFunc(t.Ports, mapped) }) {
			r.Log.Warn("port is not mapped: there is nothing at hostIP that can lead to an address of the container", "hostPort", m.HostPort, "hostIP", m.HostIP)
		}
	}
}

func del(ctx context.Context, r *cni.Request[Config]) error {
	return orWithout(change(ctx, func(p *nat.PortMap) error { return p.Delete(owner(r)) }))
}

// orWithout returns nil for the error of a kernel without nftables: it cannot have
// mappings.
func orWithout(err error) error {
	if errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}

func gc(ctx context.Context, r *cni.Request[Config]) error {
	var valid []nat.Owner
	for _, a := range r.Valid {
		valid = append(valid, nat.Owner{Network: r.Network, ContainerID: a.ContainerID, IfName: a.IfName})
	}
	return orWithout(change(ctx, func(p *nat.PortMap) error { return p.GC(r.Network, valid...) }))
}

// Cleanup removes the plugin's nftables table when a node is retired. While containers have mappings, it keeps the
// table and returns an error. It works on the network namespace of the calling thread.
//
// Remove the bridge first, or set its route_localnet to 0: without the table, its ports reach 127.0.0.1 of the node.
func Cleanup() error { return orWithout(open((*nat.PortMap).Retire)) }

func check(ctx context.Context, r *cni.Request[Config]) error {
	if _, err := r.RequirePrevResult(); err != nil {
		return err
	}
	targets, err := wanted(r)
	if err != nil || len(targets) == 0 {
		return err
	}
	if err := reachFromLoopback(targets, func(node *netif.Namespace, link string) error {
		value, err := node.Setting(link, routeLocalnet)
		if err == nil && value != "1" {
			return fmt.Errorf("the ports cannot be reached at 127.0.0.1: route_localnet of %s is %s; set it to 1", link, value)
		}
		return err
	}); err != nil {
		return err
	}
	return open(func(p *nat.PortMap) error { // a port moves between containers in two transactions
		return locked(ctx, func() error { return p.Check(owner(r), targets...) })
	})
}

func status(context.Context, *cni.Request[Config]) error { return open((*nat.PortMap).Usable) }

func owner(r *cni.Request[Config]) nat.Owner {
	return nat.Owner{Network: r.Network, ContainerID: r.ContainerID, IfName: r.IfName}
}

func open(use func(*nat.PortMap) error) error {
	p, err := nat.OpenPortMap()
	if err != nil {
		return err
	}
	defer p.Close()
	return use(p)
}

// change runs do under a lock that excludes other plugins: a port that one container loses may
// be about to move to the next.
func change(ctx context.Context, do func(*nat.PortMap) error) error {
	return open(func(p *nat.PortMap) error {
		err := locked(ctx, func() error { return do(p) })
		forgetErr := p.Forget()
		if err == nil && orWithout(forgetErr) == nil && p.Unfinished() {
			err = locked(ctx, p.Finish)
		}
		return errors.Join(err, forgetErr)
	})
}

func locked(ctx context.Context, do func() error) error {
	node, err := netif.Current()
	if err != nil {
		return err
	}
	defer node.Close()
	unlock, err := node.Lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	return do()
}

// wanted returns the first address of each family that the container's interface has, with the ports that lead to it.
func wanted(r *cni.Request[Config]) ([]nat.Target, error) {
	var all []nat.Target
	var done []bool
	for _, ip := range r.PrevResult.IPs {
		is4 := ip.Address.Addr().Is4()
		if slices.Contains(done, is4) || !inContainer(r, ip) {
			continue
		}
		done = append(done, is4)
		target, err := r.Config.target(ip.Address)
		if err != nil {
			return nil, err
		}
		if len(target.Ports) > 0 {
			all = append(all, target)
		}
	}
	return all, nil
}

func inContainer(r *cni.Request[Config], ip cni.IP) bool {
	if ip.Interface == nil || *ip.Interface < 0 || *ip.Interface >= len(r.PrevResult.Interfaces) {
		return true
	}
	i := r.PrevResult.Interfaces[*ip.Interface]
	return i.Name == r.IfName && i.Sandbox != ""
}

// reachFromLoopback calls do for the node's interface to a container that must be reachable from
// 127.0.0.1.
func reachFromLoopback(targets []nat.Target, do func(node *netif.Namespace, link string) error) error {
	loopback := netip.MustParseAddr("127.0.0.1")
	here := func(r region) bool { return len(r.within(nat.Range{First: loopback, Last: loopback})) > 0 }
	for _, t := range targets {
		if !t.Addr.Is4() || !here(t.Masquerade) || !slices.ContainsFunc(t.Ports, func(p nat.PortMapping) bool { return here(p.At) }) {
			continue
		}
		node, err := netif.Current()
		if err != nil {
			return err
		}
		defer node.Close()
		link, err := node.LinkTo(t.Addr)
		if err != nil {
			return fmt.Errorf("find the interface to the container: %w", err)
		}
		return do(node, link.Name)
	}
	return nil
}
