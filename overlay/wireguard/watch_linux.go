package wireguard

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	pollFiles = 500 * time.Millisecond

	// The pause between two reads of the device grows with their cost.
	pollDevice  = 2 * time.Second
	pollPerPeer = 2 * time.Millisecond
)

// Watch implements [overlay.Backend]. It follows the kernel's events for links, addresses, routes and rules. WireGuard
// and nftables are polled: a changed key file is found within a second, and a changed key, port or peer of the device
// within 2 s plus 2 ms for each peer. Watch also starts the handshakes with new peers, and finds the peers that do not
// answer.
func (b *Backend) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	if err := b.watch(ctx, trigger); err != nil && ctx.Err() == nil {
		return fmt.Errorf("watch wireguard: %w", err)
	}
	return nil
}

// watch triggers the targets that may have drifted, until ctx ends or a subscription fails. It follows netlink
// events and the guard's table, polls the device and the key files, and also starts the requested handshakes.
func (b *Backend) watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	k := b.kernel
	c, err := k.connect()
	if err != nil {
		return err
	}
	events, err := c.Events(ctx, nl.LinkEvent, nl.AddrEvent, nl.RouteEvent, nl.RuleEvent, nl.NetconfEvent)
	if err != nil {
		return err
	}
	defer func() { _ = events.Close() }()

	var helpers sync.WaitGroup
	defer helpers.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	helpers.Go(func() { cancel(k.guard.watch(ctx, c, func() { trigger(b.guard) })) })
	helpers.Go(func() { k.runHandshakes(ctx) })
	helpers.Go(func() { b.pollDevice(ctx, trigger) })

	files := k.keyFiles()
	helpers.Go(func() { k.watchKeyFiles(ctx, files, func() { trigger(b.keys) }) })

	trigger(b.Targets()...)
	for {
		batch, err := events.Receive(ctx)
		if err != nil {
			return cmp.Or(context.Cause(ctx), err)
		}

		var targets []reconcile.Target
		for _, e := range batch {
			for _, t := range b.targetsForEvent(e) {
				if !slices.Contains(targets, t) {
					targets = append(targets, t)
				}
			}
		}
		if len(targets) > 0 {
			trigger(targets...)
		}
	}
}

// targetsForEvent returns the targets that one event may affect. It allows for changes that the kernel doesn't
// announce: a device that goes down or loses an address also loses routes.
func (b *Backend) targetsForEvent(e nl.Event) []reconcile.Target {
	index, parent := int(b.kernel.index.Load()), int(b.kernel.parent.Load())
	pods := b.wanted.podIndex()

	// While the device or its underlay is missing, any link may become it.
	onDevice := index == 0 || e.Link == index
	onParent := parent == 0 || e.Link == parent

	switch {
	case e.Kind == nl.Overflow, e.Kind == nl.LinkEvent && onDevice:
		return b.Targets()
	case e.Kind == nl.AddrEvent && e.Link == index:
		return []reconcile.Target{b.addresses, b.routes}
	case (e.Kind == nl.LinkEvent || e.Kind == nl.AddrEvent) && onParent:
		if b.kernel.conflicts.Outdated(e, pods, parent) {
			return []reconcile.Target{b.devices, b.routes}
		}
		return []reconcile.Target{b.devices}
	case e.Kind == nl.NetconfEvent && (e.Link == index || e.Link < 0): // negative: "all" or "default"
		return []reconcile.Target{b.sysctls}
	case e.Kind == nl.RouteEvent && !e.OtherTable &&
		(pods.Affected(e.Dst) || e.Protocol == b.config.RouteProtocol || slices.Contains(b.config.PodRanges, e.Dst)):
		return []reconcile.Target{b.routes, b.blackholes}
	case b.kernel.conflicts.Outdated(e, pods, parent):
		return []reconcile.Target{b.routes}
	}
	return nil
}

// pollDevice reads the device until ctx ends. It triggers only on drift, because an agent inspects much of the host
// after each observation.
func (b *Backend) pollDevice(ctx context.Context, trigger func(...reconcile.Target)) {
	for {
		b.wanted.RLock()
		pause := pollDevice + pollPerPeer*time.Duration(len(b.wanted.peers))
		b.wanted.RUnlock()
		if !wait.Sleep(ctx, pause) {
			return
		}

		if targets := b.driftedTargets(); len(targets) > 0 {
			trigger(targets...)
		}
	}
}

// driftedTargets returns the targets that have drifted in ways for which the kernel sends no event.
func (b *Backend) driftedTargets() (targets []reconcile.Target) {
	k := b.kernel
	c, link, _ := k.device()
	if link == nil || !b.devices.Synced() {
		return nil
	}

	has, err := k.readSettings()
	mtu, _ := k.desiredMTU(c) // router advertisements change it without an event
	wrongMTU := mtu != 0 && mtu != link.Attrs().MTU
	if err != nil || has.port != b.config.Port || has.mark != 0 || wrongMTU {
		targets = append(targets, b.devices)
	}

	if has.secret.public() != k.ownKey() {
		targets = append(targets, b.keys)
	}

	b.wanted.RLock()
	differs := len(has.peers) != len(b.wanted.peers)
	b.wanted.RUnlock()
	for i := 0; i < len(has.peers) && !differs; i++ {
		want, ok := b.wanted.peer(has.peers[i].PublicKey)
		differs = !ok || !want.equal(k.observedPeer(has.peers[i]))
	}

	if err == nil {
		retry, changed := b.silences.observe(has.peers, time.Now())
		k.handshaker.request(retry...)
		differs = differs || changed // an agent reads the problems after a round
	}
	if differs {
		targets = append(targets, b.peers)
	}
	return targets
}
