package nft

import (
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
	trusts bool

	mu      sync.Mutex              // orders the calls of Do, and the end of Watch
	watcher atomic.Pointer[watcher] // nil unless Watch runs
}

// NewKeeper returns the keeper of a table, which need not exist, in the network namespace at a path. With an empty path
// its methods use the namespace of the calling thread.
func NewKeeper(netNS string, family byte, name string) *Keeper {
	return &Keeper{netNS: netNS, family: family, name: name}
}

// TrustSignatures makes the watchers that share a poller skip the signed commits of this table. Call it before Watch.
func (k *Keeper) TrustSignatures() { k.trusts = true }

// Do calls fn with the table, inside its namespace, one call at a time. Watch does not report the commits of this Conn.
func (k *Keeper) Do(fn func(*Conn) error) error {
	k.mu.Lock()
	defer k.mu.Unlock()

	return netns.Within(k.netNS, func() error {
		if w := k.watcher.Load(); w != nil {
			return fn(w.writer)
		}

		conn, err := Open(nil, k.family, k.name)
		if err != nil {
			return err
		}
		defer conn.Close()
		return fn(conn)
	})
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
