package routed_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/routed"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

// A field is a set of the fields of a node.
type field int

const (
	underlay field = 1 << iota
	alternate
	mac
	prefixes
	tunnelIP // the network address of a prefix, as an address on the tunnel
	overlap  // the same, compared with the local node's
)

// A subject is a backend, and the fields that it needs of the local node and of a peer. It ignores the others.
type subject struct {
	build          func(*testing.T) overlay.Backend
	family         overlay.Family
	direct         bool
	ofSelf, ofPeer field
	namesInError   bool // and not in its problems
}

func subjects() map[string]subject {
	const all = underlay | mac | prefixes | tunnelIP | overlap
	builtIn := func(t *testing.T) overlay.Backend {
		b, err := vxlan.New(vxlan.Config{Device: "mynet0"})
		require.NoError(t, err)
		return b
	}
	withEntries := func(t *testing.T) overlay.Backend { return tunnel(t, 7) }

	return map[string]subject{
		"vxlan":           {build: builtIn, ofSelf: all, ofPeer: all, namesInError: true},
		"vxlan over IPv6": {build: builtIn, family: overlay.OnlyIPv6, ofSelf: all, ofPeer: all, namesInError: true},
		"vxlan with direct routes": {
			build: builtIn, direct: true, ofSelf: all, ofPeer: underlay | alternate | prefixes | overlap, namesInError: true,
		},
		"routed":                  {build: withEntries, ofSelf: all, ofPeer: all},
		"routed over IPv6":        {build: withEntries, family: overlay.OnlyIPv6, ofSelf: all, ofPeer: all},
		"routed to a hub":         {build: toHub, ofSelf: all &^ mac, ofPeer: all &^ (underlay | mac)},
		"routed without a device": {build: toRouter, ofSelf: prefixes, ofPeer: prefixes},
	}
}

// toHub returns a backend whose device floods to a hub, so it needs no entries.
func toHub(t *testing.T) overlay.Backend {
	return vxlanWith(t, func(c *routed.Config) {
		c.Device = func(overlay.Peer) netlink.Link {
			return &netlink.Vxlan{VxlanId: 7, Port: 4790, Group: []byte{192, 0, 2, 254}}
		}
		c.NextHop = func(_ overlay.Peer, cidr netip.Prefix) (netip.Addr, overlay.MAC, error) {
			return cidr.Addr(), overlay.MAC{}, nil
		}
	})
}

// toRouter returns a backend that reaches all peers through the router of the link.
func toRouter(t *testing.T) overlay.Backend {
	c := direct()
	c.NextHop = func(overlay.Peer, netip.Prefix) (netip.Addr, overlay.MAC, error) {
		return netip.MustParseAddr("2001:db8::fe"), overlay.MAC{}, nil
	}

	b, err := routed.New(c)
	require.NoError(t, err)
	return b
}

// A fault spoils one field of a node.
type fault struct {
	name     string
	field    field
	onlyPeer bool // the local node may have this value
	onlySelf bool // routed names such a peer, but keeps its routes
	partial  bool // a peer keeps its other prefix
	apply    func(*overlay.Peer)
}

func mapped(a netip.Addr) netip.Addr { return netip.AddrFrom16(a.As16()) }

// faults returns the faults for the nodes of a network. earlier is a peer that comes before the spoiled one.
func faults(self, earlier overlay.Peer) []fault {
	ofFamily := func(ipv4, ipv6 string) netip.Addr {
		if self.Underlay.Is4() {
			return netip.MustParseAddr(ipv4)
		}
		return netip.MustParseAddr(ipv6)
	}
	setUnderlay := func(a netip.Addr) func(*overlay.Peer) { return func(p *overlay.Peer) { p.Underlay = a } }
	setAlternate := func(a netip.Addr) func(*overlay.Peer) { return func(p *overlay.Peer) { p.Alternate = a } }
	setMAC := func(m overlay.MAC) func(*overlay.Peer) { return func(p *overlay.Peer) { p.MAC = m } }
	setPrefix := func(family int, cidr netip.Prefix) func(*overlay.Peer) {
		return func(p *overlay.Peer) { p.PodCIDRs[family] = cidr }
	}
	someIPv4, prefix := netip.MustParseAddr("192.0.2.77"), netip.MustParsePrefix

	return []fault{
		{name: "no IP", field: underlay, apply: setUnderlay(netip.Addr{})},
		{name: "mapped IP", field: underlay, apply: setUnderlay(mapped(someIPv4))},
		{name: "unspecified IP", field: underlay, apply: setUnderlay(ofFamily("0.0.0.0", "::"))},
		{name: "multicast IP", field: underlay, apply: setUnderlay(ofFamily("239.1.1.1", "ff05::1"))},
		{name: "loopback IP", field: underlay, onlyPeer: true, apply: setUnderlay(ofFamily("127.0.0.1", "::1"))},
		{name: "other family", field: underlay, onlyPeer: true, apply: setUnderlay(ofFamily("2001:db8::77", "192.0.2.77"))},
		{name: "our IP", field: underlay, onlyPeer: true, apply: setUnderlay(self.Underlay)},

		{name: "mapped alternate", field: alternate, partial: true, apply: setAlternate(mapped(someIPv4))},
		{name: "our alternate", field: alternate, partial: true, apply: setAlternate(self.Alternate)},

		{name: "no MAC", field: mac, onlySelf: true, apply: setMAC(overlay.MAC{})},
		{name: "multicast MAC", field: mac, apply: setMAC(overlay.MAC{3, 0, 0, 0, 0, 1})},
		{name: "our MAC", field: mac, onlyPeer: true, apply: setMAC(self.MAC)},
		{name: "another's MAC", field: mac, onlyPeer: true, apply: setMAC(earlier.MAC)},

		{name: "no prefix", field: prefixes, apply: func(p *overlay.Peer) { p.PodCIDRs = nil }},
		{name: "zero prefix", field: prefixes, apply: setPrefix(1, netip.Prefix{})},
		{name: "tunnel IP with a mask", field: prefixes, apply: setPrefix(0, prefix("10.1.77.1/16"))},
		{name: "mapped prefix", field: prefixes, partial: true, apply: setPrefix(0, prefix("::ffff:10.1.77.0/128"))},

		{name: "unspecified tunnel IP", field: tunnelIP, partial: true, apply: setPrefix(0, prefix("0.0.0.0/32"))},
		{name: "multicast tunnel IP", field: tunnelIP, partial: true, apply: setPrefix(1, prefix("ff05::/64"))},
		{name: "loopback tunnel IP", field: tunnelIP, partial: true, apply: setPrefix(1, prefix("::1/128"))},
		{
			name: "our tunnel IP", field: overlap, onlyPeer: true, partial: true,
			apply: setPrefix(0, netip.PrefixFrom(self.PodCIDRs[0].Addr(), 25)),
		},
	}
}

// A trial runs a subject on node1.
type trial struct {
	host
	subject
	backend overlay.Backend
	engine  *reconcile.Engine
	members []overlay.Node
}

// The backends refuse an unusable local node before anything changes, leave out and name an unusable peer, and ignore
// the fields that they don't use.
func TestOneSpoiledFieldOfAHandBuiltTopology(t *testing.T) {
	for name, s := range subjects() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for seed := range testenv.Scale(t, 1) {
				t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) { s.try(t, rand.New(rand.NewPCG(uint64(seed), 0))) })
			}
		})
	}
}

// try applies each fault to the local node and to a random peer, in a random order.
func (s subject) try(t *testing.T, random *rand.Rand) {
	r := trial{host: newHost(t), subject: s, backend: s.build(t), members: []overlay.Node{member(1)}}
	for _, n := range random.Perm(8)[:3+random.IntN(3)] {
		r.members = append(r.members, member(n+2))
	}
	r.engine = r.startEngine(r.backend)

	good := r.topology()
	require.NoError(t, r.backend.SetTopology(good))
	before := r.state("the start")

	all := faults(*good.Self, good.Peers[0])
	random.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	for _, f := range all {
		if !f.onlySelf || s.namesInError {
			r.spoilPeer(f, 1+random.IntN(len(good.Peers)-1), before)
		}

		require.NoError(t, r.backend.SetTopology(good))
		if !f.onlyPeer {
			r.spoilSelf(f, before)
		}
	}
}

// topology returns a new copy of the faultless topology.
func (r *trial) topology() overlay.Topology {
	policy := overlay.Policy{AlwaysDirect: r.direct, Address: &overlay.AddressPolicy{Family: r.family}}
	return overlay.Plan(r.members, overlay.Local{NodeName: "node1"}, policy)
}

// state waits until the backend has converged for good, and returns the state of the kernel.
func (r *trial) state(after string) cnitest.State {
	ctx, cancel := context.WithTimeout(r.Context(), 20*time.Second)
	defer cancel()
	require.NoError(r, r.engine.Wait(ctx), after)

	plan, err := r.engine.Plan(ctx)
	require.NoError(r, err, after)
	require.True(r, plan.Empty(), "%s: %v", after, plan)

	state, err := r.ns.State()
	require.NoError(r, err)
	return slices.DeleteFunc(state, func(line string) bool { return strings.Contains(line, "fe80::") }) // comes late
}

func (r *trial) spoilSelf(f fault, before cnitest.State) {
	what := f.name + " of the local node"
	bad := r.topology()
	f.apply(bad.Self)

	if r.ofSelf&f.field == 0 {
		require.NoError(r, r.backend.SetTopology(bad), what)
	} else {
		bad.Peers = bad.Peers[:1] // must not take effect
		require.ErrorContains(r, r.backend.SetTopology(bad), `local node "node1"`, what)
	}
	require.Empty(r, before.Diff(r.state(what)), what)
}

func (r *trial) spoilPeer(f fault, index int, before cnitest.State) {
	bad := r.topology()
	victim := r.topology().Peers[index]
	what := f.name + " of " + victim.Name
	f.apply(&bad.Peers[index])

	named := r.namedPeers(bad)
	after := r.state(what)
	if r.ofPeer&f.field == 0 {
		require.Empty(r, named, what)
		if f.field&(tunnelIP|overlap) == 0 { // otherwise the route has followed the prefix
			require.Empty(r, before.Diff(after), what)
		}
		return
	}
	require.Equal(r, []string{victim.Name}, named, what)

	// Only the entries for the unusable part of the peer are gone.
	lost := []string{victim.PodCIDRs[0].Addr().String(), victim.PodCIDRs[1].Addr().String(), victim.MAC.String()}
	switch {
	case f.partial && bad.Peers[index].PodCIDRs[0] != victim.PodCIDRs[0]:
		lost = lost[:1]
	case f.partial:
		lost = lost[1:2]
	}
	want := slices.DeleteFunc(slices.Clone(before), func(line string) bool {
		return slices.ContainsFunc(lost, func(value string) bool { return strings.Contains(line, value) })
	})
	require.Less(r, len(want), len(before), what)
	require.Empty(r, want.Diff(after), what)
}

// namedPeers sets a topology, and returns the peers that the backend calls unusable.
func (r *trial) namedPeers(t overlay.Topology) (names []string) {
	err := r.backend.SetTopology(t)
	if r.namesInError {
		require.NotErrorAs(r, err, new(*vxlan.FieldError), "that would mean that nothing has changed")
		for _, p := range t.Peers {
			if err != nil && strings.Contains(err.Error(), fmt.Sprintf("peer %q", p.Name)) {
				names = append(names, p.Name)
			}
		}
		return names
	}

	require.NoError(r, err)
	d := r.backend.Describe()
	for _, p := range d.Problems() {
		names = append(names, p.Node)
	}
	return slices.Compact(names)
}

// NextHop may return a tunnel IP that was converted from a net.IP.
func TestAMappedGatewayWorksWithItsNeighbor(t *testing.T) {
	b := vxlanWith(t, func(c *routed.Config) {
		c.NextHop = func(peer overlay.Peer, _ netip.Prefix) (netip.Addr, overlay.MAC, error) {
			return mapped(peer.PodCIDRs[0].Addr()), peer.MAC, nil
		}
	})
	r := trial{host: newHost(t)}
	r.engine = r.startEngine(b)

	require.NoError(t, b.SetTopology(topology(member(2))))
	r.state("the start")
	require.Empty(t, problems(b))
	require.Contains(t, r.ip("route"), "10.1.2.0/24 via inet6 ::ffff:10.1.2.0 dev mynet0")
}
