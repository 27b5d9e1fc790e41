package nft

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// A Keeper opens and watches one table for a long-running program. It is safe for concurrent use, and holds sockets
// only while Do or Watch runs.
type Keeper struct {
	netNS  string
	family byte
	name   string

	watcher atomic.Pointer[Watcher] // nil unless Watch runs

	mu   sync.Mutex
	conn *Conn // the watcher ignores its commits; nil unless Watch runs
}

// NewKeeper returns the keeper of a table, which need not exist, in the network namespace at a path. With an empty path
// its methods use the namespace of the calling thread.
func NewKeeper(netNS string, family byte, name string) *Keeper {
	return &Keeper{netNS: netNS, family: family, name: name}
}

// Do calls fn with the table, inside its namespace, one call at a time. Watch does not report the commits of this Conn.
func (k *Keeper) Do(fn func(*Conn) error) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	return netns.Within(k.netNS, func() error {
		if k.conn != nil {
			return fn(k.conn)
		}
		conn, err := Open(nil, k.family, k.name)
		if err != nil {
			return err
		}
		defer conn.Close()
		return fn(conn)
	})
}

// Wrote notes that the table was changed without the Conn of Do; see [Watcher.Wrote].
func (k *Keeper) Wrote() {
	if w := k.watcher.Load(); w != nil {
		w.Wrote()
	}
}

// Watch calls changed at its start, and when another program may have changed the table. It returns nil when ctx ends.
// On a host without nftables it only waits, because each Do reports that.
func (k *Keeper) Watch(ctx context.Context, changed func()) error {
	var conn *Conn
	var watcher *Watcher
	err := netns.Within(k.netNS, func() (err error) {
		if conn, err = Open(nil, k.family, k.name); err != nil {
			return err
		}
		if watcher, err = conn.Watcher(); err != nil {
			conn.Close()
		}
		return err
	})
	if errors.Is(err, errors.ErrUnsupported) {
		<-ctx.Done()
		return nil
	}
	if err != nil {
		return fmt.Errorf("watch nftables: %w", err)
	}
	defer watcher.Close()
	defer conn.Close()
	k.use(conn, watcher)
	defer k.use(nil, nil)
	watcher.Run(ctx, changed)
	return nil
}

func (k *Keeper) use(conn *Conn, watcher *Watcher) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.conn = conn
	k.watcher.Store(watcher)
}

// Repair writes the difference between two states of the table. If another program has changed the table meanwhile, it
// reads it again, and as the last resort replaces it.
func (c *Conn) Repair(have, want Table) error {
	if c.Update(have, want) == nil {
		return nil
	}
	have, err := c.Read()
	if err != nil {
		return err
	}
	if c.Update(have, want) == nil {
		return nil
	}
	return c.Update(Table{}, want)
}
