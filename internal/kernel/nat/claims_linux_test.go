package nat

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

func unopenedPortMap() *PortMap {
	p := &PortMap{table: &table{Table: ruleset.New(nil)}}
	p.layOut()
	return p
}

func host(n int) netip.Addr {
	return netip.AddrFrom4([4]byte{10, byte(n >> 16), byte(n >> 8), byte(n)})
}

// The model: a packet belongs to the narrowest claim that matches it, and of equal ones to the newest.
func TestEachPacketGoesToTheBestClaim(t *testing.T) {
	const hosts = 6
	p, random := unopenedPortMap(), rand.New(rand.NewPCG(1, 2))
	someRange := func() Range {
		first := random.IntN(hosts)
		return []Range{
			RangeOf(netip.MustParsePrefix("0.0.0.0/0")),
			{First: host(first), Last: host(first)},
			{First: host(first), Last: host(first + random.IntN(hosts))},
		}[random.IntN(3)]
	}
	count := func(r Range) int { return int(r.Last.As4()[3]) - int(r.First.As4()[3]) }
	for round := range 500 {
		var claims []element
		for i := range 1 + random.IntN(5) {
			o := Owner{"net", fmt.Sprint(i), "eth0"}
			target := Target{
				Addr: host(100 + i), Ports: []PortMapping{{unix.IPPROTO_TCP, 80, 80, []Range{someRange()}, []Range{someRange()}}},
			}
			claims = append(claims, toClaims(p.elements(o, target), claims, orderOf(o, false, claims))...)
		}
		mappings := p.resolveClaims(slices.Clone(claims))
		for n := range (hosts + 1) * (hosts + 1) {
			from, to := host(n/(hosts+1)), host(n%(hosts+1))
			matches := func(e element) bool {
				return e.addrMatch().clientIPs.Contains(from) && e.addrMatch().nodeIPs.Contains(to)
			}
			var want, got string
			var narrowest []int
			for _, c := range claims {
				size := []int{count(c.mapping().addrMatch().nodeIPs), count(c.mapping().addrMatch().clientIPs)}
				if matches(c.mapping()) && (want == "" || slices.Compare(size, narrowest) <= 0) {
					want, narrowest = c.Comment, size
				}
			}
			// the rules have the reverse order
			for _, s := range []*set{p.families[0].ranges, p.families[0].ports, p.families[0].addresses} {
				found := slices.DeleteFunc(slices.Clone(mappings), func(e element) bool { return e.set != s || !matches(e) })
				require.LessOrEqual(t, len(found), 1, "round %d: the kernel refuses elements that overlap", round)
				if len(found) == 1 {
					got = found[0].Comment
				}
			}
			require.Equal(t, want, got, "round %d: from %v to %v", round, from, to)
		}
	}
}

// The model compares a claim with every part, as earlier releases do.
func TestCoverageCutsLikeAList(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	someRange := func() Range {
		first := random.IntN(20)
		return Range{First: host(first), Last: host(first + random.IntN(8))}
	}

	for round := range 200 {
		var list []addrMatch
		covered := newCoverage(nil)
		covered.byClients = round%2 == 0
		for range 20 {
			claim := addrMatch{someRange(), someRange()}
			parts := claim.without(list)
			require.Equal(t, parts, claim.without(covered.overlapping(slot{}, claim)), "round %d", round)

			list = append(list, parts...)
			covered.add(slot{}, parts)
		}
	}
}

func TestOrderOfAttachmentsOfOneContainer(t *testing.T) {
	p := unopenedPortMap()
	var claims []element
	add := func(container, ifName string, behind bool) {
		o, all := Owner{ifName, container, ifName}, []Range{RangeOf(netip.MustParsePrefix("0.0.0.0/0"))}
		target := Target{Addr: host(len(claims)), Ports: []PortMapping{{unix.IPPROTO_TCP, 80, 80, all, all}}}
		claims = append(claims, toClaims(p.elements(o, target), claims, orderOf(o, behind, claims))...)
	}
	add("dead", "eth0", false)
	add("c", "eth0", true)
	add("c", "eth1", true)
	add("c", "eth2", false)
	add("c", "eth3", true)
	var holders []string
	for len(claims) > 0 {
		holders = append(holders, p.resolveClaims(claims)[0].Comment)
		claims = slices.DeleteFunc(claims, func(c element) bool { return c.Comment == holders[len(holders)-1] })
	}
	require.Equal(t, []string{"eth2:c:eth2", "eth0:c:eth0", "eth1:c:eth1", "eth3:c:eth3", "eth0:dead:eth0"}, holders)
}
