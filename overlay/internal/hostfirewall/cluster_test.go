package hostfirewall

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
)

func numberedPeer(name, address int) overlay.Peer {
	high, low := byte(address>>8), byte(address)
	return overlay.Peer{
		Name: fmt.Sprint("node", name), Underlay: netip.AddrFrom4([4]byte{172, 16, high, low}),
		PodCIDRs: []netip.Prefix{netip.PrefixFrom(netip.AddrFrom4([4]byte{10, high, low, 0}), 24)},
	}
}

func TestChangesLeadToTheSameNodesAsATopology(t *testing.T) {
	random, self := rand.New(rand.NewPCG(1, 2)), numberedPeer(0, 0)
	var amended, whole Cluster
	amended.Replace(self, nil)
	for step := range 500 {
		p := numberedPeer(random.IntN(30), random.IntN(20)) // some share an address
		if step%3 == 0 {
			p.Path = overlay.Direct
		}
		var change overlay.Change
		if old, known := amended.peers[p.Name]; known {
			change.Removed = []overlay.Peer{old}
		}
		if step%4 != 3 {
			change.Added = []overlay.Peer{p}
		}
		amended.Change(change)
		whole.Replace(self, slices.Collect(maps.Values(amended.peers)))
		require.Equal(t, fmt.Sprint(whole.Nodes()), fmt.Sprint(amended.Nodes()))
	}
}

func BenchmarkOneChangedPeerOf5000(b *testing.B) {
	var peers []overlay.Peer
	for i := range 5000 {
		peers = append(peers, numberedPeer(i+1, i+1))
	}
	var c Cluster
	c.Replace(numberedPeer(0, 0), peers)
	for b.Loop() {
		c.Change(overlay.Change{Removed: peers[:1], Added: peers[:1]})
		c.Nodes()
	}
}
