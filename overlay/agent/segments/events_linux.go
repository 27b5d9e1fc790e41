package segments

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// watch triggers the targets that another program may have changed, until ctx ends. Our own writes, learned MAC
// addresses and pods that come and go trigger nothing.
func (k *kernel) watch(ctx context.Context) error {
	conn, err := k.dialer.Connect("")
	if err != nil {
		return fmt.Errorf("watch segments: %w", err)
	}
	subscription, err := conn.Events(ctx, nl.LinkEvent, nl.AddrEvent, nl.NeighEvent)
	if err != nil {
		return fmt.Errorf("watch segments: %w", err)
	}
	defer func() { _ = subscription.Close() }()

	events := []nl.Event{{Kind: nl.Overflow}} // Anything may have changed before we subscribed.
	for err == nil {
		k.mu.Lock()
		if k.handle(conn, events) != nil {
			k.noteDrift()
			k.set.trigger(k.set.ports)
		}
		k.mu.Unlock()

		events, err = subscription.Receive(ctx)
	}

	if ctx.Err() != nil {
		return nil
	}
	return fmt.Errorf("watch segments: %w", err)
}

// noteDrift has all segments read from the kernel again.
func (k *kernel) noteDrift() {
	k.current = false
	k.set.trigger(k.set.handovers, k.set.segments)
}

// noteOwnWrite tells the engine of a change that the set has recorded already.
func (k *kernel) noteOwnWrite() {
	k.expected = true
	k.set.trigger(k.set.segments)
}

// handle triggers the targets that some events concern. After an error, they may concern any target.
func (k *kernel) handle(conn *hostnet.Conn, events []nl.Event) error {
	links := map[int]bool{}
	for _, e := range events {
		switch {
		case e.Kind == nl.Overflow:
			return errors.New("events were lost")
		case e.Kind == nl.LinkEvent:
			links[e.Link] = true
		case e.Floods && k.owned[e.Link] != "":
			k.noteDrift()
		}
	}

	for index := range links {
		if err := k.handleLink(conn, index); err != nil {
			return err
		}
	}

	if !slices.ContainsFunc(events, func(e nl.Event) bool { return e.Kind != nl.NeighEvent }) {
		return nil
	}
	u, err := k.readUnderlay(conn)
	if u != k.underlay {
		k.noteDrift()
	}
	return err
}

// handleLink reads a link that has changed, and triggers the target that has to repair it.
func (k *kernel) handleLink(conn *hostnet.Conn, index int) error {
	l, err := conn.SwitchLink(index, "")
	if err != nil {
		return err
	}

	key := k.keyOf(l)
	var have present
	k.set.locked(func() { have = k.set.present[key] })

	drifted := key != "" && len(k.repairs(conn, l, have, k.underlay)) > 0
	wasRival := slices.ContainsFunc(k.rivals, func(rival nl.SwitchLink) bool { return rival.Index == index })
	if drifted || key != k.owned[index] || wasRival || k.isRival(l) {
		k.noteDrift()
	}

	_, repairs, err := k.portRepairs(conn, l)
	if len(repairs) > 0 {
		k.set.trigger(k.set.ports)
	}
	return err
}
