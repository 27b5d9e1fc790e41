package flannel

import (
	"errors"
	"fmt"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A place has rules of flanneld: a chain of iptables-nft, or in its mode nftables a whole table.
type place struct {
	family      byte
	table       string
	chain, from string // a rule of the chain from jumps to chain
}

func places() []place {
	return []place{
		{unix.NFPROTO_IPV4, "nat", "FLANNEL-POSTRTG", "POSTROUTING"},
		{unix.NFPROTO_IPV6, "nat", "FLANNEL-POSTRTG", "POSTROUTING"},
		{unix.NFPROTO_IPV4, "filter", "FLANNEL-FWD", "FORWARD"},
		{unix.NFPROTO_IPV6, "filter", "FLANNEL-FWD", "FORWARD"},
		{family: unix.NFPROTO_IPV4, table: "flannel-ipv4"},
		{family: unix.NFPROTO_IPV6, table: "flannel-ipv6"},
	}
}

// eachPlace visits the places that exist, also after an error.
func eachPlace(visit func(place, *nft.Conn) error) error {
	conn, err := nft.Open(nil, unix.NFPROTO_IPV4, "")
	if err != nil {
		return err
	}
	defer conn.Close()
	var errs []error
	for _, p := range places() {
		table := conn.Beside(p.family, p.table)
		exists, err := table.Exists()
		if exists && p.chain != "" {
			exists, err = table.HasChain(p.chain)
		}
		if exists {
			err = visit(p, table)
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// findRules returns the names of the places. Those that cannot be read count as absent, because the agent reports a
// kernel without nftables and missing capabilities.
func findRules() (names []string) {
	_ = eachPlace(func(p place, _ *nft.Conn) error {
		if p.chain == "" {
			names = append(names, "table "+p.table)
		} else {
			names = append(names, "chain "+p.chain)
		}
		return nil
	})
	return slices.Compact(names)
}

// removeRules keeps a chain without which the host would drop the packets of pods, unless it is replaced.
func removeRules(replaced bool) error {
	return eachPlace(func(p place, table *nft.Conn) error {
		if p.chain == "" {
			return table.Remove()
		}
		from, _, err := table.Chain(p.from)
		if err != nil {
			return err
		}
		if from.Drops && !replaced {
			return fmt.Errorf("chain %s stays, because %s has the policy DROP; give -accept-forward", p.chain, p.from)
		}
		rules, err := table.Rules(p.from)
		if err != nil {
			return err
		}
		b := table.Batch()
		for _, r := range rules {
			if r.JumpsTo(p.chain) {
				b.DeleteRule(r)
			}
		}
		b.DeleteChain(p.chain)
		if err := b.Commit(); err != nil {
			return fmt.Errorf("remove chain %s: %w", p.chain, err)
		}
		return nil
	})
}
