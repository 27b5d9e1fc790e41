package policy

import (
	"net/netip"
	"testing"
)

// The pod farWeb stands for a local pod with IPs from another subnet, which the rules at first accept without a lookup.
func TestIsolationFollowsPodsIntoOtherSubnets(t *testing.T) {
	r := newTestNode(t, ownNode).wire(TCP, UDP)
	withLocalPod := func(more ...netip.Addr) Cluster {
		c := shop()
		c.Pods[farWeb] = podAt(farWeb, "db")
		c.Pods[farWeb].Node = "here"
		c.Pods[farWeb].Addresses = append(c.Pods[farWeb].Addresses, more...)
		return c
	}
	requireIsolated := func(isolated bool) {
		t.Helper()
		r.reach(true, addressesOf(web), addressesOf(farWeb), dbPort)
		r.reach(!isolated, addressesOf(other), addressesOf(farWeb), dbPort)
		r.reach(!isolated, addressesOf(farWeb), addressesOf(other), dbPort)
		r.reach(!isolated, addressesOf(farWeb), gatewaysOf(farWeb), dbPort)
		r.reach(false, addressesOf(other), addressesOf(db), dbPort)
	}

	r.enforce(shop())
	requireIsolated(false)

	r.enforce(withLocalPod())
	requireIsolated(true)

	// These IPs don't share even one bit with the others.
	r.enforce(withLocalPod(netip.MustParseAddr("203.0.113.1"), netip.MustParseAddr("2001:db8::1")))
	requireIsolated(true)

	r.enforce(shop())
	requireIsolated(false)
}
