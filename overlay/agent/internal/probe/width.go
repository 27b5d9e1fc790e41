package probe

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/overlay"
)

const (
	maxMeasured = 10 // paths, so that the pings do not congest a slow link
	maxRounds   = 100
	roundTime   = 100 * time.Millisecond

	// confirmations is how many replies of one size, with no larger one, prove it to be the limit. Each round also
	// sends a larger packet, so at any rate of random loss the odds of a false limit are one in a million.
	confirmations = 20
)

// A Width is the size of the largest packet that passes between this node and a peer.
type Width struct {
	Node  string
	Bytes int // 0: too many pings are lost to tell
}

// Narrow sends MTU-sized packets over the pod network, and measures the path MTU of some paths that lose them. It
// returns those below mtu, the narrowest first and the unknown ones last.
func Narrow(ctx context.Context, self overlay.Peer, peers []overlay.Peer, mtu int) (found []Width) {
	var p Prober
	var probes sync.WaitGroup
	results := make(chan Width, maxMeasured)
	turns := make(chan struct{}, maxMeasured) // never drained, so it limits the total

	for _, peer := range peers {
		for _, on := range podPaths(self, peer) {
			probes.Go(func() {
				if p.answers(ctx, on, mtu) {
					return
				}
				select {
				case turns <- struct{}{}:
					results <- Width{Node: peer.Name, Bytes: measure(ctx, on, mtu)}
				default:
				}
			})
		}
	}
	probes.Wait()
	close(results)

	for w := range results {
		if w.Bytes < mtu {
			found = append(found, w)
		}
	}
	slices.SortFunc(found, func(a, b Width) int {
		return cmp.Or(cmp.Compare(cmp.Or(a.Bytes, mtu), cmp.Or(b.Bytes, mtu)), cmp.Compare(a.Node, b.Node))
	})
	return found
}

// measure returns the path MTU, up to mtu, or 0 if it cannot tell.
func measure(ctx context.Context, on path, mtu int) int {
	e, err := openEcho(on, mtu)
	if err != nil {
		return 0
	}
	defer e.close()
	return largestPassing(ctx, mtu, e.exchange)
}

// largestPassing returns the largest size up to mtu that gets a reply, or 0 if it cannot tell. Only a reply moves the
// search on, so lost and late packets delay it but do not mislead it.
func largestPassing(ctx context.Context, mtu int, exchange func(sizes []int) (replies []int)) int {
	passes, confirmed := smallPacket, 0
	for round := 0; round < maxRounds && ctx.Err() == nil; round++ {
		sizes := []int{mtu}
		for step := 1; passes+step < mtu; step *= 4 {
			sizes = append(sizes, passes+step)
		}

		// The known size goes last, so that a full queue or a rate limit does not favor it.
		for _, size := range exchange(append(sizes, passes)) {
			if size > passes {
				passes, confirmed = size, 0
			} else if size == passes {
				confirmed++
			}
		}

		if passes == mtu || confirmed >= confirmations {
			return passes
		}
	}
	return 0
}
