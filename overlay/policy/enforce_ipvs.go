package policy

import (
	"encoding/binary"
	"errors"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// IPVS takes a packet for a Service in the input hook, and sends it on to the backend through the output hook, so the
// forward hook sees only the replies. Two more base chains therefore judge the packets in the output hook that are not
// the node's own. Each hook slows down all that the node sends, so they exist only while kube-proxy uses IPVS.

// An ipvsMode says whether kube-proxy uses IPVS, and what the rules do about it.
type ipvsMode int

const (
	withoutIPVS   ipvsMode = iota
	ipvsChecked            // the output hook has the chains
	ipvsUnchecked          // the kernel lacks nft_fib_inet, so they could not recognize the node's own packets
)

const routeLocal = 2 // RTN_LOCAL

// addIPVS adds a chain for each direction in which a pod is isolated.
func (l layout) addIPVS(c Config, add func(string, func() nft.Chain)) {
	for d := range directions {
		if l.ipvs == ipvsChecked && len(l.rules.isolated[d]) > 0 {
			add("ipvs_"+d.String(), func() nft.Chain { return packetPath{direction: d}.ipvsChain(c) })
		}
	}
}

// ipvsChain returns the chain for the requests that IPVS sends on. They still have their client's IP.
func (w packetPath) ipvsChain(c Config) nft.Chain {
	var rules []nft.Rule
	for _, f := range families() {
		rules = append(rules, w.notIsolated(f))
	}

	isLocal := nft.Is(nft.SourceType, binary.NativeEndian.AppendUint32(nil, routeLocal)...)
	rules = append(rules,
		rule("replies", nft.Accept(), isReply()),
		rule("packets of the node", nft.Accept(), isLocal))

	// IPVS leaves no trace of DNAT in conntrack.
	for _, f := range families() {
		rules = append(rules, rule("its own Service", nft.Accept(), f.only, nft.In(f.hairpins(), f.source, f.dest)))
	}

	return nft.Chain{Hook: nft.Filter(nft.Output, 0), Rules: append(rules, w.verdicts(c)...)}
}

// findIPVS returns the present mode, or the last one if the link cannot be read. It needs k.mu, and the namespace of
// the table.
func (k *kernel) findIPVS() ipvsMode {
	c, err := nl.Open()
	if err != nil {
		return k.ipvs
	}
	defer c.Close()

	switch _, err := c.Link(nat.IPVSLink); {
	case errors.Is(err, nl.ErrNotFound):
		return withoutIPVS
	case err != nil, k.ipvs != withoutIPVS:
		return k.ipvs
	case errors.Is(nft.ProbeFIB(), errors.ErrUnsupported):
		return ipvsUnchecked
	}
	return ipvsChecked
}

// adaptToIPVS makes the desired table follow the mode that a read has found.
func (e *Enforcer) adaptToIPVS(mode ipvsMode) {
	e.change(func() {
		if mode == e.want.ipvs {
			return
		}

		e.want.ipvs, e.index.problemsStale = mode, true
		if e.want.rules != nil {
			e.want = e.want.next(e.want.rules, e.config)
			e.table.Replace(map[string]layout{e.config.table(): e.want})
		}
	})
}

func uncheckedIPVSProblem() error {
	cause := errors.New("kube-proxy uses IPVS and the kernel lacks nft_fib_inet, so this node's policies check only " +
		"the replies from a Service: denied UDP packets can still arrive")
	return newProblem(codes.KubeProxyIPVS, nat.IPVSLink, cause,
		"load that module and restart the agent, or switch kube-proxy to nftables or iptables mode")
}
