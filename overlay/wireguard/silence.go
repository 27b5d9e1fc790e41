package wireguard

import (
	"fmt"
	"sync"
	"time"

	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/overlay"
)

// answerTimeout is how long a peer without a session has to answer. A peer that fails under traffic is therefore
// reported four minutes after its last handshake.
const answerTimeout = time.Minute

// silences tells idle peers from those that do not answer. Both lack a session, but the device only sends to the
// latter: its transmit counter includes handshake attempts. The zero value is ready for concurrent use.
type silences struct {
	mu    sync.Mutex
	peers map[wgtypes.Key]silentPeer // those without a session
}

// A silentPeer tracks the transmit counter of a peer that has no session.
type silentPeer struct {
	sent        int64     // bytes
	first, last time.Time // when sent first and last changed; zero: the peer is idle
	unanswered  bool
}

// observe takes the device's peers, and reports whether the set of unanswered peers has changed. It returns those
// that WireGuard has given up on: without another attempt, they would stay unanswered after a repair.
func (s *silences) observe(peers []wgtypes.Peer, now time.Time) (retry []wgtypes.Key, changed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	next := map[wgtypes.Key]silentPeer{}
	for _, p := range peers {
		before, known := s.peers[p.PublicKey]
		if now.Sub(p.LastHandshakeTime) < sessionLifetime {
			changed = changed || before.unanswered
			continue
		}

		after := before
		after.sent = p.TransmitBytes
		if known && after.sent != before.sent {
			after.last = now
		}
		if after.first.IsZero() {
			after.first = after.last
		}

		after.unanswered = !after.first.IsZero() && now.Sub(after.first) >= answerTimeout
		if after.unanswered && now.Sub(after.last) >= answerTimeout {
			retry = append(retry, p.PublicKey)
		}

		changed = changed || after.unanswered != before.unanswered
		next[p.PublicKey] = after
	}

	s.peers = next
	return retry, changed
}

// unanswered returns the keys of the peers that do not answer.
func (s *silences) unanswered() map[wgtypes.Key]bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	keys := map[wgtypes.Key]bool{}
	for key, p := range s.peers {
		if p.unanswered {
			keys[key] = true
		}
	}
	return keys
}

func noHandshake(p peer) overlay.Problem {
	fix := "it can reach this node"
	if p.Endpoint.IsValid() {
		fix = fmt.Sprintf("firewalls allow UDP to %v", p.Endpoint)
	}

	return overlay.Problem{
		Node: p.Node, Kind: NoHandshake,
		Message: fmt.Sprintf("node %q: does not answer handshakes, so packets for its pods are lost; "+
			"check that it is up and has this node's key, and that %s", p.Node, fix),
	}
}
