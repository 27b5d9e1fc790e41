package policy

import (
	"context"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/wait"
)

// A flush of nftables also turns conntrack off, so it misses the TCP connections that begin then. It later picks each
// one up from its next packet, and takes the sender for the client. If that was the server, a denied client would
// keep its connection, because its packets now count as replies.
//
// Only the ports can tell the ends apart. We doubt conntrack only if they clearly contradict it, so that no allowed
// connection stalls: the sender has a server's port, and the receiver a client's. The rules drop such a packet unless
// it is also allowed as a reply. Where they come too late or cannot decide, we reverse the conntrack entry.

type portRange struct{ first, last uint16 }

// clientPorts returns the source ports of NFS clients, and the ephemeral ports of the common operating systems.
func clientPorts() []portRange { return []portRange{{665, 1023}, {32768, lastPort}} }

// serverPorts returns all other ports.
func serverPorts() []portRange { return []portRange{{0, 664}, {1024, 32767}} }

func isClientPort(port uint16) bool {
	return slices.ContainsFunc(clientPorts(), func(r portRange) bool { return r.first <= port && port <= r.last })
}

func (r portRange) has(port nft.Field) nft.Expr {
	return nft.Between(port, portBytes(r.first), portBytes(r.last))
}

// undecided is the set that has an element while the rules have lately left a connection to [kernel.watchPickUps].
const undecided = "picked_up"

// pickUpChain returns the name of the chain that pickUpRules fill.
func (d direction) pickUpChain() string { return "picked_up_" + d.String() }

// checkPickUp returns the rule that leads there. It costs the packets of a tracked connection one comparison.
func (d direction) checkPickUp() nft.Rule {
	return rule("connections with a missed handshake", nft.Jump(d.pickUpChain()),
		nft.Has(nft.State, stateNew), nft.LacksSYN())
}

// addPickUps adds the chains and the set for connections that conntrack picks up.
func (l layout) addPickUps(add func(string, func() nft.Chain)) {
	// Expired elements count until they are collected.
	l.Sets[undecided] = nft.Set{Type: nft.SetType{Timeout: revokedTimeout, Size: 16}.Of(nft.Family)}
	for d := range directions {
		add(d.pickUpChain(), func() nft.Chain { return nft.Chain{Rules: d.pickUpRules()} })
	}
}

// pickUpRules returns the rules that judge a packet as a reply if it seems to come from a server.
//
// A verdict ends the base chain, so a packet can get only one in each direction. If it needs one as a request too,
// because both of its ends are isolated here, it takes that one.
func (d direction) pickUpRules() (rules []nft.Rule) {
	for _, ports := range clientPorts() {
		rules = append(rules, rule("from the port of a client", nft.Return(), isTCP(), ports.has(nft.SourcePort)))
	}
	for _, ports := range serverPorts() {
		rules = append(rules, rule("to the port of a server", nft.Return(), isTCP(), ports.has(nft.Port)))
	}

	for _, f := range families() {
		pod, peer := packetPath{direction: d}.ends(f)
		rules = append(rules,
			rule("left to the agent", nft.Remember(undecided, nft.Family), f.only,
				nft.In(f.isolated(d), pod), nft.In(f.isolated(d), peer)),
			rule("judged as a request", nft.Return(), f.only, nft.In(f.isolated(d), pod)))
	}

	return append(rules, rule("judged as a reply", nft.Goto(packetPath{direction: d, replies: true}.String())))
}

func isTCP() nft.Expr { return nft.Is(nft.Protocol, byte(TCP)) }

// noteHooks wakes watchPickUps when packets begin to pass the rules. It needs k.mu.
func (k *kernel) noteHooks(t nft.Table) {
	fixed := t.Chains[ingress.String()]
	hooked := t.Active && fixed.Hook != (nft.Hook{}) && len(fixed.Rules) > 0
	if hooked && !k.hooked {
		wait.Notify(k.newlyHooked)
	}
	k.hooked = hooked
}

// watchPickUps reverses the conntrack entries that hide a denied connection, until ctx ends. Other programs' rules may
// turn conntrack on before ours are back, so it also looks whenever ours come into force.
func (k *kernel) watchPickUps(ctx context.Context) error {
	var due bool
	var restUntil time.Time // it goes on polling meanwhile, or the element could expire unseen
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-k.newlyHooked:
			due = true
		case <-time.After(wait.UntilTick(revokedInterval)):
		}

		rules := k.desired()
		if rules == nil || !rules.isolatesAny() {
			continue
		}

		due = due || k.hasUndecided()
		if !due || time.Now().Before(restUntil) {
			continue
		}

		began := time.Now()
		if err := k.reverseDenied(rules); err != nil {
			k.Log.Warn("denied connections that began while the rules were missing may go on", "error", err)
		}
		due, restUntil = false, time.Now().Add(restPerScan*time.Since(began))
	}
}

// hasUndecided leaves it to the engine to report a table that cannot be read.
func (k *kernel) hasUndecided() (found bool) {
	_ = k.withTable(func(w *nft.Conn) error {
		elements, err := w.Elements(undecided)
		found = len(elements) > 0
		return err
	})
	return found
}

// reverseDenied reverses the picked-up entries that seem to lead from a server to a client which the rules deny. Such a
// connection then stalls like any revoked one, and resumes if it is allowed again.
func (k *kernel) reverseDenied(rules *Rules) error {
	hidesDenial := func(f conntrack.Flow) bool {
		server, client := f.Orig.Src, f.Orig.Dst
		return !isClientPort(server.Port()) && isClientPort(client.Port()) && !rules.Allows(TCP, client.Addr(), server)
	}
	return netns.Within(k.NetNS, func() error { return conntrack.ReversePickedUp(nil, hidesDenial) })
}
