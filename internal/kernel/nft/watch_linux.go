package nft

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/wait"
)

const (
	// After reading a whole table, a watcher pauses for pausePerByte times its size, up to longestPause. That is a few
	// hundred times as long as the read.
	pausePerByte = 4 * time.Microsecond
	longestPause = 10 * time.Second
)

// A watcher notices changes of one table by other programs. It reads only this table, and only after a commit of
// another program: its outline (see readOutline) at most five times a second, and all of it as often as its size
// allows.
type watcher struct {
	conn   *Conn
	writer *Conn  // whose commits are ignored
	ns     uint64 // inode of the network namespace
	seed   maphash.Seed
	own    *commits // shared with the other watchers of a [Poller]
	trusts bool     // see [Keeper.TrustSignatures]

	mu              sync.Mutex
	knownGeneration uint32 // the last generation that needs no further read
	written         bool   // this program has changed the table since the last whole read

	// Only poll uses these fields.
	outline, content uint64    // digests
	chains           []string  // of the last read; empty ones are not found otherwise
	sentinel         string    // a chain with a hook, whose rules belong to the outline
	pausedUntil      time.Time // the end of the pause
}

// Watch calls changed at its start, and when another program may have changed the table. It returns nil when ctx ends.
// On a host without nftables it only waits, because each Do reports that.
func (k *Keeper) Watch(ctx context.Context, changed func()) error {
	var w *watcher
	err := netns.Within(k.netNS, func() (err error) {
		w, err = openWatcher(k.family, k.name)
		return err
	})
	if errors.Is(err, errors.ErrUnsupported) {
		<-ctx.Done()
		return nil
	}
	if err != nil {
		return fmt.Errorf("watch nftables: %w", err)
	}
	defer w.close()

	next := func() bool { return wait.Tick(ctx, pollInterval) }
	if p, ok := ctx.Value(pollerKey{}).(*Poller); ok && p.ns == w.ns {
		w.own, w.trusts = &p.own, k.trusts
		behind := p.add(w)
		defer p.remove(w)
		next = func() bool {
			select {
			case <-ctx.Done():
				return false
			case <-behind:
				return true
			}
		}
	}

	k.setWatcher(w)
	defer k.setWatcher(nil)

	k.Wrote()
	w.poll()
	changed()

	for next() {
		if w.poll() {
			changed()
		}
	}
	return nil
}

func (k *Keeper) setWatcher(w *watcher) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.watcher.Store(w)
}

// Adopt makes Watch treat the commits of another Conn of the table like those of Do. Call it in the Conn's namespace.
func (k *Keeper) Adopt(c *Conn) {
	w := k.watcher.Load()
	if ns, err := currentNamespace(); err == nil && w != nil && w.ns == ns {
		c.watcher = w
	}
}

// Wrote notes that the table was changed without the Conn of Do; call it after the change. Otherwise Watch would miss a
// change that restores the content of its last read, such as the second removal of the table.
func (k *Keeper) Wrote() {
	if w := k.watcher.Load(); w != nil {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.written = true
		w.knownGeneration = 0 // the watcher may have seen that change already; the kernel skips generation 0
	}
}

// openWatcher opens a watcher in the namespace of the calling thread.
func openWatcher(family byte, table string) (w *watcher, err error) {
	w = &watcher{seed: maphash.MakeSeed(), own: &commits{}}
	if w.ns, err = currentNamespace(); err != nil {
		return nil, err
	}

	if w.conn, err = Open(nil, family, table); err != nil {
		return nil, err
	}
	if w.writer, err = Open(nil, family, table); err != nil {
		w.conn.Close()
		return nil, err
	}

	w.writer.watcher = w
	return w, nil
}

func (w *watcher) close() {
	w.writer.Close()
	w.conn.Close()
}

// commit runs a transaction on the watched table, and notes its generation. If that is unknown, the commit counts as
// another program's.
func (w *watcher) commit(b *Batch) error {
	w.own.underWay.Lock()
	defer w.own.underWay.Unlock()
	w.mu.Lock()
	defer w.mu.Unlock()

	w.written = true
	before, err := b.sendNumbered()
	if err != nil || before == 0 {
		return err
	}

	// A transaction that changes nothing starts no generation.
	if after, _ := b.conn.Generation(); after > before {
		w.own.add(before+1, w)
		w.skipOwn()
	}
	return nil
}

// skipOwn advances the known generation up to the next commit of another program. The caller holds w.mu.
func (w *watcher) skipOwn() (known uint32) {
	for w.knownGeneration != 0 && w.own.harmless(w.knownGeneration+1, w) {
		w.knownGeneration++
	}
	return w.knownGeneration
}

// hasSeen reports whether the watcher is up to date with a generation of the ruleset.
func (w *watcher) hasSeen(generation uint32) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return generation == w.skipOwn()
}

// poll reports whether the table may have changed.
func (w *watcher) poll() bool {
	w.mu.Lock()
	generation, err := w.conn.Generation()
	known := w.skipOwn()
	w.mu.Unlock()
	if err != nil || generation == known {
		return false
	}

	if time.Now().Before(w.pausedUntil) && w.readOutline() == w.outline {
		return false // the generation stays unknown, so the whole read follows the pause
	}

	w.mu.Lock()
	written := w.written
	w.knownGeneration, w.written = generation, false
	w.mu.Unlock()

	before := w.content
	receivedBefore := w.conn.socket.Received
	if w.content, err = w.readContent(); err != nil {
		w.mu.Lock()
		w.written = true
		w.mu.Unlock()
	}

	pause := time.Duration(w.conn.socket.Received-receivedBefore) * pausePerByte
	w.pausedUntil = time.Now().Add(min(pause, longestPause))
	return written || err != nil || w.content != before
}

// readOutline returns a digest that changes when the table is removed, replaced, flushed or switched off.
func (w *watcher) readOutline() uint64 {
	table, _ := w.conn.Header() // the whole read reports errors
	var rules []Rule
	if w.sentinel != "" {
		rules, _ = w.conn.Rules(w.sentinel)
	}
	return w.sum(table.Handle, table.Dormant, len(rules))
}

// readContent returns a digest of the whole table, and renews the outline. The order of elements varies,
// so it adds up digests.
func (w *watcher) readContent() (digest uint64, err error) {
	table, err := w.conn.Header()
	w.sentinel = ""
	w.outline = w.sum(table.Handle, table.Dormant, 0)
	if !table.Exists {
		return w.outline, err
	}

	sets, err := w.conn.List(unix.NFT_MSG_GETSET)
	if err != nil {
		return 0, err
	}

	var targets []string
	for _, s := range sets {
		if IsDynamic(s.Attrs) {
			continue // packets fill it
		}
		name := s.Get(unix.NFTA_SET_NAME).Text()
		lists, err := w.conn.List(unix.NFT_MSG_GETSETELEM, setName(name))
		if err != nil {
			return 0, err
		}

		var elements uint64
		jumps := decodeSetType(s.Attrs).Jumps
		for element := range eachElement(lists) {
			elements += maphash.Bytes(w.seed, element)
			if jumps {
				targets = append(targets, decodeElement(element).Jump)
			}
		}
		digest += w.sum(name, elements)
	}

	chains, err := w.conn.readChains(slices.Concat(targets, w.chains)...)
	if len(chains) > 0 {
		w.chains = slices.Collect(maps.Keys(chains))
	}

	for name, c := range chains {
		digest += w.sum(name, c.Hook, c.Drops)
		for i, r := range c.Rules {
			digest += w.sum(name, i, r.Comment) ^ maphash.Bytes(w.seed, r.digest[:])
		}
		if c.Hook != (Hook{}) && len(c.Rules) > len(chains[w.sentinel].Rules) {
			w.sentinel = name
		}
	}

	w.outline = w.sum(table.Handle, table.Dormant, len(chains[w.sentinel].Rules))
	return digest + w.sum(table.Handle, table.Dormant), err
}

func (w *watcher) sum(values ...any) uint64 { return maphash.String(w.seed, fmt.Sprintln(values...)) }
