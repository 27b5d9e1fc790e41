package flowtable

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/wait"
)

// kernel is the store of the nftables table, the sysctls and the bridge's FDB entries.
type kernel struct {
	Config
	wanted func() layout
	refuse func(error) // the kernel lacks a feature that only a write reveals

	keeper *nft.Keeper
	view   atomic.Pointer[nl.View] // from watch's context

	// open guards these fields.
	zeroed bool         // the timeouts are ours, even if a firewall reload has removed the table since
	known  *constraints // of the last complete readHost
}

func newKernel(c Config) *kernel {
	return &kernel{Config: c, keeper: nft.NewKeeper(c.NetNS, unix.NFPROTO_INET, c.table())}
}

// probe checks that the kernel supports our flowtable and has its sysctls.
func (k *kernel) probe() error {
	return k.open(func(c *nl.Conn, w *nft.Conn) error {
		empty, _ := host{}.layout(network{})
		if err := w.TryWithFlowtable(empty.table, flowtableName); err != nil {
			return err
		}

		_, err := c.Sysctl(timeoutSysctls()[0]) // the trial has loaded the modules
		if errors.Is(err, nl.ErrNotFound) {
			return fmt.Errorf("%w (%w)", errors.ErrUnsupported, err)
		}
		return err
	})
}

// Observe implements [reconcile.Store]. A wanted link that is gone counts as present, because a deleted pod is not
// drift.
func (k *kernel) Observe(context.Context) (seen map[string]layout, err error) {
	want := k.wanted()
	if !want.table.Active && !want.paused {
		return nil, nil
	}

	err = k.open(func(c *nl.Conn, w *nft.Conn) error {
		table, f, err := w.ReadWithFlowtable(flowtableName)
		if err != nil {
			return err
		}

		k.zeroed = k.zeroed || table.Chains != nil
		if table.Chains == nil {
			if want.paused {
				seen = map[string]layout{k.table(): {paused: true, flawed: k.zeroed}}
			}
			return nil
		}

		have := layout{table: table}
		pins := readPins(c, want.bridge)
		for _, l := range want.links {
			present := slices.Contains(f.Devices, l.name) && pins.has(l)
			if present || isGone(c, l) {
				have.links = append(have.links, l)
			}
		}

		unwanted := func(name string) bool {
			return !slices.ContainsFunc(want.links, func(l link) bool { return l.name == name })
		}
		have.flawed = f.Priority != lastPriority || slices.ContainsFunc(f.Devices, unwanted) || !expiresAtOnce(c)
		seen = map[string]layout{k.table(): have}
		return nil
	})
	return seen, err
}

// Apply implements [reconcile.Store].
func (k *kernel) Apply(_ context.Context, _ string, want layout, _ *layout) error {
	return k.open(func(c *nl.Conn, w *nft.Conn) error {
		conflict, err := findConflict(c, w) // again: the firewall reload that we repair may have brought one
		if err != nil || conflict != "" || want.paused {
			return errors.Join(err, k.remove(c, w))
		}

		k.zeroed = true
		if err := replaceTimeouts(c, defaultTimeout, atOnce); err != nil { // new rules would miss open connections
			return errors.Join(err, w.Remove())
		}

		err = writeFlowtable(c, w, want)
		if errors.Is(err, unix.EOPNOTSUPP) {
			k.refuse(err)
			return k.remove(c, w)
		}
		return err
	})
}

// writeFlowtable pins the pods' MAC addresses and writes the table. If links disappear meanwhile, it retries without
// them.
func writeFlowtable(c *nl.Conn, w *nft.Conn, want layout) error {
	links := slices.Clone(want.links)
	pins := readPins(c, want.bridge)
	for {
		f := nft.Flowtable{Name: flowtableName, Priority: lastPriority}
		var err error
		for _, l := range links {
			f.Devices = append(f.Devices, l.name)
			err = errors.Join(err, pins.add(l))
		}
		if err == nil {
			err = w.UpdateWithFlowtable(want.table, f)
		}
		if err == nil {
			return nil
		}

		links = slices.DeleteFunc(links, func(l link) bool { return isGone(c, l) })
		if len(links) == len(f.Devices) {
			return err
		}
	}
}

// Delete implements [reconcile.Store].
func (k *kernel) Delete(context.Context, string, layout) error { return k.open(k.remove) }

// remove deletes the table and the sticky FDB entries, and restores the timeouts.
func (k *kernel) remove(c *nl.Conn, w *nft.Conn) error {
	if exists, err := w.Exists(); !exists && !k.zeroed { // then the sysctls are not ours
		return err
	}
	if err := w.Remove(); err != nil {
		return err
	}

	err := errors.Join(replaceTimeouts(c, atOnce, defaultTimeout), k.unpin(c))
	k.zeroed = err != nil
	return err
}

// These are the limits of the pause between two readings of the links.
const (
	shortestPause = time.Second
	longestPause  = time.Minute
)

// watch calls update after changes of links, and drift after changes of the table or the sysctls, until ctx ends.
func (k *kernel) watch(ctx context.Context, update func() error, drift func()) error {
	k.view.Store(nl.ViewOf(ctx))
	changed := make(chan struct{}, 1)
	err := wait.Together(ctx,
		func(ctx context.Context) error { return k.keeper.Watch(ctx, drift) },
		func(ctx context.Context) error { return k.watchLinks(ctx, changed) },
		func(ctx context.Context) error { return k.updateAfter(ctx, changed, update) },
		func(ctx context.Context) error { return k.poll(ctx, update, drift) })
	if err != nil {
		return fmt.Errorf("watch the flowtable: %w", err)
	}
	return nil
}

func (k *kernel) watchLinks(ctx context.Context, changed chan<- struct{}) error {
	return netns.Within(k.NetNS, func() error {
		return nl.Watch(ctx, nil, []nl.EventKind{nl.LinkEvent, nl.AddrEvent}, func([]nl.Event) {
			wait.Notify(changed)
		})
	})
}

// updateAfter calls update after each change, and then again with growing pauses, because address changes inside a pod
// cause no events on the host.
func (k *kernel) updateAfter(ctx context.Context, changed <-chan struct{}, update func() error) error {
	pause, failures := longestPause, 0
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
			pause = 2 * shortestPause
		case <-time.After(pause - shortestPause):
			pause = min(2*pause, longestPause)
		}

		err := update()
		failures++
		if err == nil {
			failures = 0
		}
		if failures == 5 { // pods that come and go interrupt single dumps
			k.Log.Warn("new pods are not offloaded", "error", err)
		}

		wait.Sleep(ctx, shortestPause)
	}
}

// poll calls update when the constraints change, and drift while the sysctls of a wanted flowtable differ.
func (k *kernel) poll(ctx context.Context, update func() error, drift func()) error {
	for wait.Tick(ctx, time.Second) {
		var drifted, changed bool
		_ = k.open(func(c *nl.Conn, w *nft.Conn) error { // updateAfter logs a lasting error
			drifted = k.wanted().table.Active && !expiresAtOnce(c)
			current, err := k.readConstraints(c, w)
			changed = err == nil && k.known != nil && !current.equal(*k.known)
			return err
		})

		if changed {
			_ = update() // repeated in a second
		}
		if drifted {
			drift()
		}
	}
	return nil
}

// open runs a function with rtnetlink and nftables connections to the network namespace. Calls are serialized.
func (k *kernel) open(do func(*nl.Conn, *nft.Conn) error) error {
	return k.keeper.Do(func(w *nft.Conn) error {
		c, err := nl.Open()
		if err != nil {
			return err
		}
		defer c.Close()

		return do(c, w)
	})
}
