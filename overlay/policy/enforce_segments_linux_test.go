package policy

import (
	"net/netip"
	"testing"
)

func TestPoliciesLeaveATenantWithThePodsAddressesAlone(t *testing.T) {
	r := newTestNode(t).wire(TCP, UDP)
	r.enforce(shop())
	r.reach(false, addressesOf(other), addressesOf(db), closedPort)

	for family := range 2 {
		from, to := addressesOf(other)[family], addressesOf(db)[family]
		bits := subnetOf(to).Bits()
		tenants := r.node.Segment(netip.PrefixFrom(from, bits).String(), netip.PrefixFrom(to, bits).String())

		r.at[from] = tenants[0]
		r.serve(tenants[1], []Protocol{TCP, UDP})
		r.reach(true, []netip.Addr{from}, []netip.Addr{to}, closedPort)
	}
}
