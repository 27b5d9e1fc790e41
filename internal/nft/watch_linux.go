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
)

const (
	// pollInterval is the time between two requests for the generation of the ruleset.
	pollInterval = 200 * time.Millisecond

	// After it has read a whole table, a Watcher pauses for pausePerByte of its size, which is some hundred times the time of the
	// read, but for longestPause at most.
	pausePerByte = 4 * time.Microsecond
	longestPause = 10 * time.Second
)

// A Watcher notices changes of one table by other programs. It reads only this table, and only after a commit of another program:
// its outline five times a second at most, and all of it as often as its size allows.
//
// It polls, because a listener harms the host: while any socket is in the group NFNLGRP_NFTABLES, the kernel keeps 8 kB for each
// changed object of any table until the end of the commit.
type Watcher struct {
	reader *Reader
	seed   maphash.Seed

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
	r, err := ReadTable(nil, family, table)
	if err != nil {
		return nil, err
	}
	return &Watcher{reader: r, seed: maphash.MakeSeed()}, nil
}

// Watcher opens a watcher that ignores the commits of w, in the namespace of the calling thread. Call it before the first write.
func (w *Writer) Watcher() (_ *Watcher, err error) {
	w.watcher, err = WatchTable(w.family, w.table)
	return w.watcher, err
}

// Close closes the watcher, after Run has returned.
func (w *Watcher) Close() { w.reader.Close() }

// Wrote notes that the table was changed without the Writer; call it after the change. Otherwise the watcher would miss a change that
// restores the content of its last read, such as the second removal of the table.
func (w *Watcher) Wrote() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.written, w.known = true, 0 // the watcher may have seen that change already; the kernel skips generation 0
}

// commit runs a transaction of the Writer, and skips its generation unless another commit came between.
func (w *Watcher) commit(c *conn, requests []byte) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.written = true
	before, _ := c.generation() // after an error the commit counts as foreign
	if err := c.transact(requests); err != nil {
		return err
	}
	if after, _ := c.generation(); before == w.known && after == before+1 {
		w.known = after
	}
	return nil
}

// Run calls changed at its start, and when another program may have changed the table, until ctx ends. It does not return errors:
// the observation that changed causes reports them.
func (w *Watcher) Run(ctx context.Context, changed func()) {
	w.Wrote()
	w.poll()
	changed()
	for {
		// All watchers of a process wake it at the same time.
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(time.Now().Truncate(pollInterval).Add(pollInterval))):
		}
		if w.poll() {
			changed()
		}
	}
}

// poll reports whether the table may have changed.
func (w *Watcher) poll() bool {
	w.mu.Lock()
	now, err := w.reader.conn.generation()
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
	before, start := w.content, w.reader.conn.received
	if w.content, err = w.readContent(); err != nil {
		w.mu.Lock()
		w.written = true
		w.mu.Unlock()
	}
	w.rested = time.Now().Add(min(time.Duration(w.reader.conn.received-start)*pausePerByte, longestPause))
	return written || err != nil || w.content != before
}

// readOutline returns a digest that changes when the table is removed, replaced, flushed or switched off.
func (w *Watcher) readOutline() uint64 {
	table, _ := w.reader.header() // the whole read reports errors
	var rules []Entry
	if w.sentinel != "" {
		rules, _ = w.reader.Rules(w.sentinel)
	}
	return w.sum(table.handle, table.dormant, len(rules))
}

// readContent returns a digest of the whole table, and renews the outline. The order of elements varies, so it adds up digests.
func (w *Watcher) readContent() (digest uint64, err error) {
	table, err := w.reader.header()
	w.sentinel, w.outline = "", w.sum(table.handle, table.dormant, 0)
	if !table.exists {
		return w.outline, err
	}
	sets, err := w.reader.setHeaders()
	if err != nil {
		return 0, err
	}
	var targets []string
	for _, s := range sets {
		if number(s.attrs[unix.NFTA_SET_FLAGS])&(unix.NFT_SET_EVAL|unix.NFT_SET_TIMEOUT) != 0 {
			continue // packets fill it
		}
		name := s.text(unix.NFTA_SET_NAME)
		lists, err := w.reader.ask(unix.NFT_MSG_GETSETELEM, unix.NLM_F_DUMP, w.reader.inSet(name))
		if err != nil {
			return 0, err
		}
		digest += w.sum(name, w.sumElements(lists))
		if number(s.attrs[unix.NFTA_SET_DATA_TYPE]) == unix.NFT_DATA_VERDICT {
			eachElement(lists, func(element []byte) { targets = append(targets, decodeMember(element).Jump) })
		}
	}
	chains, err := w.reader.chains(slices.Concat(targets, w.chains)...)
	if len(chains) > 0 {
		w.chains = slices.Collect(maps.Keys(chains))
	}
	for name, c := range chains {
		digest += w.sum(name, c.Hook, c.drops)
		for i, l := range c.Lines {
			digest += w.sum(name, i, l.comment) ^ maphash.Bytes(w.seed, l.digest[:])
		}
		if c.Hook != NoHook && len(c.Lines) > len(chains[w.sentinel].Lines) {
			w.sentinel = name
		}
	}
	w.outline = w.sum(table.handle, table.dormant, len(chains[w.sentinel].Lines))
	return digest + w.sum(table.handle, table.dormant), err
}

func (w *Watcher) sum(values ...any) uint64 { return maphash.String(w.seed, fmt.Sprintln(values...)) }

func (w *Watcher) sumElements(lists []message) (digest uint64) {
	eachElement(lists, func(element []byte) { digest += maphash.Bytes(w.seed, element) })
	return digest
}
