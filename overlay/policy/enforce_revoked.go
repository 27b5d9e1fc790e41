package policy

import (
	"context"
	"net/netip"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/wait"
)

// Without a handshake, conntrack takes whoever spoke first for the client. If that direction is revoked, the other
// end's packets are dropped as replies, even if it may open the same flow, and each of them renews the entry. Programs
// with fixed ports, such as WireGuard, would never recover. So the rules record such drops, and we delete the entries.

const (
	revokedInterval = 3 * time.Second  // between two reads of the records
	revokedGrace    = 2 * time.Second  // a flow that is allowed again by then keeps its entry, and so its NAT
	revokedTimeout  = 10 * time.Second // of a record
	maxRevoked      = 4096             // records per family; later packets record the other pairs
	restPerScan     = 100              // limits the scans of conntrack to 1% of a core
)

// revoked returns the name of the set with the clients and servers whose replies were dropped lately.
func (f family) revoked() string { return "revoked" + f.suffix }

// addRevoked adds the sets that revokedRules fills.
func (l layout) addRevoked() {
	for _, f := range families() {
		l.Sets[f.revoked()] = nft.Set{Type: nft.SetType{Timeout: revokedTimeout, Size: maxRevoked}.Of(f.dest, f.source)}
	}
}

// revokedRules returns the rules that record a dropped reply.
func revokedRules() (rules []nft.Rule) {
	for _, f := range families() {
		rules = append(rules, rule("revoked flows", nft.Remember(f.revoked(), f.dest, f.source), f.only,
			nft.IsNot(nft.Protocol, byte(TCP)), nft.IsNot(nft.Protocol, byte(SCTP))))
	}
	return rules
}

type addressPair struct{ client, server netip.Addr }

// watchRevoked deletes the conntrack entries of revoked flows until ctx ends.
func (k *kernel) watchRevoked(ctx context.Context) error {
	for wait.Tick(ctx, revokedInterval) {
		pairs := k.readRevoked()
		if len(pairs) == 0 || !wait.Sleep(ctx, revokedGrace) {
			continue
		}

		began := time.Now()
		if err := k.deleteRevoked(pairs); err != nil {
			k.Log.Warn("UDP flows that are denied in one direction may stay blocked in the other", "error", err)
		}

		// The records expire meanwhile, so only new drops cause another scan.
		wait.Sleep(ctx, max(revokedTimeout, restPerScan*time.Since(began)))
	}
	return nil
}

// readRevoked returns the recorded pairs. It leaves it to the engine to report a table that cannot be read.
func (k *kernel) readRevoked() map[addressPair]bool {
	if rules := k.desired(); rules == nil || !rules.isolatesAny() {
		return nil
	}

	pairs := map[addressPair]bool{}
	_ = k.withTable(func(w *nft.Conn) error {
		for _, f := range families() {
			elements, _ := w.Elements(f.revoked())
			for _, e := range elements {
				client, _ := netip.AddrFromSlice(e.Key[:len(e.Key)/2])
				server, _ := netip.AddrFromSlice(e.Key[len(e.Key)/2:])
				pairs[addressPair{client, server}] = true
			}
		}
		return nil
	})
	return pairs
}

// deleteRevoked deletes the denied flows between the pairs. TCP and SCTP keep their entries, because conntrack would
// pick up a revoked connection from the server's next packet.
func (k *kernel) deleteRevoked(pairs map[addressPair]bool) error {
	rules := k.desired()
	isRevoked := func(f conntrack.Flow) bool {
		protocol := Protocol(f.Protocol)
		if protocol == TCP || protocol == SCTP {
			return false
		}
		return pairs[addressPair{f.From, f.To.Addr()}] && !rules.Allows(protocol, f.From, f.To)
	}

	var filters []conntrack.Filter
	for pair := range pairs {
		filters = append(filters, conntrack.Filter{Src: pair.client})
	}
	return netns.Within(k.NetNS, func() error { return conntrack.Delete(nil, isRevoked, filters...) })
}
