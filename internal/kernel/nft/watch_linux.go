package nft

import (
	"context"
	"fmt"
	"hash/maphash"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
	"github.com/cnikit/cnikit/internal/wait"
)

const (
	// After it has read a whole table, a Watcher pauses for pausePerByte of its size, which is some hundred times the time
	// of the read, but for longestPause at most.
	pausePerByte = 4 * time.Microsecond
	longestPause = 10 * time.Second
)

// A Watcher notices changes of one table by other programs. It reads only this table, and only after a commit of
// another program: its outline five times a second at most, and all of it as often as its size allows.
type Watcher struct {
	conn *Conn
	ns   uint64 // inode of the network namespace
	seed maphash.Seed

	mu      sync.Mutex
	known   uint32 // the last generation that needs no further look
	written bool   // this program has changed the table since the last whole read

	// Only Run uses these fields.
	outline, content uint64    // digests
	chains           []string  // of the last read; empty ones are not found otherwise
	sentinel         string    // a chain with a hook, whose rules belong to the outline
	rested           time.Time // the end of the pause
}

// WatchTable opens a watcher in the namespace of the calling thread.
func WatchTable(family byte, table string) (*Watcher, error) {
	ns, err := currentNamespace()
	if err != nil {
		return nil, err
	}
	c, err := Open(nil, family, table)
	if err != nil {
		return nil, err
	}
	return &Watcher{conn: c, ns: ns, seed: maphash.MakeSeed()}, nil
}

// Watcher opens a watcher that ignores the commits of c, in the namespace of the calling thread.
// Call it before the first write.
func (c *Conn) Watcher() (_ *Watcher, err error) {
	c.watcher, err = WatchTable(c.Family, c.Name)
	return c.watcher, err
}

// Close closes the watcher, after Run has returned.
func (w *Watcher) Close() { w.conn.Close() }

// Wrote notes that the table was changed without its Conn; call it after the change. Otherwise the watcher would miss a
// change that restores the content of its last read, such as the second removal of the table.
func (w *Watcher) Wrote() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.written, w.known = true, 0 // the watcher may have seen that change already; the kernel skips generation 0
}

// commit runs a transaction of the Conn, and skips its generation unless another commit came between.
func (w *Watcher) commit(c *Conn, datagram []byte) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.written = true
	before, _ := c.Generation() // after an error the commit counts as foreign
	if err := c.socket.Send(datagram); err != nil {
		return err
	}
	after, _ := c.Generation()
	if before == w.known && after == before+1 {
		w.known = after
	}
	return nil
}

// Run calls changed at its start, and when another program may have changed the table, until ctx ends.
// It does not return errors: the observation that changed causes reports them.
func (w *Watcher) Run(ctx context.Context, changed func()) {
	w.Wrote()
	w.poll()
	changed()
	next := func() bool { return wait.Tick(ctx, pollInterval) }
	if p, ok := ctx.Value(pollerKey{}).(*Poller); ok && p.ns == w.ns {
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
	for next() {
		if w.poll() {
			changed()
		}
	}
}

// hasSeen reports whether a generation of the ruleset needs no look.
func (w *Watcher) hasSeen(generation uint32) bool {
	if !w.mu.TryLock() { // a large commit must not delay the other watchers
		return false
	}
	defer w.mu.Unlock()
	return generation == w.known
}

// poll reports whether the table may have changed.
func (w *Watcher) poll() bool {
	w.mu.Lock()
	now, err := w.conn.Generation()
	known := w.known
	w.mu.Unlock()
	if err != nil || now == known {
		return false
	}
	if time.Now().Before(w.rested) && w.readOutline() == w.outline {
		return false // the generation stays unknown, so the whole read follows the pause
	}
	w.mu.Lock()
	written := w.written
	w.known, w.written = now, false
	w.mu.Unlock()
	before, start := w.content, w.conn.socket.Received
	if w.content, err = w.readContent(); err != nil {
		w.mu.Lock()
		w.written = true
		w.mu.Unlock()
	}
	w.rested = time.Now().Add(min(time.Duration(w.conn.socket.Received-start)*pausePerByte, longestPause))
	return written || err != nil || w.content != before
}

// readOutline returns a digest that changes when the table is removed, replaced, flushed or switched off.
func (w *Watcher) readOutline() uint64 {
	table, _ := w.conn.Header() // the whole read reports errors
	var rules []Rule
	if w.sentinel != "" {
		rules, _ = w.conn.Rules(w.sentinel)
	}
	return w.sum(table.Handle, table.Dormant, len(rules))
}

// readContent returns a digest of the whole table, and renews the outline. The order of elements varies,
// so it adds up digests.
func (w *Watcher) readContent() (digest uint64, err error) {
	table, err := w.conn.Header()
	w.sentinel, w.outline = "", w.sum(table.Handle, table.Dormant, 0)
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
		digest += w.sum(name, w.sumElements(lists))
		if decodeSetType(s.Attrs).Jumps {
			for element := range eachElement(lists) {
				targets = append(targets, decodeElement(element).Jump)
			}
		}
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

func (w *Watcher) sum(values ...any) uint64 { return maphash.String(w.seed, fmt.Sprintln(values...)) }

func (w *Watcher) sumElements(lists []nlmsg.Object) (digest uint64) {
	for element := range eachElement(lists) {
		digest += maphash.Bytes(w.seed, element)
	}
	return digest
}
