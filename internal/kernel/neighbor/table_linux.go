package neighbor

import (
	"bytes"
	"errors"
	"maps"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// A Table refuses a pod's claims to the addresses of the gateway and of other pods. The agent writes the rules, and
// both it and the plugins write elements. It is not safe for concurrent use.
type Table struct{ *ruleset.Table }

// NewTable describes a table in which nobody but its owner may claim an address of the ranges.
func NewTable(conn *nft.Conn, ranges []netip.Prefix) *Table {
	t := &Table{ruleset.New(conn)}
	t.layOut(ranges)
	return t
}

// InForce reports whether the table has its rules, and the one set that no rule needs.
func (t *Table) InForce() (bool, error) {
	if inForce, err := t.Table.InForce(); !inForce || err != nil {
		return false, err
	}
	return t.Conn.HasSet(nft.SignatureSet)
}

// withTable calls do with a table that has no layout. A kernel without nftables has no table, which is not an error.
func withTable(network string, do func(*Table) error) error {
	conn, err := nft.Open(nil, unix.NFPROTO_BRIDGE, TableName(network))
	if err == nil {
		defer conn.Close()
		err = do(&Table{ruleset.New(conn)})
	}

	if errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}

// Refused returns the sorted names of the ports whose claims were dropped within the last ten minutes.
func Refused(network string) (ports []string, _ error) {
	err := withTable(network, func(t *Table) (err error) {
		ports, err = t.portsIn(refusedSet)
		return err
	})
	return ports, err
}

// portsIn returns the sorted names in a set of ports.
func (t *Table) portsIn(set string) (names []string, _ error) {
	elements, err := t.Conn.Elements(set)
	for _, e := range elements {
		names = append(names, unix.ByteSliceToString(e.Key))
	}

	slices.Sort(names)
	return names, err
}

type element struct{ set, key string }

// Content is the elements of a table's sets.
type Content map[element]bool

// Restrict lets a port claim these addresses, which no other port may then claim without the same call.
func (c Content) Restrict(port string, own []netip.Addr) {
	name := string(nft.LinkName(port))
	c[element{portSet, name}] = true
	c.Reserve(own)

	for _, kind := range allClaims() {
		for _, addr := range own {
			if addr.BitLen() == kind.bits {
				c[element{kind.ownSet(), name + string(addr.AsSlice())}] = true
			}
		}
	}
}

// Reserve keeps the restricted ports from claiming addresses that are not their own.
func (c Content) Reserve(addrs []netip.Addr) {
	for _, kind := range allClaims() {
		for _, addr := range addrs {
			if addr.BitLen() == kind.bits {
				c[element{kind.takenSet(), string(addr.AsSlice())}] = true
			}
		}
	}
}

// Owners returns the addresses of each port, by its name.
func (c Content) Owners() map[string][]netip.Addr {
	_, allowing := setNames()
	owners := map[string][]netip.Addr{}
	for e := range c {
		if !slices.Contains(allowing, e.set) {
			continue
		}

		key := []byte(e.key)
		if addr, ok := netip.AddrFromSlice(key[min(unix.IFNAMSIZ, len(key)):]); ok {
			name := unix.ByteSliceToString(key[:unix.IFNAMSIZ])
			owners[name] = append(owners[name], addr)
		}
	}
	return owners
}

// setNames returns the sets whose elements restrict, and then those whose elements allow.
func setNames() (restricting, allowing []string) {
	restricting = []string{portSet}
	for _, kind := range allClaims() {
		restricting = append(restricting, kind.takenSet())
		allowing = append(allowing, kind.ownSet())
	}
	return restricting, allowing
}

// Read returns the content. If a plugin adds a port meanwhile, the result never has its restrictions alone.
func (t *Table) Read() (Content, error) {
	content := Content{}
	for _, set := range slices.Concat(setNames()) {
		elements, err := t.Conn.Elements(set)
		if err != nil {
			return nil, err
		}
		for _, e := range elements {
			content[element{set, string(e.Key)}] = true
		}
	}
	return content, nil
}

// Confirm adds to have the elements of want that the table has by now. It reads no others.
func (t *Table) Confirm(have, want Content) error {
	for e := range want {
		if have[e] {
			continue
		}

		found, err := t.Conn.Find(e.set, []byte(e.key))
		if err != nil {
			return err
		}
		if len(found) > 0 {
			have[e] = true
		}
	}
	return nil
}

// Update writes the difference between two contents. If that takes several transactions, none leaves a pod without its
// own addresses.
func (t *Table) Update(have, want Content) error {
	restricting, allowing := setNames()
	if err := t.write((*nft.Batch).AddElements, want.without(have, slices.Concat(allowing, restricting))); err != nil {
		return err
	}
	return t.write((*nft.Batch).DeleteElements, have.without(want, slices.Concat(restricting, allowing)))
}

// write adds or deletes elements, in their order.
func (t *Table) write(change func(*nft.Batch, string, ...nft.Element), elements []ruleset.Element) error {
	for chunk := range slices.Chunk(elements, ruleset.MaxElements) {
		b := t.Conn.Batch()
		ruleset.Queue(chunk, func(set string, elements ...nft.Element) { change(b, set, elements...) })
		if err := b.Commit(); err != nil {
			return err
		}
	}
	return nil
}

// without returns the elements that the other content lacks, in the order of the sets.
func (c Content) without(other Content, sets []string) (rest []ruleset.Element) {
	for _, set := range sets {
		for e := range c {
			if e.set == set && !other[e] {
				rest = append(rest, ruleset.Element{Set: set, Element: nft.Element{Key: []byte(e.key)}})
			}
		}
	}
	return rest
}

// add restricts a new port. Usually it deletes nothing, so that closing the socket does not wait for the kernel. It
// signs the additions, so that the agent need not read its tables for each new pod.
func (t *Table) add(port string, own []netip.Addr) error {
	earlier, err := t.readPort(port)
	if err != nil {
		return err
	}

	want := Content{}
	want.Restrict(port, own)
	b := t.Conn.Batch()
	ruleset.Queue(want.without(nil, slices.Concat(setNames())), b.AddElements)
	b.Sign()

	err = b.Commit()
	if err == nil {
		err = t.write((*nft.Batch).DeleteElements, earlier.without(want, slices.Concat(setNames())))
	}
	if errors.Is(err, unix.ENOENT) { // the agent has deleted them first, or has to restore the table after a flush
		return nil
	}
	return err
}

// readPort returns the addresses that an earlier port of this name could claim.
func (t *Table) readPort(port string) (Content, error) {
	name := nft.LinkName(port)
	if found, err := t.Conn.Find(portSet, name); len(found) == 0 {
		return nil, err
	}

	_, allowing := setNames()
	content, err := t.Read()
	maps.DeleteFunc(content, func(e element, _ bool) bool {
		return !slices.Contains(allowing, e.set) || !bytes.HasPrefix([]byte(e.key), name)
	})
	return content, err
}
