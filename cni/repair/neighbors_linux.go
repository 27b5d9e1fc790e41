package repair

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/neighbor"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// withChanges calls do with the missing protections, in the order in which to add them. Without the table, the ports
// still get their other protections.
func (s neighborStore) withChanges(ctx context.Context, do func([]change) error) error {
	if s.unsupported.Load() == nil {
		called := false
		err := s.table.Do(func(conn *nft.Conn) error {
			return s.withTable(ctx, conn, func(changes []change) error {
				called = true
				return do(changes)
			})
		})
		if called || !errors.Is(err, errors.ErrUnsupported) {
			return err
		}
		s.unsupported.Store(&err)
	}

	if s.config.Bridge == "" {
		return do(nil)
	}
	return s.withPorts(ctx, nil, func(b *bridgeLook) error { return do(b.changes) })
}

// withTable is withChanges on a kernel that may have the bridge family.
func (s neighborStore) withTable(ctx context.Context, conn *nft.Conn, do func([]change) error) error {
	if s.config.Bridge == "" {
		if exists, err := conn.Exists(); err != nil || !exists {
			return err
		}
		return do([]change{{exposure{text: "the table " + conn.Name + " is no longer needed"}, conn.Remove}})
	}

	addrs := s.addrs.Load()
	table := neighbor.NewTable(conn, addrs.ranges())
	rules, err := s.ruleChanges(table, addrs)
	if err != nil {
		return err
	}

	// The table is read before the links, so that the link of each element that a plugin has added is found.
	have, err := table.Read()
	if err != nil {
		return err
	}

	return s.withPorts(ctx, have.Owners(), func(b *bridgeLook) error {
		var elements []change
		if want := b.content(); !maps.Equal(have, want) {
			update := func() error { return table.Update(have, want) }
			elements = []change{{exposure{text: "the table " + conn.Name + " has outdated addresses"}, update}}
		}
		return do(slices.Concat(rules, elements, b.groupChanges(), b.changes))
	})
}

// ruleChanges returns the change that writes the rules, unless they are in force.
func (s neighborStore) ruleChanges(table *neighbor.Table, addrs *addressing) ([]change, error) {
	inForce, err := table.InForce()
	if err != nil {
		return nil, err
	}
	if inForce {
		s.rulesFor = addrs
		return nil, nil
	}

	if s.rulesFor == nil {
		if err := table.Try(); err != nil {
			return nil, err
		}
	}

	lack := exposure{text: "the table " + table.Conn.Name + " lacks its rules", damaged: s.rulesFor == addrs}
	return []change{{lack, table.Rewrite}}, nil
}

// ranges returns the prefixes whose addresses only IPAM may hand out. A configured subnet does not count, because with
// an uplink it may have other hosts and floating addresses.
func (a *addressing) ranges() []netip.Prefix {
	return slices.SortedFunc(slices.Values(a.podCIDRs), func(p, q netip.Prefix) int { return p.Addr().Compare(q.Addr()) })
}

// content returns the elements that the table needs.
func (b *bridgeLook) content() neighbor.Content {
	want := neighbor.Content{}
	want.Reserve(b.gateways)

	// The ADD of such a link is unfinished, or the link waits for its repair.
	for _, link := range b.links {
		if own := b.recorded[link.Attrs().Name]; len(own) > 0 && b.ports[link.Attrs().Index] == nil {
			want.Restrict(link.Attrs().Name, own)
		}
	}

	// A pod with several links answers on each for all its IPs.
	byNamespace := map[int][]netip.Addr{}
	for _, p := range b.pods {
		byNamespace[p.link.NetNsID] = append(byNamespace[p.link.NetNsID], p.addrs...)
	}

	for _, p := range b.pods {
		if len(p.addrs) > 0 {
			own := slices.Concat(byNamespace[p.link.NetNsID], p.linkLocals)
			want.Restrict(p.link.Name, slices.DeleteFunc(own, b.isGateway))
		}
	}
	return want
}

// groupChanges returns the changes that subject ports to the table.
func (b *bridgeLook) groupChanges() (changes []change) {
	for _, p := range b.pods {
		if len(p.addrs) > 0 && p.link.Group != neighbor.Group {
			join := func() error { return b.conn.SetGroup(p.device(), neighbor.Group) }
			changes = append(changes, change{exposure{text: p.link.Name + " may claim any address"}, join})
		}
	}
	return changes
}

// withPorts calls do with a look at the bridge. recorded has the addresses that the table has for each port.
func (s neighborStore) withPorts(ctx context.Context, recorded map[string][]netip.Addr, do func(*bridgeLook) error,
) error {
	conn, err := nl.Open()
	if err != nil {
		return err
	}
	defer conn.Close()

	b := &bridgeLook{neighbors: s.neighbors, conn: conn, view: nl.ViewOf(ctx), recorded: recorded}
	if err := b.read(ctx); err != nil {
		return err
	}
	return do(b)
}
