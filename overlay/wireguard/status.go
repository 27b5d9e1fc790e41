package wireguard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"net/netip"
	"slices"
	"time"

	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/overlay"
)

// sessionLifetime is how long WireGuard uses the keys from a handshake (the protocol's Reject-After-Time).
const sessionLifetime = 3 * time.Minute

// Status is the state of a backend. It does not contain a private key.
type Status struct {
	Keys  Keys         `json:"keys"`  // zero before the key is made
	Peers []PeerStatus `json:"peers"` // all other nodes of the topology, sorted by name
}

// PeerStatus is the state of the tunnel to one node.
type PeerStatus struct {
	Node      string         `json:"node"`
	PublicKey string         `json:"publicKey,omitempty"` // empty: the node does not have a usable key
	Endpoint  netip.AddrPort `json:"endpoint,omitzero"`   // in use, which may differ from the node's address

	// Handshake is the time of the last handshake; zero: none. Peers that exchange packets renew it every two minutes,
	// idle peers do not.
	Handshake time.Time `json:"handshake,omitzero"`
	Received  int64     `json:"received"` // bytes
	Sent      int64     `json:"sent"`     // bytes

	// Unanswered means that the peer is not idle, but has the problem [NoHandshake]. It needs [Backend.Watch].
	Unanswered bool `json:"unanswered,omitempty"`
}

// Status reads the key files and the device. A missing file or device is not an error.
func (b *Backend) Status() (Status, error) {
	keys, err := ReadKeys(b.config.KeyFile)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return Status{}, err
	}
	has, err := b.kernel.settings()
	if err != nil {
		return Status{}, err
	}

	unanswered := b.silences.unanswered()
	b.wanted.RLock()
	defer b.wanted.RUnlock()

	// List every node, then add the key of those that have one, then what the device knows about them.
	peers := make(map[string]PeerStatus, len(b.wanted.nodes))
	for name := range b.wanted.nodes {
		peers[name] = PeerStatus{Node: name}
	}
	for key, p := range b.wanted.peers {
		peers[p.Node] = PeerStatus{Node: p.Node, PublicKey: key.String()}
	}
	for _, p := range has.peers {
		if want, ok := b.wanted.peers[p.PublicKey]; ok {
			peers[want.Node] = PeerStatus{
				Node: want.Node, PublicKey: peers[want.Node].PublicKey, Endpoint: endpointOf(p.Endpoint),
				Handshake: p.LastHandshakeTime, Received: p.ReceiveBytes, Sent: p.TransmitBytes,
				Unanswered: unanswered[p.PublicKey],
			}
		}
	}

	byName := func(a, b PeerStatus) int { return cmp.Compare(a.Node, b.Node) }
	return Status{Keys: keys, Peers: slices.SortedFunc(maps.Values(peers), byName)}, nil
}

// settings is the configuration of a WireGuard device. The zero value stands for a missing device.
type settings struct {
	port, mark int
	secret     secret
	peers      []wgtypes.Peer
}

func endpointOf(a *net.UDPAddr) netip.AddrPort {
	if a == nil {
		return netip.AddrPort{}
	}
	return netip.AddrPortFrom(a.AddrPort().Addr().Unmap(), uint16(a.Port))
}

// contradicted implements [overlay.Description].Contradicted. A node is contradicted if the device has another key
// for one of its Pod CIDRs, or other addresses or another endpoint for its key.
func (b *Backend) contradicted(ctx context.Context, t overlay.Topology) (names []string, _ error) {
	addresses, err := b.kernel.stores().addresses.Observe(ctx)
	has, settingsErr := b.kernel.settings()
	if err := cmp.Or(err, settingsErr); err != nil {
		return nil, fmt.Errorf("compare wireguard: %w", err)
	}

	if t.Self == nil {
		return nil, nil
	}
	for a := range addresses {
		if !slices.ContainsFunc(t.Self.PodCIDRs, func(cidr netip.Prefix) bool { return cidr.Addr() == a.Addr() }) {
			return []string{t.Self.Name}, nil
		}
	}

	stored := newPeerIndex(b.config, *t.Self)
	_, _ = stored.change(overlay.Change{Added: t.Peers}) // SetTopology reports invalid peers

	found := map[string]bool{}
	for _, p := range has.peers {
		want, known := stored.peers[p.PublicKey]
		have := peerOf(p)
		moved := want.Endpoint.IsValid() && have.Endpoint.IsValid() && want.Endpoint != have.Endpoint
		hasAllowedIPs := len(have.Allowed) > 0
		if known && (moved || (hasAllowedIPs && !slices.Equal(want.Allowed, have.Allowed))) {
			found[want.Node] = true
		}

		for _, cidr := range have.Allowed {
			if node := stored.pods.Owner(stored.pods.Remote(cidr)); node != "" && node != want.Node {
				found[node] = true
			}
		}
	}
	return slices.Sorted(maps.Keys(found)), nil
}

// peerOf converts a peer of the device to the form of a desired one.
func peerOf(p wgtypes.Peer) peer {
	have := peer{Endpoint: endpointOf(p.Endpoint), Keepalive: p.PersistentKeepaliveInterval}
	for _, n := range p.AllowedIPs {
		have.Allowed = append(have.Allowed, inet.Prefix(&n))
	}
	slices.SortFunc(have.Allowed, comparePrefix)
	have.Flaws.add(p.PresharedKey != wgtypes.Key{}, "with a preshared key")
	return have
}
