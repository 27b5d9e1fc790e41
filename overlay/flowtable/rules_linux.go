package flowtable

import (
	"math"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

const (
	flowtableName = "connections"

	// last is the priority of the chain and of the flowtable, so that the other chains of their hooks come first.
	last = math.MaxInt32

	// chance is the mean number of packets until a connection is offloaded. It spares short and quiet connections
	// the work, and unlike a threshold it does not need the counters of connection tracking.
	chance = 16
)

// These are bits of the status of a tracked connection (linux/netfilter/nf_conntrack_common.h).
const (
	statusAssured = 1 << 2
	statusSNAT    = 1 << 4
	statusDNAT    = 1 << 5
)

// chains returns the rules that select connections. The hook sees the addresses of both pods, also behind a Service.
func chains(bridge string) map[string]nft.Chain {
	skip := func(comment string, conditions ...nft.Expr) nft.Rule {
		return nft.NewRule(comment, append(conditions, nft.Accept())...)
	}
	tcp := nft.Is(nft.Protocol, unix.IPPROTO_TCP)
	rules := []nft.Rule{
		// An offload corrupts conntrack's TCP state: Linux 6.18 drops the entry ten seconds after a half-close, and
		// 6.12 keeps it after a reset. NAT depends on that entry.
		skip("TCP with NAT", tcp, nft.Has(nft.Status, statusSNAT|statusDNAT)),
		skip("from other links", nft.NotIn(linkSet, nft.InLink)),
		skip("to other links", nft.NotIn(linkSet, nft.OutLink)),
	}
	if name := nft.LinkName(bridge); bridge != "" { // br_netfilter gives such a packet a route that is not real
		rules = append(rules, skip("bridged", nft.Is(nft.InLink, name...), nft.Is(nft.OutLink, name...)))
	}
	ipv4, ipv6 := nft.Is(nft.Family, unix.NFPROTO_IPV4), nft.Is(nft.Family, unix.NFPROTO_IPV6)
	rules = append(rules,
		skip("not from pods", ipv4, nft.NotIn(podSet4, nft.Source4)),
		skip("not to pods", ipv4, nft.NotIn(podSet4, nft.Dest4)),
		skip("not from pods", ipv6, nft.NotIn(podSet6, nft.Source6)),
		skip("not to pods", ipv6, nft.NotIn(podSet6, nft.Dest6)),
		// The kernel would send the answers through the link of this packet, whatever the routes say.
		skip("answers take another link", nft.Is(nft.ReverseLink, 0, 0, 0, 0)),
		nft.NewRule("TCP", tcp, nft.Has(nft.Status, statusAssured), nft.Offload(flowtableName)),
		// With the node's address a datagram might pass as a packet of the tunnel, which only its content reveals.
		nft.NewRule("UDP", nft.Is(nft.Protocol, unix.IPPROTO_UDP), nft.Lacks(nft.Status, statusSNAT),
			nft.Offload(flowtableName)))
	return map[string]nft.Chain{"forward": sample(), offloadChain: {Rules: rules}}
}

// offloadChain must not be an nft keyword such as "offload", or a saved ruleset would not load.
const offloadChain = "candidates"

// sample returns the chain that picks the packets which may offload their connection.
//
// Connection tracking misses the acknowledgements that are offloaded. If a stream then ends its exchange with a bare
// acknowledgement, its entry gets the five minutes for unacknowledged data, and a stateful firewall would cut
// the idle stream. An offload gives the entry a day.
func sample() nft.Chain {
	const (
		aboutFiveMinutes = 1 << 18 // milliseconds
		finSynRstPsh     = 0x0f
	)
	return nft.Chain{Hook: nft.Filter(nft.Forward, last), Rules: []nft.Rule{
		nft.NewRule("some packets", nft.OneIn(chance), nft.Goto(offloadChain)),
		nft.NewRule("acknowledgements that shorten the timeout", nft.ExpiresAfter(aboutFiveMinutes),
			nft.Is(nft.Protocol, unix.IPPROTO_TCP), nft.LacksTCPFlags(finSynRstPsh), nft.Goto(offloadChain)),
	}}
}
