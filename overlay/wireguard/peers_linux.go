package wireguard

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

// perRequest is the number of peers up to which wgctrl sends one request. Beyond it, it sends one for each peer.
const perRequest = 32

func keysOf(peers []wgtypes.Peer) []wgtypes.Key {
	keys := make([]wgtypes.Key, len(peers))
	for i := range peers {
		keys[i] = peers[i].PublicKey
	}
	return keys
}

func (k *kernel) observePeers(context.Context) (map[wgtypes.Key]peer, error) {
	has, err := k.settings()
	if err != nil {
		return nil, err
	}

	seen := make(map[wgtypes.Key]peer, len(has.peers))
	for _, p := range has.peers {
		seen[p.PublicKey] = k.observedPeer(p)
	}
	k.endpoints.keepOnly(seen)
	k.hasPeers.Store(len(seen) > 0)
	return seen, nil
}

// observedPeer converts a peer of the device. An endpoint that has roamed counts as the configured one.
func (k *kernel) observedPeer(p wgtypes.Peer) peer {
	have := peerOf(p)
	if want, ok := k.wanted.peer(p.PublicKey); ok && want.Endpoint.IsValid() {
		have.Endpoint = k.endpoints.effective(p, want.Endpoint)
	}
	return have
}

// writePeers sets or removes WireGuard peers, and requests a handshake with each one that is new or had flaws.
func (k *kernel) writePeers(ctx context.Context, writes []reconcile.Write[wgtypes.Key, peer]) error {
	if _, _, err := k.requireDevice(); err != nil {
		return err
	}

	if writes[0].Op != reconcile.Remove {
		if err := k.guardBeforePeers(); err != nil {
			return fmt.Errorf("write the guard before the peers: %w", err)
		}
	}

	own, _ := parseKey(k.ownKey())
	size := perRequest
	if writes[0].Op == reconcile.Remove { // the kernel waits for the packets of each peer, and locks all links meanwhile
		size = 1
	}

	for chunk := range slices.Chunk(writes, size) {
		changes := make([]wgtypes.PeerConfig, len(chunk))
		for i, w := range chunk {
			changes[i] = changeOf(w)
		}

		err := ctx.Err()
		if err == nil {
			err = k.configure(wgtypes.Config{Peers: changes})
		}

		for i := range chunk {
			switch w := &chunk[i]; {
			case err != nil:
				w.Err = err
			case w.Op == reconcile.Remove:
				k.endpoints.forget(w.Key)
			case w.Key == own: // the device ignores such a peer
				w.Err = errors.New("node " + w.Desired.Node + " has the key of this node; rotate the key of one of the two")
			default:
				k.hasPeers.Store(true)
				k.endpoints.recordWrite(w.Key, w.Desired.Endpoint, w.Observed)
				if w.Observed == nil || w.Observed.Flaws != "" {
					k.handshaker.request(w.Key)
				}
			}
		}
	}
	return nil
}

// guardBeforePeers keeps the packets that new peers send off the underlay. After a reboot, they still send packets for
// the node's former pods, which it would pass on to its gateway. Those IPs are anywhere in the pod ranges if the node
// has joined again with other Pod CIDRs.
//
// A device that has peers may be taking over from another backend, whose packets the whole guard would drop until the
// routes are written. The elements for this node's Pod CIDRs never do.
func (k *kernel) guardBeforePeers() error {
	switch {
	case k.config.ReceiveOnly:
		return nil
	case k.hasPeers.Load():
		return k.guard.addEarly(k.wanted.ownGuard())
	default:
		return k.guard.addEarly(k.wanted.wholeGuard())
	}
}

// changeOf converts a write to a wgctrl request. It sets only the values that differ, because the endpoint may have
// roamed, and replacing the allowed IPs drops packets for a moment.
func changeOf(w reconcile.Write[wgtypes.Key, peer]) wgtypes.PeerConfig {
	change := wgtypes.PeerConfig{PublicKey: w.Key, Remove: w.Op == reconcile.Remove}
	if change.Remove {
		return change
	}

	want, have := w.Desired, peer{}
	if w.Observed != nil {
		have = *w.Observed
	}

	if want.Endpoint.IsValid() && want.Endpoint != have.Endpoint {
		change.Endpoint = net.UDPAddrFromAddrPort(want.Endpoint)
	}
	if w.Observed == nil || want.Keepalive != have.Keepalive {
		change.PersistentKeepaliveInterval = &want.Keepalive
	}
	if have.Flaws != "" {
		change.PresharedKey = &wgtypes.Key{} // the zero key removes it
	}

	for _, p := range want.Allowed {
		change.AllowedIPs = append(change.AllowedIPs, *inet.IPNet(p))
	}
	change.ReplaceAllowedIPs = w.Observed == nil ||
		slices.ContainsFunc(have.Allowed, func(p netip.Prefix) bool { return !slices.Contains(want.Allowed, p) })
	return change
}

// endpoints tells drift from roaming. The device sends to the source of a peer's last packet, which differs from the
// configured endpoint behind a NAT, and if the peer has several addresses. A repair would interrupt such a peer.
type endpoints struct {
	mu    sync.Mutex
	peers map[wgtypes.Key]endpoint
}

// An endpoint is the history of one peer's UDP endpoint.
type endpoint struct {
	configured  netip.AddrPort // last written, or found as desired
	replaced    netip.AddrPort // overwritten by the last repair; if it comes back, the peer really sends from there
	received    int64          // bytes
	lastReceive time.Time      // when received last changed
}

// keepaliveTimeout is the time after which a peer behind NAT would have sent a keepalive.
const keepaliveTimeout = natKeepalive + 10*time.Second

// effective returns the endpoint that the engine compares with the desired one. During a session, a different port
// counts as roaming while packets keep arriving, and so does a different address that has come back after a repair.
func (e *endpoints) effective(p wgtypes.Peer, want netip.AddrPort) netip.AddrPort {
	e.mu.Lock()
	defer e.mu.Unlock()

	known := e.peers[p.PublicKey]
	actual := endpointOf(p.Endpoint)
	if known.lastReceive.IsZero() || known.received != p.ReceiveBytes {
		known.received, known.lastReceive = p.ReceiveBytes, time.Now()
	}

	translated := actual.Addr() == want.Addr() && time.Since(known.lastReceive) < keepaliveTimeout
	inSession := actual.IsValid() && time.Since(p.LastHandshakeTime) < sessionLifetime
	roamed := inSession && (translated || actual == known.replaced)

	if actual == want || !known.configured.IsValid() { // the latter after a restart
		known.configured = want
	}
	e.peers[p.PublicKey] = known

	if roamed {
		return known.configured // not the desired one, which may not be written yet
	}
	return actual
}

// recordWrite remembers the endpoint that we wrote and, for a repair, the one that it replaced.
func (e *endpoints) recordWrite(key wgtypes.Key, to netip.AddrPort, before *peer) {
	e.mu.Lock()
	defer e.mu.Unlock()

	known := e.peers[key]
	if before != nil && before.Endpoint != known.configured {
		known.replaced = before.Endpoint
	}
	known.configured = to
	e.peers[key] = known
}

func (e *endpoints) forget(key wgtypes.Key) {
	e.mu.Lock()
	defer e.mu.Unlock()
	delete(e.peers, key)
}

// keepOnly forgets the peers that the device no longer has.
func (e *endpoints) keepOnly(present map[wgtypes.Key]peer) {
	e.mu.Lock()
	defer e.mu.Unlock()
	maps.DeleteFunc(e.peers, func(key wgtypes.Key, _ endpoint) bool {
		_, ok := present[key]
		return !ok
	})
}

// stagger is longer than a handshake takes within a data center or a region.
const stagger = 50 * time.Millisecond

// A handshaker starts handshakes with peers that are new, or have lost their session. WireGuard would wait for a
// packet, repeat a handshake that the other side was not ready for after 5 s, and notice a lost session after 15 s.
//
// Two handshakes that cross each other both fail, so of two nodes the one with the greater key waits.
type handshaker struct {
	woken chan struct{} // of capacity 1

	mu      sync.Mutex
	pending map[wgtypes.Key]struct{}
}

func (h *handshaker) request(keys ...wgtypes.Key) {
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.pending == nil {
		h.pending = map[wgtypes.Key]struct{}{}
	}
	for _, key := range keys {
		h.pending[key] = struct{}{}
	}
	wait.Notify(h.woken)
}

// take empties the queue. It returns the peers whose key is greater than own, and the rest.
func (h *handshaker) take(own string) (greater, lesser []wgtypes.Key) {
	h.mu.Lock()
	defer h.mu.Unlock()

	for key := range h.pending {
		if key.String() > own {
			greater = append(greater, key)
		} else {
			lesser = append(lesser, key)
		}
	}
	h.pending = nil
	return greater, lesser
}

// runHandshakes starts the requested handshakes until ctx ends.
func (k *kernel) runHandshakes(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-k.handshaker.woken:
		}

		first, second := k.handshaker.take(k.ownKey())
		k.handshake(ctx, first)
		if len(second) > 0 && wait.Sleep(ctx, stagger) {
			k.handshake(ctx, second)
		}
	}
}

// handshake toggles each peer's persistent keepalive and restores it in the same request; turning it on sends a packet.
// It ignores errors, which only delay the handshake.
func (k *kernel) handshake(ctx context.Context, keys []wgtypes.Key) {
	for chunk := range slices.Chunk(keys, perRequest/2) { // two changes per peer
		var changes []wgtypes.PeerConfig
		for _, key := range chunk {
			want, ok := k.wanted.peer(key)
			if !ok || !want.Endpoint.IsValid() {
				continue
			}

			var other time.Duration
			if want.Keepalive == 0 {
				other = natKeepalive
			}
			changes = append(changes,
				wgtypes.PeerConfig{PublicKey: key, UpdateOnly: true, PersistentKeepaliveInterval: &other},
				wgtypes.PeerConfig{PublicKey: key, UpdateOnly: true, PersistentKeepaliveInterval: &want.Keepalive})
		}

		if _, _, err := k.requireDevice(); err != nil || ctx.Err() != nil {
			return
		}
		_ = k.configure(wgtypes.Config{Peers: changes})
	}
}
