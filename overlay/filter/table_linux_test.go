package filter

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/rig"
)

// If the kernel's form of a rule counted as a change, an agent would write its rules for ever.
func TestTableFindsItsRules(t *testing.T) {
	cnitest.Need(t, "nft_fib")
	c := tableConfig{
		network: "net", tunnel: tunnelID{Port: 4789, VNI: 5000}, others: []tunnelID{{Port: 8472, VNI: 1}},
		blockBits: [2]int{24, 64}, inside: []string{"cni0"}, address: netip.MustParseAddr("192.0.2.1"),
		uplink: "eth0", peerPorts: []int{51820}, masqueradedNode: netip.MustParseAddr("192.0.2.1"), device: "tunnel",
		translatedTo:  []netip.Prefix{netip.MustParsePrefix("10.244.1.0/24"), netip.MustParsePrefix("fd00:1::/64")},
		authenticated: true, encrypted: true, sealed: true, keepsSomeSources: true, hasConntrack: true,
		podRanges: []netip.Prefix{netip.MustParsePrefix("10.244.0.0/16"), netip.MustParsePrefix("fd00::/24")},
		sources: []sourceRoute{
			{Link: "eth0", To: netip.MustParsePrefix("192.0.2.0/24")},
			{Link: "eth0", To: netip.MustParsePrefix("0.0.0.0/0"), Source: netip.MustParseAddr("198.51.100.1")},
			{Link: "eth0", To: netip.MustParsePrefix("2000::/3"), Source: netip.MustParseAddr("2001:db8::1")},
		},
	}
	c.podCIDRs = c.translatedTo
	for i := range 4 { // up to the most rules that a Backend asks for, which must fit into one transaction
		c.others, c.inside = append(c.others, tunnelID{Port: 9000 + i, VNI: 1}),
			append(c.inside, fmt.Sprint("a", i), fmt.Sprint("b", i))
	}
	for i := range 29 {
		c.sources = append(c.sources,
			sourceRoute{Link: fmt.Sprint("eth", i), To: c.sources[2].To, Source: c.sources[2].Source})
	}
	conn, err := nft.Open(rig.NewHost(t).NS, familyInet, c.name())
	require.NoError(t, err)
	defer conn.Close()
	table := newTable(conn, c)
	inForce, err := table.InForce()
	require.NoError(t, err)
	require.False(t, inForce)

	require.NoError(t, table.Rewrite())
	require.NoError(t, table.setUplinks([]string{"eth0", "gone"}))
	require.NoError(t, table.setUplinks([]string{"lo", "eth0"}))
	uplinks, err := table.uplinks()
	require.NoError(t, err)
	require.Equal(t, []string{"eth0", "lo"}, uplinks)
	var most []nft.Range
	for _, a := range []netip.Addr{netip.MustParseAddr("10.0.0.0"), netip.MustParseAddr("fd00::")} {
		for range maxClientRanges {
			most, a = append(most, nft.Range{First: a, Last: a}), a.Next().Next()
		}
	}
	all := []nft.Range{nft.RangeOf(netip.MustParsePrefix("0.0.0.0/0")), nft.RangeOf(netip.MustParsePrefix("::/0"))}
	for _, want := range [][]nft.Range{all, most, most[1:], all} {
		require.NoError(t, table.setClients(want))
		clients, err := table.clients()
		require.NoError(t, err)
		require.Equal(t, want, clients)
	}
	inForce, err = table.InForce()
	require.NoError(t, err)
	require.True(t, inForce)
}

// After a displacement, each removal reads all members, which is slow in a large cluster.
func TestOnlyOverlappingMembersDisplaceOthers(t *testing.T) {
	c := tableConfig{network: "net"}
	conn, err := nft.Open(rig.NewHost(t).NS, familyInet, c.name())
	require.NoError(t, err)
	defer conn.Close()
	displaces := func(first, last string, remove bool) bool {
		m := member{exemptGroup, nft.Range{First: netip.MustParseAddr(first), Last: netip.MustParseAddr(last)}}
		displaced, err := newTable(conn, c).change([]member{m}, remove)
		require.NoError(t, err)
		return displaced
	}
	require.False(t, displaces("10.0.0.0", "10.0.0.255", false), "the first write creates the sets")
	require.False(t, displaces("10.0.2.0", "10.0.2.255", false))
	require.False(t, displaces("10.0.2.0", "10.0.2.255", true))
	require.True(t, displaces("10.0.0.0", "10.0.1.255", false))
}

func TestTableInGuests(t *testing.T) {
	for _, kernel := range guest.Kernels(t) {
		t.Run(kernel, func(t *testing.T) {
			modules := []string{"veth", "nft_chain_nat", "nft_masq", "nft_nat", "nft_ct", "nft_fib_inet"}
			if kernel == "6.1" || kernel == "6.12" { // their nf_tables needs it, but modules.dep does not list it
				modules = append([]string{"crc32c_generic"}, modules...)
			}
			guest.Test(t, "^TestTableFindsItsRules$", guest.Options{Kernel: kernel, Modules: modules})
		})
	}
}
