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

	const id = "sb0lncobdk8d5vi.0ln25dnn2dus.cobdk8d5vidsfqsnl271it83d0"
	assert.Equal(t, "cnikit segment "+id+` "shop/blue"`, links.ID("shop/blue").Alias(`"shop/blue"`))
	assert.Equal(t, id+"-veth1", links.ID("shop/blue").PortName("veth1"))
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

func TestAPortRecordsItsSegmentOnlyForItsNetwork(t *testing.T) {
	links, colliding := Of("tenants"), Of("net35082")
	id := links.ID("shop/blue")
	names := []string{"enp1s0", id.PortName("tap-vm.1")}

	assert.Equal(t, id, links.OfPort(names))
	assert.Empty(t, links.OfPort(nil))
	assert.Equal(t, links.Bridge("shop/blue"), colliding.Bridge("shop/blue"))
	assert.Empty(t, colliding.OfPort(names))
}

func TestAnAliasHasTheIDAndALabel(t *testing.T) {
	id := Of("tenants").ID("shop/blue")
	parsed, label := ParseAlias(id.Alias(`"a b"`))
	assert.Equal(t, id, parsed)
	assert.Equal(t, `"a b"`, label)
	assert.LessOrEqual(t, len(id.Alias(""))+180, 255)

	parsed, _ = ParseAlias("cnikit:bridge")
	assert.Empty(t, parsed)
}
