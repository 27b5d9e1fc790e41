package probe

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync"
	"syscall"

	"github.com/cnikit/cnikit/overlay"
)

// Sample returns up to 20 peers, spread over the list from an offset.
func Sample(peers []overlay.Peer, offset int) []overlay.Peer {
	sample := make([]overlay.Peer, min(len(peers), 20))
	for i := range sample {
		sample[i] = peers[(offset+i*len(peers)/len(sample))%len(peers)]
	}
	return sample
}

// Reach returns the peers that answer over the pod network, and those that answer only on the underlay. Unlike
// [Silent], it also works where pings are filtered or not permitted.
func Reach(ctx context.Context, self overlay.Peer, peers []overlay.Peer) (reached, blocked []overlay.Peer) {
	var p Prober
	silent := func(on path) bool { return !answersTCP(ctx, on) && !p.answers(ctx, on, smallPacket) }

	byPods := ask(peers, func(peer overlay.Peer) bool { return !slices.ContainsFunc(podPaths(self, peer), silent) })
	up := ask(peers, func(peer overlay.Peer) bool {
		return byPods[peer.Name] || !silent(path{self.Underlay, peer.Underlay})
	})

	for _, peer := range peers {
		if byPods[peer.Name] {
			reached = append(reached, peer)
		} else if up[peer.Name] {
			blocked = append(blocked, peer)
		}
	}
	return reached, blocked
}

// answersTCP dials the discard port. Even a refusal proves that both directions work.
func answersTCP(ctx context.Context, on path) bool {
	const discardPort = 9
	dialer := net.Dialer{Timeout: probeTimeout, LocalAddr: &net.TCPAddr{IP: on.from.AsSlice()}}
	conn, err := dialer.DialContext(ctx, "tcp", netip.AddrPortFrom(on.to, discardPort).String())
	if err == nil {
		_ = conn.Close() // nothing was written
	}
	return err == nil || errors.Is(err, syscall.ECONNREFUSED)
}

// ask runs a test for all peers at once, and returns the results by name.
func ask(peers []overlay.Peer, test func(overlay.Peer) bool) map[string]bool {
	results := make([]bool, len(peers))
	var running sync.WaitGroup
	for i, peer := range peers {
		running.Go(func() { results[i] = test(peer) })
	}
	running.Wait()

	byName := make(map[string]bool, len(peers))
	for i, peer := range peers {
		byName[peer.Name] = results[i]
	}
	return byName
}
