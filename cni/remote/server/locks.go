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
// other requests: behind one hanging handler it would stop the whole network.
type keyLocks struct {
	mu    sync.Mutex
	taken map[wire.Key]chan struct{} // closed at the release of the lock
}

func (t *keyLocks) take(ctx context.Context, key wire.Key) error {
	for {
		ended := t.try(key)
		if ended == nil {
			return nil
		}
		select {
		case <-ended:
		case <-ctx.Done():
			return fmt.Errorf("wait for the end of an earlier request: %w", ctx.Err())
		}
	}
}

// try takes the lock and returns nil, or returns the channel of a conflicting lock.
func (t *keyLocks) try(key wire.Key) <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()
	for other, ended := range t.taken {
		if other == key ||
			other.Network == key.Network && (other.Attachment == wholeNetwork || key.Attachment == wholeNetwork) {
			return ended
		}
	}
	if t.taken == nil {
		t.taken = map[wire.Key]chan struct{}{}
	}
	t.taken[key] = make(chan struct{})
	return nil
}

func (t *keyLocks) end(key wire.Key) {
	t.mu.Lock()
	defer t.mu.Unlock()
	close(t.taken[key])
	delete(t.taken, key)
}
