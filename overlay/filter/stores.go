package filter

import (
	"cmp"
	"context"
	"errors"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
	"github.com/cnikit/cnikit/reconcile"
)

// members is the store of the addresses in the sets of the rules.
type members struct {
	backend *Backend
	count   int // of the members at the last observation

	// displaced is true if a write since the last observation may have removed members that overlap new ones.
	// Deleting such a member without reading the set could remove the endpoints of the ranges that replaced it.
	displaced bool
}

// Observe implements [reconcile.Store].
func (s *members) Observe(context.Context) (seen map[member]struct{}, err error) {
	err = s.backend.keeper.Do(func(conn *nft.Conn) (err error) {
		seen, err = readMembers(conn, s.count)
		return err
	})
	s.count = len(seen)
	s.displaced = s.displaced && err != nil
	return seen, err
}

// write applies a batch in one transaction. If that fails, each member gets its own, so that an invalid member does
// not block others.
func (s *members) write(ctx context.Context, writes []reconcile.Write[member, struct{}]) error {
	all := make([]member, len(writes))
	remove := writes[0].Op == reconcile.Remove
	for i, w := range writes {
		all[i] = w.Key
	}
	if !remove {
		defer s.backend.flows.afterMembers(all)
	}

	err := s.change(all, remove)
	if err == nil || len(all) == 1 {
		return err
	}

	for i := range writes {
		writes[i].Err = err
		if ctx.Err() == nil {
			writes[i].Err = s.change(all[i:i+1], remove)
		}
	}
	return nil
}

// change adds or removes members. It reads the sets only if they are not as the engine expects.
func (s *members) change(all []member, remove bool) error {
	if !remove || !s.displaced {
		err := s.backend.keeper.Do(func(conn *nft.Conn) error { return changeBlindly(conn, all, remove) })
		if err == nil {
			return nil
		}
	}

	return s.backend.open(layout{}, func(t *table) error {
		displaced, err := t.change(all, remove)
		s.displaced = s.displaced || displaced
		return err
	})
}

// Apply implements [reconcile.Store].
func (s *members) Apply(_ context.Context, m member, _ struct{}, _ *struct{}) error {
	return s.change([]member{m}, false)
}

// Delete implements [reconcile.Store].
func (s *members) Delete(_ context.Context, m member, _ struct{}) error {
	return s.change([]member{m}, true)
}

// rules is the store of the rules, which are one key: the table.
type rules struct{ backend *Backend }

// A layout is the desired or observed state of the rules, expressed as the inputs that they are generated from.
type layout struct {
	others   []tunnels.ID // the tunnels besides the configured one
	uplinks  []string     // a set that changes without the rules; nil in a desired state leaves it as it is
	uplink   string       // the usual one, which the rules name
	blocks   blocks
	address  netip.Addr // of this node
	revision int        // of the [hostFacts]
	damaged  bool       // the rules are not in force
	missing  bool       // the table itself is absent; implies damaged

	otherAddress netip.Addr     // see tableConfig
	podCIDRs     []netip.Prefix // likewise
	podRanges    []netip.Prefix // likewise
	hasConntrack bool           // likewise

	translatedTo []netip.Prefix
	clients      []nft.Range // like uplinks
}

func (l layout) equal(have layout) bool {
	return l.sameRules(have) && l.sameClients(have) && (l.uplinks == nil || slices.Equal(l.uplinks, have.uplinks))
}

func (l layout) sameClients(have layout) bool {
	return l.clients == nil || slices.Equal(l.clients, have.clients)
}

func (l layout) sameRules(o layout) bool {
	return l.damaged == o.damaged && l.blocks == o.blocks && l.address == o.address && l.revision == o.revision &&
		l.uplink == o.uplink && slices.Equal(l.others, o.others) && slices.Equal(l.translatedTo, o.translatedTo) &&
		l.otherAddress == o.otherAddress && l.hasConntrack == o.hasConntrack &&
		slices.Equal(l.podCIDRs, o.podCIDRs) && slices.Equal(l.podRanges, o.podRanges)
}

// Observe implements [reconcile.Store].
func (s rules) Observe(ctx context.Context) (map[string]layout, error) {
	s.backend.firstHostCheck()
	s.backend.lookForConntrack()
	_ = s.backend.updateUplinks(ctx) // Watch repeats it, and the kernel learns the uplinks meanwhile

	have := s.backend.layout()
	err := s.backend.open(have, func(t *table) (err error) {
		if have.uplinks, err = t.uplinks(); err != nil {
			return err
		}
		if have.clients, err = t.clients(); err != nil {
			return err
		}

		right, err := t.InForce()
		have.damaged = !right
		s.backend.flows.afterObservation(right)
		if have.damaged && err == nil {
			have.missing, err = t.isMissing()
		}
		return err
	})
	return map[string]layout{s.backend.config.name(): have}, err
}

// Apply implements [reconcile.Store]. Rules with empty sets would drop the packets of all nodes, so it fails if the
// table was removed after the last observation of the addresses. It detects that by the exempt set, which otherwise
// always has the multicast range.
func (s rules) Apply(_ context.Context, _ string, want layout, have *layout) error {
	return s.backend.open(want, func(t *table) error {
		if filled, err := t.hasMembers(exemptGroup); !filled {
			return cmp.Or(err, errors.New(
				"another program has emptied the nftables address sets; the rules will be written once the sets are restored"))
		}

		if want.uplinks != nil {
			if err := t.setUplinks(want.uplinks); err != nil {
				return err
			}
		}
		if !want.sameClients(*cmp.Or(have, &layout{})) {
			if err := t.setClients(want.clients); err != nil {
				return err
			}
			s.backend.flows.schedule()
		}

		if have != nil && have.sameRules(want) { // new rules would reset the counters
			return nil
		}
		if err := t.Rewrite(); err != nil {
			return err
		}
		s.backend.flows.afterRules()
		return nil
	})
}

// Delete implements [reconcile.Store].
func (s rules) Delete(context.Context, string, layout) error {
	return s.backend.keeper.Do((*nft.Conn).Remove)
}
