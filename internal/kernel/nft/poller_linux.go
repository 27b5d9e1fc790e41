package nft

import (
	"context"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/wait"
)

// pollInterval is the time between two requests for the generation of the ruleset.
const pollInterval = 200 * time.Millisecond

// A Poller asks for the generation of the ruleset on behalf of all watchers of a program, and wakes those that are
// behind. Without one, each watcher asks for itself.
//
// It polls, because a listener harms the host: while any socket is in the group NFNLGRP_NFTABLES, the kernel keeps 8 kB
// for each changed object of any table until the end of the commit.
type Poller struct {
	conn *Conn   // nil: it could not be opened
	ns   uint64  // inode of the network namespace
	own  commits // of all its watchers

	mu         sync.Mutex
	watchers   map[*watcher]chan struct{}
	generation uint32 // at the last poll
}

type pollerKey struct{}

// SharePoller returns a context whose watchers in the namespace of the calling thread share a poller, which the caller
// must run. If nftables cannot be opened, it returns ctx, and the watchers report the cause.
func SharePoller(ctx context.Context) (context.Context, *Poller) {
	ns, err := currentNamespace()
	if err != nil {
		return ctx, &Poller{}
	}
	conn, err := Open(nil, 0, "")
	if err != nil {
		return ctx, &Poller{}
	}

	p := &Poller{conn: conn, ns: ns, watchers: map[*watcher]chan struct{}{}}
	return context.WithValue(ctx, pollerKey{}, p), p
}

func currentNamespace() (inode uint64, err error) {
	ns, err := netns.Current()
	if err != nil {
		return 0, err
	}
	return ns.Inode(), ns.Close()
}

// Run polls until ctx ends, then closes the poller and returns nil.
func (p *Poller) Run(ctx context.Context) error {
	if p.conn == nil {
		return nil
	}
	defer p.conn.Close()

	for wait.Tick(ctx, pollInterval) {
		p.poll()
	}
	return nil
}

// poll wakes the watchers that are behind.
func (p *Poller) poll() {
	p.own.underWay.Lock()
	defer p.own.underWay.Unlock()

	generation, err := p.conn.Generation()

	p.mu.Lock()
	defer p.mu.Unlock()

	if err == nil {
		p.noteSigned(p.generation, generation)
		p.generation = generation
	}
	for w, behind := range p.watchers {
		if err != nil || !w.hasSeen(generation) {
			wait.Notify(behind)
		}
	}
}

// add returns the channel that wakes a watcher.
func (p *Poller) add(w *watcher) <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.watchers[w] = make(chan struct{}, 1)
	return p.watchers[w]
}

func (p *Poller) remove(w *watcher) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.watchers, w)
}

// commits remembers through which watcher this program made each of its last commits. A commit changes only that
// watcher's table, so the others need not read theirs.
type commits struct {
	// underWay is held until a commit is recorded, so that the poller cannot mistake it for another program's. Waiting
	// delays no repair, because the kernel runs one commit at a time.
	underWay sync.Mutex

	mu   sync.Mutex
	last [256]commit // by generation
}

type commit struct {
	generation uint32
	by         *watcher
}

func (c *commits) add(generation uint32, by *watcher) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last[uint8(generation)] = commit{generation, by}
}

func (c *commits) has(generation uint32) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.last[uint8(generation)].generation == generation
}

// harmless reports whether a generation is known to come from w itself, or from a change of another table.
func (c *commits) harmless(generation uint32, w *watcher) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	last := c.last[uint8(generation)]
	if last.by == nil || last.generation != generation {
		return false
	}
	return last.by == w || last.by.conn.Family != w.conn.Family || last.by.conn.Name != w.conn.Name
}
