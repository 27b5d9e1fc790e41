package server

import (
	"context"
	"fmt"
	"sync"

	"github.com/cnikit/cnikit/cni/remote/internal/wire"
)

// wholeNetwork is the attachment in the key of a GC.
const wholeNetwork = "*"

// keyLocks lets one request run for each attachment, or one GC for the network. A waiting GC does not delay
// other requests; otherwise one hung handler could stall the whole network.
type keyLocks struct {
	mu    sync.Mutex
	taken map[wire.Key]chan struct{} // each channel is closed when its lock is released
}

func (t *keyLocks) lock(ctx context.Context, key wire.Key) error {
	for {
		ended := t.tryLock(key)
		if ended == nil {
			return nil
		}

		select {
		case <-ended:
		case <-ctx.Done():
			return fmt.Errorf("wait for an earlier request to finish: %w", ctx.Err())
		}
	}
}

// tryLock takes the lock and returns nil, or returns the channel of a conflicting lock.
func (t *keyLocks) tryLock(key wire.Key) <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()

	for other, ended := range t.taken {
		eitherIsGC := other.Attachment == wholeNetwork || key.Attachment == wholeNetwork
		if other == key || (eitherIsGC && other.Network == key.Network) {
			return ended
		}
	}

	if t.taken == nil {
		t.taken = map[wire.Key]chan struct{}{}
	}
	t.taken[key] = make(chan struct{})
	return nil
}

func (t *keyLocks) unlock(key wire.Key) {
	t.mu.Lock()
	defer t.mu.Unlock()
	close(t.taken[key])
	delete(t.taken, key)
}
