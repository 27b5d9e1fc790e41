package policy

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

func TestAnUnknownKindOfPeerIsUnsafeToSNAT(t *testing.T) {
	node, client := netip.MustParseAddr("10.244.1.0"), netip.MustParseAddr("192.0.2.7")
	assert.True(t, nft.Covers(peersUnsafeToSNAT([]ClusterPeer{{}}, node), client))
	assert.Empty(t, peersUnsafeToSNAT([]ClusterPeer{{Namespaces: &Selector{}}}, node))
}
