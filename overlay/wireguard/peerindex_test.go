package wireguard

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
)

// sample returns a node that is older than the nodes with greater numbers, although its UID is greater.
func sample(number int, key byte) overlay.Peer {
	return overlay.Peer{
		Name: fmt.Sprint("n", number), UID: fmt.Sprint(999 - number), Created: time.Unix(int64(number), 0),
		Underlay: netip.AddrFrom4([4]byte{192, 0, 2, byte(number)}),
		PodCIDRs: []netip.Prefix{netip.MustParsePrefix(fmt.Sprintf("10.1.%d.0/24", number))},
		Data:     map[string]string{PublicKeyData: wgtypes.Key{key}.String()},
	}
}

func indexOf(t *testing.T, self overlay.Peer, peers ...overlay.Peer) *peerIndex {
	r := newPeerIndex(Config{}.withDefaults(), self)
	_, err := r.change(overlay.Change{Added: peers})
	require.NoError(t, err)
	return r
}

func (x *peerIndex) kinds() (all []string) {
	for _, p := range x.sortedProblems() {
		all = append(all, p.Node+" "+p.Kind+" "+p.Other)
	}
	return all
}

func TestKeyGoesToTheOlderNode(t *testing.T) {
	timeless := sample(1, 7)
	timeless.Created = time.Time{}
	r := indexOf(t, sample(5, 1), sample(4, 7), timeless, sample(3, 7))
	assert.Equal(t, "n3", r.peers[wgtypes.Key{7}].Node)
	assert.Equal(t, []string{"n1 duplicate-key n3", "n4 duplicate-key n3"}, r.kinds())
	assert.Equal(t, `node "n4": publicKey "BwAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=": the older node "n3" has the same key; `+
		`rotate the key of "n4"`, r.problems["n4"].Message)

	_, err := r.change(overlay.Change{Removed: []overlay.Peer{sample(3, 7)}})
	require.NoError(t, err)
	assert.Equal(t, "n4", r.peers[wgtypes.Key{7}].Node)
	assert.Equal(t, []string{"n1 duplicate-key n4"}, r.kinds())

	r = indexOf(t, sample(5, 1), sample(4, 1), sample(6, 1))
	assert.Empty(t, r.peers, "a device cannot be its own peer")
	assert.Equal(t, []string{"n5 duplicate-key n4", "n6 duplicate-key n4"}, r.kinds())
}

func TestUnusableNodesAreProtected(t *testing.T) {
	peers := []overlay.Peer{sample(2, 2), sample(3, 3), sample(4, 0), sample(5, 5), sample(6, 1)}
	peers[0].Data, peers[1].Data[PublicKeyData], peers[3].Data[PortData] = nil, "c2hvcnQ=", "65536"
	r := indexOf(t, sample(1, 1), peers...)
	assert.Equal(t,
		[]string{"n2 no-key ", "n3 bad-key ", "n4 bad-key ", "n5 no-endpoint ", "n6 duplicate-key n1"}, r.kinds())
	assert.Equal(t, "n5 allowed [10.1.5.0/24 192.0.2.5/32]", r.peers[wgtypes.Key{5}].String())
	assert.Len(t, r.peers, 1)
	var cidrs []netip.Prefix
	for _, p := range peers {
		cidrs = append(cidrs, p.PodCIDRs...)
	}
	p := r.protectionFor(cidrs)
	assert.Len(t, p.routes, 5)
	assert.Len(t, p.blackholes, 5)
	assert.Len(t, p.guard, 6)
}

func TestNodesBehindOneAddress(t *testing.T) {
	peers := []overlay.Peer{sample(2, 2), sample(3, 3), sample(4, 4)}
	peers[1].Underlay, peers[2].Underlay = peers[0].Underlay, peers[0].Underlay
	peers[1].Data[PortData] = "51821"
	r := indexOf(t, sample(1, 1), peers...)
	assert.Equal(t, "n2 at 192.0.2.2:51820 allowed [10.1.2.0/24]", r.peers[wgtypes.Key{2}].String())
	assert.Equal(t, "n3 at 192.0.2.2:51821 allowed [10.1.3.0/24]", r.peers[wgtypes.Key{3}].String())
	assert.Equal(t, "n4 allowed [10.1.4.0/24]", r.peers[wgtypes.Key{4}].String())
	assert.Equal(t, []string{"n4 no-endpoint n2"}, r.kinds())
}

// The keys that a change names are all that the tables get.
func TestChangesEqualWholeTopologies(t *testing.T) {
	random, self := rand.New(rand.NewPCG(1, 2)), sample(5, 1)
	r, nodes, table := indexOf(t, self), map[int]overlay.Peer{}, map[wgtypes.Key]peer{}
	for range testenv.Scale(t, 2000) {
		var c overlay.Change
		for _, i := range random.Perm(8)[:1+random.IntN(3)] {
			if old, ok := nodes[i]; ok {
				c.Removed = append(c.Removed, old)
				delete(nodes, i)
			}
			if i != 5 && random.IntN(4) > 0 {
				p := sample(i, byte(random.IntN(8)))
				p.Underlay = []netip.Addr{p.Underlay, netip.MustParseAddr("203.0.113.1"), {}}[random.IntN(3)]
				p.Data[PortData], p.Tunnel.MTU = fmt.Sprint(random.IntN(3)), 1400+random.IntN(2)
				nodes[i], c.Added = p, append(c.Added, p)
			}
		}
		touched, err := r.change(c)
		require.NoError(t, err)
		for _, key := range touched.keys {
			delete(table, key)
			if r.peers[key].Node != "" {
				table[key] = r.peers[key]
			}
		}
		whole := indexOf(t, self, slices.Collect(maps.Values(nodes))...)
		whole.pods.Change(overlay.Change{}) // allocates its maps, which are nil without any peer
		require.Equal(t, whole.peers, table)
		require.Equal(t, whole.problems, r.problems)
		require.Equal(t, whole.pods, r.pods)
		require.Equal(t, whole.mtus, r.mtus)
		require.Len(t, r.claims, len(whole.claims))
		require.Len(t, r.byAddress, len(whole.byAddress))
	}
}

func TestInvalidPeersAreNamed(t *testing.T) {
	b, err := New(Config{PodRanges: SampleRanges()})
	require.NoError(t, err)
	self, thief, sloppy := sample(1, 1), sample(2, 2), sample(3, 3)
	thief.PodCIDRs, sloppy.PodCIDRs = self.PodCIDRs, []netip.Prefix{netip.MustParsePrefix("10.1.3.1/24")}
	require.ErrorContains(t, b.ChangePeers(overlay.Change{}), "call SetTopology")
	err = b.SetTopology(overlay.Topology{Self: &self, Peers: []overlay.Peer{thief, sloppy, sample(4, 4)}})
	assert.ErrorContains(t, err, `peer "n2": pod CIDR 10.1.1.0/24: another node`)
	assert.ErrorContains(t, err, `peer "n3": pod CIDR 10.1.3.1/24: not a network`)
	assert.Len(t, b.wanted.peers, 1)
	assert.ErrorContains(t, b.SetTopology(overlay.Topology{Self: &overlay.Peer{Name: "x"}}), `local node "x": address`)
}

func TestThePodsOfAnOmittedPeerStayProtected(t *testing.T) {
	mapped := netip.MustParseAddr("::ffff:192.0.2.9")
	peers := []overlay.Peer{sample(2, 2), sample(3, 3), sample(4, 4), sample(5, 5)}
	peers[0].Underlay = mapped
	peers[1].Alternate = mapped
	peers[2].PodCIDRs = append(peers[2].PodCIDRs, peers[3].PodCIDRs[0], netip.MustParsePrefix("10.2.0.1/24"))

	x := newPeerIndex(Config{}.withDefaults(), sample(1, 1))
	changed, err := x.change(overlay.Change{Added: peers})
	assert.Regexp(t, `^peer "n2": .*\npeer "n3": .*\npeer "n4": .*$`, err)
	assert.Equal(t, []wgtypes.Key{{5}}, slices.Collect(maps.Keys(x.peers)))
	assert.Equal(t, "n5", x.pods.Owner(peers[3].PodCIDRs[0]))

	p := x.protectionFor(changed.cidrs)
	assert.Len(t, p.blackholes, len(peers))
	for _, peer := range peers {
		assert.Contains(t, p.blackholes, peer.PodCIDRs[0])
		assert.Contains(t, p.guard, guarded{Prefix: peer.PodCIDRs[0]})
	}
}

func TestTheLocalNodeDoesNotLoseItsPodCIDRs(t *testing.T) {
	b, err := New(Config{PodRanges: SampleRanges()})
	require.NoError(t, err)
	self, bare := sample(1, 1), sample(1, 1)
	bare.PodCIDRs = nil

	require.Error(t, b.SetTopology(overlay.Topology{Self: &bare}), "an earlier process may have had some")
	assert.False(t, b.addresses.Synced())
	assert.False(t, b.guard.Synced())

	require.NoError(t, b.SetTopology(overlay.Topology{Self: &self}))
	require.ErrorContains(t, b.SetTopology(overlay.Topology{Self: &bare}), `local node "n1": pod CIDRs`)
	assert.Equal(t, self.PodCIDRs, b.wanted.self.PodCIDRs)
}

func TestValidate(t *testing.T) {
	for key, c := range map[string]Config{
		"device": {Device: "-f"}, "port": {Port: 65536}, "keyFile": {KeyFile: "key"}, "mtu": {MTU: 1279},
		"podRanges": {PodRanges: []netip.Prefix{{}}}, "keepalive": {Keepalive: time.Millisecond},
		"routeProtocol": {RouteProtocol: 4}, "network": {Network: "\n"},
	} {
		c.PodRanges = append(c.PodRanges, SampleRanges()...)
		var field *FieldError
		require.ErrorAs(t, c.Validate(), &field, key)
		assert.Equal(t, key, field.Key)
	}
	assert.NoError(t, Config{PodRanges: SampleRanges()}.Validate())
}

func TestOnlyABackendThatSendsNeedsPodRanges(t *testing.T) {
	_, err := New(Config{})
	var field *FieldError
	require.ErrorAs(t, err, &field)
	assert.Equal(t, "podRanges", field.Key)

	_, err = New(Config{ReceiveOnly: true})
	assert.NoError(t, err)
}
