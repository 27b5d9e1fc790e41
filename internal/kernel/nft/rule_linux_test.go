package nft_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Each rule equals the one that nft(8) writes for its text, and not any other.
func TestRulesAreEqualByTheirExpressions(t *testing.T) {
	testenv.NetAdmin(t)
	testenv.Need(t, "the kernel's nft_fib", newNS(t).Do(nft.ProbeFIB))
	ipv4, tcp := nft.Is(nft.Family, unix.NFPROTO_IPV4), nft.Is(nft.Protocol, unix.IPPROTO_TCP)
	source := netip.MustParseAddr("10.0.0.1")
	cases := []struct {
		text  string
		parts []nft.Expr
	}{
		{"accept", []nft.Expr{nft.Accept()}},
		{"counter drop", []nft.Expr{nft.Drop()}},
		{"counter return", []nft.Expr{nft.Counter(), nft.Return()}},
		{"jump other", []nft.Expr{nft.Jump("other")}},
		{"goto other", []nft.Expr{nft.Goto("other")}},
		{"ip daddr @s", []nft.Expr{ipv4, nft.In("s", nft.Dest4)}},
		{"ip saddr @s", []nft.Expr{ipv4, nft.In("s", nft.Source4)}},
		{"ip saddr != @s", []nft.Expr{ipv4, nft.NotIn("s", nft.Source4)}},
		{"meta l4proto tcp ip saddr @s", []nft.Expr{ipv4, tcp, nft.In("s", nft.Source4)}},
		{"ip daddr 127.0.0.0/8", []nft.Expr{ipv4, nft.Begins(nft.Dest4, 127)}},
		{"ip daddr 10.0.0.0/9", []nft.Expr{ipv4, nft.Within(nft.Dest4, netip.MustParsePrefix("10.0.0.0/9"))}},
		{"meta nfproto ipv4", []nft.Expr{ipv4}},
		{"meta nfproto ipv6", []nft.Expr{nft.Is(nft.Family, unix.NFPROTO_IPV6)}},
		{`iifname != "lo"`, []nft.Expr{nft.IsNot(nft.InLink, nft.LinkName("lo")...)}},
		{"fib saddr . iif oif != 0", []nft.Expr{nft.IsNot(nft.ReverseLink, 0, 0, 0, 0)}},
		{"rt ip nexthop != 0.0.0.0", []nft.Expr{nft.IsNot(nft.NextHop4, 0, 0, 0, 0)}},
		{"rt ip nexthop & 255.255.255.0 @s", []nft.Expr{nft.In("s", nft.NextHop4.Prefix(24))}},
		{"rt ip6 nexthop != ::", []nft.Expr{nft.IsNot(nft.NextHop6, make([]byte, 16)...)}},
		{"fib daddr type != unspec", []nft.Expr{nft.IsNot(nft.DestType, 0, 0, 0, 0)}},
		{"tcp dport 80 notrack", []nft.Expr{tcp, nft.Is(nft.Port, 0, 80), nft.NoTrack()}},
		{"snat ip to 10.0.0.1", []nft.Expr{nft.SNAT(unix.NFPROTO_IPV4, source)}},
		{"snat ip to 10.0.0.1 fully-random", []nft.Expr{nft.RandomSNAT(unix.NFPROTO_IPV4, source)}},
	}
	ns, commands := newNS(t), "table inet t { set s { type ipv4_addr; }; chain other { }; chain c { }; }\n"
	for _, c := range cases {
		commands += "add rule inet t c " + c.text + ` comment "same"` + "\n"
	}
	run(t, ns, commands)
	conn, err := nft.Open(ns, unix.NFPROTO_INET, "t")
	require.NoError(t, err)
	defer conn.Close()
	rules, err := conn.Rules("c")
	require.NoError(t, err)
	require.Len(t, rules, len(cases))
	for i, c := range cases {
		for j, r := range rules {
			require.Equal(t, i == j, nft.NewRule("same", c.parts...).Equal(r), "%s, and %s", c.text, cases[j].text)
		}
		require.False(t, nft.NewRule("other", c.parts...).Equal(rules[i]), "%s with another comment", c.text)
	}
}
