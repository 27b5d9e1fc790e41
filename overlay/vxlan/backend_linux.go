package vxlan

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// Watch implements [overlay.Backend]. It triggers an observation of the targets that a
// kernel event may have changed. It triggers all targets when it starts, when the device
// or a link to the peers changed, or when events were lost. Its own routes, neighbors and
// forwarding entries do not cause an observation. Watch also ends [Config].Linger. It
// returns an error when the kernel cannot be watched.
func (b *Backend) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	conn, err := b.kernel.connect()
	if err != nil {
		return fmt.Errorf("watch vxlan: %w", err)
	}
	events, err := conn.events(ctx)
	if err != nil {
		return fmt.Errorf("watch vxlan: %w", err)
	}
	defer func() { _ = events.Close() }()

	// Anything may have changed before we subscribed.
	b.kernel.routesTouched.Store(true)
	b.kernel.paths.invalidateAll()
	b.kernel.watchers.Add(1)
	defer b.kernel.watchers.Add(-1)
	trigger(b.Targets()...)

	var helpers sync.WaitGroup
	defer helpers.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	helpers.Go(func() { b.tunnels.Run(ctx, func() { trigger(b.devices) }) })
	helpers.Go(func() { b.kernel.followPaths(ctx, conn, func() { trigger(b.devices, b.listeners, b.routes) }) })

	for {
		received, err := events.Receive(ctx)
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return fmt.Errorf("watch vxlan: %w", err)
		}

		b.invalidatePaths(received)
		if targets := b.affectedTargets(received); len(targets) > 0 {
			if slices.Contains(targets, reconcile.Target(b.routes)) {
				b.kernel.routesTouched.Store(true)
			}
			trigger(targets...)
		}
	}
}

// invalidatePaths requests a route lookup for the peers whose underlay routes may have changed. A host route to one
// peer costs only one lookup.
func (b *Backend) invalidatePaths(events []nl.Event) {
	paths, all := b.kernel.paths, false
	for _, e := range events {
		switch e.Kind {
		case nl.Overflow, nl.RuleEvent:
			all = true
		case nl.AddrEvent: // the kernel silently deletes the routes that use a removed address as their source
			all = all || e.Link == b.kernel.cachedLinks().parent || paths.uses(e.Link)
		case nl.RouteEvent:
			if !all && e.Protocol != b.config.RouteProtocol && !b.pods.Affected(e.Dst) {
				paths.invalidate(e.Dst)
			}
		}
	}

	if all {
		paths.invalidateAll()
		wait.Notify(paths.wake)
	}
}

// affectedTargets returns the targets whose state may have changed.
func (b *Backend) affectedTargets(events []nl.Event) []reconcile.Target {
	on := b.kernel.cachedLinks()
	hit := map[reconcile.Target]bool{}
	for _, e := range events {
		for _, t := range b.targetsForEvent(e, on) {
			hit[t] = true
		}
	}
	return slices.DeleteFunc(b.Targets(), func(t reconcile.Target) bool { return !hit[t] })
}

// targetsForEvent returns the targets that one event may affect. It allows for changes that the kernel doesn't
// announce: a device that goes down or changes its MAC address loses routes and neighbors, and one that loses its last
// IPv4 address loses IPv4 routes. While the device or its underlay is missing, any link may become it.
func (b *Backend) targetsForEvent(e nl.Event, on links) []reconcile.Target {
	onTunnel := e.Link == on.tunnel && on.tunnel != 0
	onParent := e.Link == on.parent && on.parent != 0
	onOther := slices.Contains(on.others, e.Link)

	switch e.Kind {
	case nl.Overflow:
		return b.Targets()
	case nl.LinkEvent:
		if onTunnel || onParent || onOther || on.tunnel == 0 || on.parent == 0 || b.kernel.paths.uses(e.Link) {
			return b.Targets()
		}
	case nl.AddrEvent:
		if onTunnel || onOther {
			return []reconcile.Target{b.listeners, b.addresses, b.routes}
		}
		if onParent || on.parent == 0 {
			return []reconcile.Target{b.devices, b.routes}
		}
	case nl.RouteEvent:
		if onTunnel || e.Protocol == b.config.RouteProtocol {
			return []reconcile.Target{b.routes}
		}
	case nl.NeighEvent:
		if onTunnel {
			return []reconcile.Target{b.neighbors, b.fdb}
		}
	case nl.NetconfEvent:
		if onTunnel {
			return []reconcile.Target{b.devices, b.sysctls}
		}
		// A negative index means "all" or "default". The parent and the uplinks matter for the rp_filter warnings.
		if onOther || e.Link < 0 || onParent || b.kernel.paths.uses(e.Link) {
			return []reconcile.Target{b.sysctls}
		}
	}

	if b.kernel.conflicts.Outdated(e, b.pods, on.parent) {
		return []reconcile.Target{b.routes}
	}
	return nil
}

// Cleanup implements [overlay.Backend]. It removes the backend's device and all state on
// it, leftovers with its alias, and the direct and blackhole routes. Sysctls are not changed back:
// other programs may now depend on them. The engine of the backend's targets must not run.
// Cleanup does not need a topology, and also removes the state of an earlier process. A
// VXLAN device with the same name and VNI but without an alias stays, and is an error: the
// backend may have created it and stopped before setting the alias.
func (b *Backend) Cleanup(ctx context.Context) error {
	conn, err := b.kernel.connect()
	if err != nil {
		return fmt.Errorf("clean up vxlan: %w", err)
	}

	err = b.cleanLinks(ctx, conn)
	if ctx.Err() == nil { // direct routes outlast the device
		err = errors.Join(err, routeStore(b.kernel).Clear(ctx))
	}
	if err != nil {
		return fmt.Errorf("clean up vxlan: %w", err)
	}
	return nil
}

// cleanLinks deletes the backend's devices. A device with our name and VNI but no alias may belong to another
// program, so it is only reported.
func (b *Backend) cleanLinks(ctx context.Context, conn netConn) error {
	links, err := conn.Links()
	errs := []error{err}
	for _, l := range links {
		v, ours := b.kernel.ours(l)
		switch {
		case ctx.Err() != nil:
		case ours:
			errs = append(errs, conn.DelLink(l))
		case v != nil && v.Name == b.config.Device && v.VxlanId == b.config.VNI && v.Alias == "":
			errs = append(errs, fmt.Errorf(
				"device %s: not removed, because it has our name but not our alias; if it is a leftover, remove it by hand",
				b.config.Device))
		}
	}
	return errors.Join(append(errs, ctx.Err())...)
}

// Obstacles returns the reasons why the device cannot work on this host, joined: its name, its VNI or its port is
// taken, no link has the node's address, or the MTU is too large. The last two need a topology. [errors.As] finds a
// [*FieldError] and a [reconcile.Finding] in each. Obstacles does not change the host.
//
// A device with the same VNI and port counts even if it runs over the other IP family, although the kernel allows that.
func (b *Backend) Obstacles() error {
	k := b.kernel
	conn, err := k.connect()
	if err != nil {
		return err
	}

	u, err := k.underlay(conn)
	if err == nil {
		_, err = k.desiredMTU(conn, u)
	} else if errors.Is(err, errNoTopology) {
		err = nil
	}
	return errors.Join(err, k.checkCollisions(conn))
}

// checkCollisions returns an error for each foreign user of the device's name, VNI or port. Plain VXLAN devices can
// share a port.
func (k *kernel) checkCollisions(conn netConn) error {
	links, err := conn.SharedLinks()
	errs := []error{err}

	c := k.config
	bound := false // a VXLAN device listens on the port
	for _, l := range links {
		v, ours := k.ours(l)
		samePort := v != nil && v.Port == c.Port
		listens := samePort && v.Flags&net.FlagUp != 0
		bound = bound || listens
		switch {
		case ours:
		case l.Attrs().Name == c.Device:
			errs = append(errs, k.nameTaken(l))
		case samePort && v.VxlanId == c.VNI:
			errs = append(errs, k.vniTaken(v))
		case listens && (v.FlowBased || v.GBP):
			errs = append(errs, portTaken(c.Port, "the device "+v.Name))
		}
	}

	network := "udp4"
	if k.pods.Self().Underlay.Is6() {
		network = "udp6"
	}
	if !bound && conn.PortInUse(network, c.Port) {
		errs = append(errs, portTaken(c.Port, "a program on this node"))
	}
	return errors.Join(errs...)
}

func portTaken(port int, by string) error {
	return obstacleError(hostnet.PortTaken(port, by, "stop it, or use another port on all nodes"))
}
