package segment

import (
	"testing"

	"github.com/stretchr/testify/assert"
)

// Running pods hang on links with these names, so no release may change them.
func TestTheNamesNeverChange(t *testing.T) {
	links := Of("tenants")
	bridge := links.Bridge("shop/blue")

	assert.Equal(t, "sb0lncobdk8d5vi", bridge)
	assert.Equal(t, "sv0lncobdk8d5vi", links.Device(bridge))
	assert.Equal(t, uint32(0x5e6002b7), links.Group())
	assert.Equal(t, "sb0lncobdk8d5vi-veth1", PortName(bridge, "veth1"))
}

func TestABridgeNeedsBothItsNameAndItsGroup(t *testing.T) {
	links := Of("tenants")
	bridge := links.Bridge("shop/blue")

	assert.True(t, IsBridge(bridge, links.Group()))
	assert.False(t, IsBridge(bridge, 0))
	assert.False(t, IsBridge(bridge, Of("others").Group()))
	assert.False(t, IsBridge(links.Device(bridge), links.Group()))
	assert.False(t, IsBridge("sb", links.Group()))
}

func TestBothLinksOfASegmentLeadToItsBridge(t *testing.T) {
	links := Of("tenants")
	bridge := links.Bridge("shop/blue")

	assert.Equal(t, bridge, links.BridgeFor(bridge))
	assert.Equal(t, bridge, links.BridgeFor(links.Device(bridge)))
	assert.Empty(t, Of("others").BridgeFor(bridge))
	assert.Empty(t, links.BridgeFor("sv0"))
}

func TestAPortRecordsItsBridgeOnlyForItsNetwork(t *testing.T) {
	links := Of("tenants")
	bridge := links.Bridge("shop/blue")
	names := []string{"enp1s0", PortName(bridge, "tap-vm-1")}

	assert.Equal(t, bridge, links.BridgeOf(names))
	assert.Empty(t, Of("others").BridgeOf(names))
	assert.Empty(t, links.BridgeOf(nil))
}
