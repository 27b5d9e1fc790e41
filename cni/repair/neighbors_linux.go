package repair

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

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
	outdated := s.outdated.Swap(false)
	if !outdated && s.rulesFor == addrs && time.Since(s.cache.readAt) < recheckAfter {
		if err := s.withCache(ctx, table, do); !errors.Is(err, errNotCached) {
			return err
		}
	}
	return s.withContent(ctx, table, addrs, do)
}

// A tableCache spares a pod's start the reading of the whole table.
type tableCache struct {
	content neighbor.Content // it may lack the elements that plugins have added since
	readAt  time.Time        // zero: content is invalid

	lastRight neighbor.Content // the elements when they last needed no change
}

var errNotCached = errors.New("only the table has the IPs of a new pod")

// withCache is withTable for a table whose rules are in force. It reads only the elements that the cache lacks.
func (s neighborStore) withCache(ctx context.Context, table *neighbor.Table, do func([]change) error) error {
	have := s.cache.content
	return s.withPorts(ctx, have.Owners(), func(b *bridgeLook) error {
		for _, p := range b.pods {
			if !p.leased && p.link.Group == neighbor.Group && b.recorded[p.link.Name] == nil {
				return errNotCached
			}
		}

		want := b.content()
		if err := table.Confirm(have, want); err != nil {
			return err
		}
		return do(slices.Concat(s.elementChanges(table, have, want), b.groupChanges(), b.changes))
	})
}

// withContent is withTable with a fresh reading of the table. That precedes the look at the links, so that the link of
// each element that a plugin has added is found.
func (s neighborStore) withContent(
	ctx context.Context, table *neighbor.Table, addrs *addressing, do func([]change) error,
) error {
	s.cache.readAt = time.Time{}
	rules, err := s.ruleChanges(table, addrs)
	if err != nil {
		return err
	}
	have, err := table.Read()
	if err != nil {
		return err
	}
	if len(rules) == 0 {
		s.cache.content, s.cache.readAt = have, time.Now()
	}

	return s.withPorts(ctx, have.Owners(), func(b *bridgeLook) error {
		return do(slices.Concat(rules, s.elementChanges(table, have, b.content()), b.groupChanges(), b.changes))
	})
}

// elementChanges returns the change that writes the elements, unless the table has them.
func (s neighborStore) elementChanges(table *neighbor.Table, have, want neighbor.Content) []change {
	if maps.Equal(have, want) {
		s.cache.lastRight = want
		return nil
	}

	update := func() error {
		err := table.Update(have, want)
		if err != nil {
			s.cache.readAt = time.Time{}
			return err
		}

		s.cache.content, s.cache.lastRight = want, want
		return nil
	}

	// The numbers show the engine that writes take effect, even if a drain deletes a pod between any two looks.
	text := fmt.Sprintf("the table %s has outdated addresses (%d elements, wanted: %d)",
		table.Conn.Name, len(have), len(want))
	return []change{{exposure{text: text, damaged: s.hasLost(have, want)}, update}}
}

// hasLost reports whether the table lacks a wanted element that it once had. Only another program removes those.
func (s neighborStore) hasLost(have, want neighbor.Content) bool {
	for e := range want {
		if s.cache.lastRight[e] && !have[e] {
			return true
		}
	}
	return false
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
