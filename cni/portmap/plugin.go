package portmap

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nat"
)

// ErrInUse means that [Cleanup] has kept the table, because containers have mappings.
var ErrInUse = nat.ErrInUse

// Plugin returns the plugin, of type "cnikit-portmap". It treats the network namespace of the calling thread
// as the node's.
func Plugin() cni.Plugin[Config] {
	return cni.Plugin[Config]{
		Type:   "cnikit-portmap",
		About:  "CNI plugin that maps host ports to container ports",
		Add:    add,
		Del:    del,
		Check:  check,
		Status: status,
		GC:     gc,

		Timeout: 2 * time.Minute, // the kubelet's default
	}
}

type request = cni.Request[Config]

// node has the handles of a command.
type node struct {
	*netif.Namespace
	ports *nat.PortMap
}

// withNode opens the handles on the network namespace of the calling thread, calls use, and closes them.
func withNode(rulesDir string, use func(node) error) error {
	host, err := netif.Current()
	if err != nil {
		return err
	}
	defer host.Close()

	ports, err := nat.OpenPortMap()
	if err != nil {
		return err
	}
	defer ports.Close()

	ports.KeepRecords(rulesDir)
	return use(node{host, ports})
}

// changeLocked runs changes under the node's lock.
func (n node) changeLocked(ctx context.Context, changes func() error) error {
	return n.ports.Change(func() (func(), error) { return n.Lock(ctx) }, changes)
}

// add maps the host ports to the container's addresses in prevResult, which it passes through. Even a container without
// host ports may have inherited stale mappings with its IP, so add removes those first.
func add(ctx context.Context, r *request) (*cni.Result, error) {
	prev, err := r.RequirePrevResult()
	if err != nil {
		return nil, err
	}

	targets, err := wantedTargets(r)
	if err != nil {
		return nil, err
	}
	warnUnmapped(r, targets)

	if err := removeStaleMappings(ctx, r, targets); err != nil {
		return nil, err
	}
	if len(targets) == 0 {
		return prev, nil
	}

	markSecondary(r, targets)
	return prev, withNode(r.Config.RulesDir, func(n node) error { return n.publish(ctx, r, targets) })
}

// removeStaleMappings removes the mappings of dead containers to the addresses that do not get a mapping; publish does
// so for the others. Usually it only reads, without the lock. A container without ports also starts if the table cannot
// be read.
func removeStaleMappings(ctx context.Context, r *request, targets []nat.Target) error {
	var addrs []netip.Addr
	for _, ip := range r.PrevResult.IPs {
		addr := ip.Address.Addr()
		if inContainer(r, ip) && !slices.ContainsFunc(targets, func(t nat.Target) bool { return t.Addr == addr }) {
			addrs = append(addrs, addr)
		}
	}
	if len(addrs) == 0 || nat.LacksPortMap() {
		return nil
	}

	var occupied bool
	err := ignoreUnsupported(withNode(r.Config.RulesDir, func(n node) (err error) {
		if occupied, err = n.ports.HasStale(owner(r), nil, addrs...); !occupied {
			return err
		}
		return n.changeLocked(ctx, func() error { return n.ports.DeleteStale(owner(r), nil, addrs...) })
	}))
	if err != nil && !occupied {
		r.Log.Warn("stale host ports of a deleted container with the same IP may forward to this container", "error", err)
		return nil
	}
	return err
}

// markSecondary marks the addresses whose interface does not have the container's default route.
// Replies from their ports would leave through another network, where a reverse path filter drops them.
func markSecondary(r *request, targets []nat.Target) {
	container, err := netif.Open(r.NetNS.Path)
	if err != nil {
		return // the newest attachment gets the ports
	}
	defer container.Close()

	for i, t := range targets {
		link, _ := container.LinkTo(nat.Elsewhere(t.Addr)) // fails without a default route
		targets[i].Behind = link.Name != r.IfName
	}
}

// publish adds the container's mappings. If the ADD fails, its undo step removes them, and also the table if this ADD
// created it and nothing else uses it.
func (n node) publish(ctx context.Context, r *request, targets []nat.Target) error {
	r.Undo("port mappings", func(ctx context.Context) error {
		created := n.ports.Created()
		return withNode(r.Config.RulesDir, func(n node) error {
			if err := n.undoMappings(ctx, r); err != nil || !created {
				return err
			}
			return n.changeLocked(ctx, n.retireUnused)
		})
	})

	n.ports.Vacant = func(addr netip.Addr) bool { return n.isUnused(addr, targets) }
	return n.changeLocked(ctx, func() error {
		if err := n.ports.Add(owner(r), targets...); err != nil {
			return err
		}
		if r.Config.RulesDir != "" {
			if err := n.ports.Record(owner(r), n.hostEnd(r)); errors.Is(err, syscall.ENOSPC) {
				return err // no agent could record them either, so a firewall reload would lose them for good
			} else if err != nil {
				r.Log.Warn("the host ports may not be restored after a firewall reload", "error", err)
			}
		}

		for _, t := range targets {
			if _, err := n.LinkTo(t.Addr); isUnreachable(err) {
				r.Log.Warn("the host ports are unreachable until the node has a route to the container", "address", t.Addr)
			}
		}

		return n.openLoopback(r, targets)
	})
}

// isUnused reports whether no container has the address. It trusts the search only if that finds the new container.
func (n node) isUnused(addr netip.Addr, targets []nat.Target) bool {
	at := slices.IndexFunc(targets, func(t nat.Target) bool { return t.Addr.Is4() == addr.Is4() })
	holderOf, err := n.Holders(netif.Reach{Routed: true})
	if err != nil || at < 0 {
		return false
	}

	own, _ := holderOf(targets[at].Addr) // the zero Link after an error
	other, err := holderOf(addr)
	return own.Index != 0 && other.Index == 0 && err == nil
}

// hostEnd returns the node's end of the container's interface, or the zero value if that is not a pair.
func (n node) hostEnd(r *request) nat.Link {
	container, err := netif.Open(r.NetNS.Path)
	if err != nil {
		return nat.Link{}
	}
	defer container.Close()

	inside, _ := container.Link(r.IfName) // after an error it is not a pair
	host, err := n.LinkByIndex(inside.Peer)
	if err != nil || !inside.Paired() || host.Peer != inside.Index {
		return nat.Link{}
	}
	return nat.Link{Name: host.Name, Index: host.Index}
}

// warnUnmapped logs a warning instead of failing the ADD: the reference plugin starts
// such containers, too.
func warnUnmapped(r *request, targets []nat.Target) {
	mapped := map[service]bool{}
	for _, t := range targets {
		for _, p := range t.Ports {
			mapped[service{p.Protocol, p.Port}] = true
		}
	}

	for _, m := range r.Config.RuntimeConfig.PortMappings {
		if !mapped[m.service()] {
			r.Log.Warn("port is not mapped: traffic to hostIP cannot be forwarded to any IP of the container",
				"hostPort", m.HostPort, "hostIP", m.HostIP)
		}
	}
}

func del(ctx context.Context, r *request) error {
	return ignoreUnsupported(withNode(r.Config.RulesDir, func(n node) error {
		var targets []nat.Target
		if r.PrevResult != nil && r.Config.Validate() == nil {
			targets, _ = wantedTargets(r) // fails only for an invalid configuration
		}

		// Most nodes have no host ports, and their DELs need not queue for the lock.
		if len(targets) == 0 && nat.LacksPortMap() {
			return n.ports.DeleteWithoutTable(owner(r))
		}

		return n.changeLocked(ctx, func() error {
			return errors.Join(n.ports.Delete(owner(r)), n.closeLoopback(ownLink(r)), n.guardLoopback(targets))
		})
	}))
}

// undoMappings removes the mappings of a failed ADD.
func (n node) undoMappings(ctx context.Context, r *request) error {
	return ignoreUnsupported(n.changeLocked(ctx, func() error {
		return errors.Join(n.ports.DeleteOwn(owner(r)), n.closeLoopback(ownLink(r)))
	}))
}

// retireUnused removes the table if it has no mappings, unless it still guards an interface with route_localnet.
func (n node) retireUnused() error {
	if links, _, err := n.ports.Opened(); err != nil || len(links) > 0 {
		return err
	}
	return n.ports.RetireUnused()
}

// ignoreUnsupported returns nil for the error of a kernel without nftables: it cannot have
// mappings.
func ignoreUnsupported(err error) error {
	if errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}

func gc(ctx context.Context, r *request) error {
	var valid []nat.Owner
	for _, a := range r.Valid {
		valid = append(valid, nat.Owner{Network: r.Network, ContainerID: a.ContainerID, IfName: a.IfName})
	}

	return ignoreUnsupported(withNode(r.Config.RulesDir, func(n node) error {
		return n.changeLocked(ctx, func() error { return errors.Join(n.ports.GC(r.Network, valid...), n.closeLoopback("")) })
	}))
}

// Cleanup removes the plugin's nftables table when a node is retired. While containers have mappings, it keeps the
// table and returns [ErrInUse]. It works on the network namespace of the calling thread.
//
// It disables route_localnet where the table notes that the plugin has enabled it. If a table has no such notes, remove
// the bridge first, or set its route_localnet to 0: without the table, its ports reach 127.0.0.1 of the node.
func Cleanup() error {
	return ignoreUnsupported(withNode("", func(n node) error {
		if err := n.closeLoopback(""); err != nil {
			return err
		}
		return n.ports.Retire()
	}))
}

func check(ctx context.Context, r *request) error {
	if _, err := r.RequirePrevResult(); err != nil {
		return err
	}
	targets, err := wantedTargets(r)
	if err != nil || len(targets) == 0 {
		return err
	}

	return withNode("", func(n node) error { // CHECK needs no rulesDir
		if err := n.checkLoopback(targets); err != nil {
			return err
		}

		unlock, err := n.Lock(ctx) // a port moves between containers in two transactions
		if err != nil {
			return err
		}
		defer unlock()
		return n.ports.Check(owner(r), targets...)
	})
}

func status(context.Context, *request) error {
	return withNode("", func(n node) error { return n.ports.Try() })
}

func owner(r *request) nat.Owner {
	return nat.Owner{Network: r.Network, ContainerID: r.ContainerID, IfName: r.IfName}
}

// ownLink returns the name that our main plugins give the node's end of the attachment's pair.
func ownLink(r *request) string { return netif.HostName(r.ContainerID, r.IfName) }

// wantedTargets returns the first address of each family that the container's interface has, with the ports that
// lead to it.
func wantedTargets(r *request) ([]nat.Target, error) {
	var all []nat.Target
	var seenFamilies []bool // values of is4
	for _, ip := range r.PrevResult.IPs {
		is4 := ip.Address.Addr().Is4()
		if slices.Contains(seenFamilies, is4) || !inContainer(r, ip) {
			continue
		}
		seenFamilies = append(seenFamilies, is4)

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

// inContainer reports whether an address of the previous result is on CNI_IFNAME. It assumes so for an address
// without a valid interface index.
func inContainer(r *request, ip cni.IP) bool {
	if ip.Interface == nil || *ip.Interface < 0 || *ip.Interface >= len(r.PrevResult.Interfaces) {
		return true
	}
	i := r.PrevResult.Interfaces[*ip.Interface]
	return i.Name == r.IfName && i.Sandbox != ""
}
