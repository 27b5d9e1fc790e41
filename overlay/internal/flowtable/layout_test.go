package flowtable

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
)

func peer(path overlay.Path, cidrs ...string) overlay.Peer {
	p := overlay.Peer{Path: path, Underlay: netip.MustParseAddr("192.0.2.1")}
	for _, cidr := range cidrs {
		p.PodCIDRs = append(p.PodCIDRs, netip.MustParsePrefix(cidr))
	}
	return p
}

func TestPodCIDRsAreJoined(t *testing.T) {
	self := peer(overlay.Tunnel, "10.0.2.0/24")
	n := networkOf(overlay.Topology{Self: &self, Peers: []overlay.Peer{
		peer(overlay.Tunnel, "10.0.1.0/24", "fd00::/65"), peer(overlay.Tunnel, "255.255.255.0/24"),
		peer(overlay.Tunnel, "10.0.0.0/24", "fd00::8000:0:0:0/65"), peer(overlay.Tunnel, "10.0.3.0/25"),
	}}, overlay.Description{})
	var got []string
	for _, s := range n.others {
		got = append(got, fmt.Sprint(s.First, "-", s.Last))
	}
	require.Equal(t, []string{
		"10.0.0.0-10.0.1.255", "10.0.3.0-10.0.3.127", "255.255.255.0-255.255.255.255", "fd00::-fd00::ffff:ffff:ffff:ffff",
	}, got)
}

func TestUplinksOnlyForPacketsInClear(t *testing.T) {
	self := peer(overlay.Tunnel)
	for name, c := range map[string]struct {
		backend overlay.Description
		path    overlay.Path
		want    bool
	}{
		"tunnel":            {overlay.Description{Device: "t"}, overlay.Tunnel, false},
		"direct route":      {overlay.Description{Device: "t"}, overlay.Direct, true},
		"without a device":  {overlay.Description{}, overlay.Tunnel, true},
		"encrypted":         {overlay.Description{Device: "t", Encrypted: true}, overlay.Direct, false},
		"encrypted by xfrm": {overlay.Description{Encrypted: true}, overlay.Tunnel, false},
	} {
		n := networkOf(overlay.Topology{Self: &self, Peers: []overlay.Peer{peer(c.path)}}, c.backend)
		require.Equal(t, c.want, len(n.uplinks) > 0, name)
	}
}

func TestOmittedPods(t *testing.T) {
	n := network{own: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/16")}}
	at := func(index int, mac, address string) pod {
		addrs := []netip.Addr{netip.MustParseAddr(address)}
		return pod{link{fmt.Sprint("p", index), index, mac}, true, addrs, mac == "limited"}
	}
	h := host{bridge: link{name: "cni0", index: 1}, pods: []pod{
		at(2, "a", "10.0.0.2"), at(3, "twin", "10.0.0.3"), at(4, "twin", "10.0.0.4"), at(5, "", "10.0.0.5"),
		at(6, "b", "10.1.0.6"), at(7, "limited", "10.0.0.7"),
	}}
	l, status := h.layout(n)
	require.Equal(t, Status{Pods: 1, Omitted: 5}, status)
	require.Equal(t, []link{h.bridge, {"p2", 2, "a"}}, l.links)
	require.Len(t, l.table.Sets[podSet4].Keys, 2)
	require.Equal(t, "\x0a\x00\x00\x03", l.table.Sets[podSet4].Keys[1].Bytes, "the range ends behind the one pod")

	for i := 400; i > 100; i-- {
		h.pods = append(h.pods, at(i, fmt.Sprint(i), fmt.Sprintf("10.0.%d.%d", 1+i/256, i%256)))
	}
	l, status = h.layout(n)
	require.Equal(t, Status{Pods: 254, Omitted: 52}, status)
	require.Contains(t, l.links, link{"p101", 101, "101"})
	require.NotContains(t, l.links, link{"p400", 400, "400"}, "the newest pods wait")
}

func TestBadNetwork(t *testing.T) {
	_, err := New(Config{Network: "a b"})
	require.ErrorContains(t, err, `network "a b"`)
	require.ErrorContains(t, Cleanup(t.Context(), Config{Network: "a b"}), `network "a b"`)
}
