package flowtable

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/reconcile"
)

// kernel is the store of the table, the sysctls and the entries of the bridge.
type kernel struct {
	Config
	wanted func() layout
	refuse func(error) // the kernel lacks a feature that only a write reveals

	mu     sync.Mutex
	writer *nft.Conn    // watch ignores its commits; nil unless watch runs
	zeroed bool         // the timeouts are ours, even if a firewall reload has removed the table since
	known  *constraints // of the last complete readHost
}

var _ reconcile.Store[string, layout] = (*kernel)(nil)

func (k *kernel) probe() error {
	return k.open(func(c *nl.Conn, w *nft.Conn) error {
		empty, _ := host{}.layout(network{})
		if err := w.TryWithFlowtable(empty.table, flowtableName); err != nil {
			return err
		}
		_, err := c.Sysctl(timeouts()[0]) // the trial has loaded the modules
		if errors.Is(err, nl.ErrNotFound) {
			return fmt.Errorf("%w (%w)", errors.ErrUnsupported, err)
		}
		return err
	})
}

// Observe implements [reconcile.Store]. A wanted link that has ended counts as a device, because the end of a pod is
// not drift.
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
		for _, l := range want.links {
			if slices.Contains(f.Devices, l.name) && isPinned(c, l) || hasEnded(c, l) {
				have.links = append(have.links, l)
			}
		}
		unwanted := func(name string) bool {
			return !slices.ContainsFunc(want.links, func(l link) bool { return l.name == name })
		}
		have.flawed = f.Priority != last || slices.ContainsFunc(f.Devices, unwanted) || !expiresAtOnce(c)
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
		err = write(c, w, want)
		if errors.Is(err, unix.EOPNOTSUPP) {
			k.refuse(err)
			return k.remove(c, w)
		}
		return err
	})
}

// write leaves out the links that end meanwhile.
func write(c *nl.Conn, w *nft.Conn, want layout) error {
	for links := slices.Clone(want.links); ; {
		f := nft.Flowtable{Name: flowtableName, Priority: last}
		var err error
		for _, l := range links {
			f.Devices, err = append(f.Devices, l.name), errors.Join(err, pin(c, l))
		}
		if err == nil {
			err = w.UpdateWithFlowtable(want.table, f)
		}
		if err == nil {
			return nil
		}
		if links = slices.DeleteFunc(links, func(l link) bool { return hasEnded(c, l) }); len(links) == len(f.Devices) {
			return err
		}
	}
}

// Delete implements [reconcile.Store].
func (k *kernel) Delete(context.Context, string, layout) error { return k.open(k.remove) }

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

// These are the limits of the pause between two looks at the links.
const (
	shortestPause = time.Second
	longestPause  = time.Minute
)

// watch calls look after changes of links, and drift after changes of the table or the sysctls, until ctx ends.
func (k *kernel) watch(ctx context.Context, look func() error, drift func()) error {
	var events *nl.Subscription
	var w *nft.Conn
	var watcher *nft.Watcher
	err := k.inside(func() (err error) {
		if w, err = nft.Open(nil, unix.NFPROTO_INET, k.table()); err != nil {
			return err
		}
		if watcher, err = w.Watcher(); err != nil {
			return err
		}
		events, err = nl.Subscribe(nil, nl.LinkEvent, nl.AddrEvent)
		return err
	})
	if w != nil {
		defer w.Close()
	}
	if watcher != nil {
		defer watcher.Close()
	}
	if err != nil {
		return fmt.Errorf("watch the flowtable: %w", err)
	}
	defer func() { _ = events.Close() }()
	k.use(w)
	defer k.use(nil)

	var watching sync.WaitGroup
	defer watching.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	watching.Go(func() { watcher.Run(ctx, drift) })
	watching.Go(func() { k.poll(ctx, look, drift) })
	return k.followLinks(ctx, events, look)
}

// followLinks repeats each look with growing pauses, because the addresses inside a pod do not cause events here.
func (k *kernel) followLinks(ctx context.Context, events *nl.Subscription, look func() error) error {
	for pause, failures := shortestPause, 0; ; {
		if err := look(); err == nil {
			failures = 0
		} else if failures++; failures == 5 { // pods that come and go interrupt single dumps
			k.Log.Warn("new pods are not offloaded", "error", err)
		}
		waiting, cancel := context.WithTimeout(ctx, pause)
		resting := sleep(ctx, shortestPause)
		_, err := events.Receive(waiting)
		expired := waiting.Err() != nil
		cancel()
		switch {
		case !resting || ctx.Err() != nil:
			return nil
		case err == nil:
			pause = 2 * shortestPause
		case expired:
			pause = min(2*pause, longestPause)
		default:
			return fmt.Errorf("watch links: %w", err)
		}
	}
}

// poll calls look when the constraints change, and drift while the sysctls of a wanted flowtable differ.
func (k *kernel) poll(ctx context.Context, look func() error, drift func()) {
	for sleep(ctx, time.Until(time.Now().Truncate(time.Second).Add(time.Second))) { // together with the watcher
		var drifted, changed bool
		_ = k.open(func(c *nl.Conn, w *nft.Conn) error { // followLinks logs a lasting error
			drifted = k.wanted().table.Active && !expiresAtOnce(c)
			now, err := k.readConstraints(c, w)
			changed = err == nil && k.known != nil && !now.equal(*k.known)
			return err
		})
		if changed {
			_ = look() // repeated in a second
		}
		if drifted {
			drift()
		}
	}
}

// sleep reports false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}

func (k *kernel) use(w *nft.Conn) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.writer = w
}

// open runs a function with the links and the table of the network namespace.
func (k *kernel) open(do func(*nl.Conn, *nft.Conn) error) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.inside(func() error {
		c, err := nl.Open()
		if err != nil {
			return err
		}
		defer c.Close()
		if k.writer != nil {
			return do(c, k.writer)
		}
		w, err := nft.Open(nil, unix.NFPROTO_INET, k.table())
		if err != nil {
			return err
		}
		defer w.Close()
		return do(c, w)
	})
}

func (k *kernel) inside(do func() error) error { return netns.Within(k.NetNS, do) }
