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
	conn *Conn  // nil: it could not be opened
	ns   uint64 // inode of the network namespace

	mu       sync.Mutex
	watchers map[*watcher]chan struct{}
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
		generation, err := p.conn.Generation()
		p.mu.Lock()
		for w, behind := range p.watchers {
			if err != nil || !w.hasSeen(generation) {
				wait.Notify(behind)
			}
		}
		p.mu.Unlock()
	}
	return nil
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
