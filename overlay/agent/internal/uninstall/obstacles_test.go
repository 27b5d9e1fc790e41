package uninstall

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/segment"
)

func TestThePortsOfANetworkWithTheSameGroupAreNoObstacle(t *testing.T) {
	ours, theirs := segment.Of("tenants"), segment.Of("net35082")
	assert.Equal(t, ours.Group(), theirs.Group())
	links := []netif.Link{
		{Index: 1, Kind: "bridge", Group: ours.Group(), Alias: ours.ID("blue").Alias("blue")},
		{Index: 2, Kind: "bridge", Group: theirs.Group(), Alias: theirs.ID("red").Alias("red")},
	}

	isPort := segmentPorts("tenants", links)
	assert.True(t, isPort(netif.Link{Index: 3, Kind: "veth", Master: 1}))
	assert.False(t, isPort(netif.Link{Index: 4, Kind: "veth", Master: 2}))
}
