package routed_test

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/routed"
)

func TestAConfiguredMTU(t *testing.T) {
	h, b := newHost(t), vxlanWith(t, func(c *routed.Config) { c.MTU = 1400 })
	d := b.Describe()
	require.Zero(t, d.MTU(), "before the first topology")

	engine, _ := h.run(b, member(2))
	h.converge(engine)
	assert.Contains(t, h.ip("link show mynet0"), "mtu 1400")
	assert.Equal(t, 1400, d.MTU())
	assert.Empty(t, d.Findings())

	h.ip("link set mynet0 mtu 1300")
	h.shows("link show mynet0", "mtu 1400")

	h.ip("link set eth0 mtu 1449")
	found := h.refusal(engine)
	assert.Equal(t, "mtu-too-large", found.Code)
	assert.Contains(t, found.Fix, "at most 1399")
	assert.Contains(t, h.ip("link show mynet0"), "mtu 1400", "a working device stays")
	assert.Zero(t, d.MTU())

	h.ip("link set eth0 mtu 1450")
	h.converge(engine)
}

func TestWithoutIPv6TheMTUMayBeSmall(t *testing.T) {
	h := newHost(t)
	b := vxlanWith(t, func(c *routed.Config) { c.MTU = 1220 })
	onlyIPv4 := topology(member(2))
	onlyIPv4.Self.PodCIDRs = onlyIPv4.Self.PodCIDRs[:1]

	engine := h.startEngine(b)
	require.NoError(t, b.SetTopology(onlyIPv4))
	h.converge(engine)
	assert.Contains(t, h.ip("link show mynet0"), "mtu 1220")
	assert.Contains(t, h.ip("route"), "10.1.2.0/24 via 10.1.2.0 dev mynet0")

	d := b.Describe()
	assert.Equal(t, 1220, d.MTU())
	assert.Empty(t, d.Findings())
	assert.Empty(t, d.Problems())
}

func TestAnMTUThatIsTooLargeForTheUplinkIsAFinding(t *testing.T) {
	h, b := newHost(t), vxlanWith(t, func(c *routed.Config) { c.MTU = 2000 })
	h.ip("addr del 192.0.2.1/24 dev eth0")
	h.ip("addr add 192.0.2.1/32 dev lo")
	h.ip("link set lo up")
	engine, _ := h.run(b, member(2))
	h.converge(engine)

	d := b.Describe()
	found := d.Findings()
	require.Len(t, found, 1)
	assert.Equal(t, "mtu-too-large", found[0].Code)
	assert.Contains(t, found[0].Fix, "at most 1450")
}
