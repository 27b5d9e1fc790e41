package flowtable

import (
	"math"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

const (
	flowtableName = "connections"

	// lastPriority is for the chain and the flowtable, so that the other chains of their hooks come first.
	lastPriority = math.MaxInt32

	// offloadOneIn is the mean number of packets until a connection is offloaded. Sampling spares short and quiet
	// connections the work, and unlike a threshold it needs no conntrack counters.
	offloadOneIn = 16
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
		// The kernel would send the replies through this packet's link, whatever the routes say.
		skip("answers take another link", nft.Is(nft.ReverseLink, 0, 0, 0, 0)),
		nft.NewRule("TCP", tcp, nft.Has(nft.Status, statusAssured), nft.Offload(flowtableName)),
		// After SNAT to the node's IP, a datagram might pass for a tunnel packet, which only its payload reveals.
		nft.NewRule("UDP", nft.Is(nft.Protocol, unix.IPPROTO_UDP), nft.Lacks(nft.Status, statusSNAT),
			nft.Offload(flowtableName)))

	return map[string]nft.Chain{"forward": samplingChain(), offloadChain: {Rules: rules}}
}

// offloadChain must not be an nft keyword such as "offload", or a saved ruleset would not load.
const offloadChain = "candidates"

// samplingChain returns the chain that picks the packets which may offload their connection.
//
// Conntrack misses the ACKs that are offloaded. If a stream then ends its exchange with a bare ACK, its entry gets the
// five-minute timeout for unacknowledged data, and a stateful firewall would cut the idle stream. An offload extends
// the timeout to a day.
func samplingChain() nft.Chain {
	const (
		aboutFiveMinutes = 1 << 18 // milliseconds
		finSynRstPsh     = 0x0f
	)
	return nft.Chain{Hook: nft.Filter(nft.Forward, lastPriority), Rules: []nft.Rule{
		nft.NewRule("some packets", nft.OneIn(offloadOneIn), nft.Goto(offloadChain)),
		nft.NewRule("acknowledgements that shorten the timeout", nft.ExpiresAfter(aboutFiveMinutes),
			nft.Is(nft.Protocol, unix.IPPROTO_TCP), nft.LacksTCPFlags(finSynRstPsh), nft.Goto(offloadChain)),
	}}
}
