package nat

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// SourceMACs drops the frames of a bridge port whose source is not the MAC address of the attachment.
type SourceMACs struct{ *table }

// OpenSourceMACs opens the nftables table, "cnikit_macs" of the family bridge.
func OpenSourceMACs() (*SourceMACs, error) {
	t, err := open(unix.NFPROTO_BRIDGE, MACsTable)
	if err != nil {
		return nil, err
	}

	t.Needs = "the family bridge of nf_tables, and the module nft_counter"
	ports := t.addSet("ports", exactKeys, nft.InLink)
	sources := t.addSet("sources", exactKeys, nft.InLink, nft.SourceMAC)
	t.Chain("prerouting", nft.Filter(nft.Prerouting, ruleset.PriorityRaw)).Rule("drop foreign sources",
		nft.In(ports.Name, nft.InLink), nft.NotIn(sources.Name, nft.InLink, nft.SourceMAC), nft.Drop())
	return &SourceMACs{t}, nil
}

// Add restricts a bridge port to one source MAC address, replacing that of an earlier port with the same name.
// An existing entry is not an error.
func (m *SourceMACs) Add(o Owner, port string, mac [6]byte) error {
	m.added = m.elements(o, port, mac)
	name, source := m.added[0], m.added[1]

	earlier, err := m.Conn.Find(name.set.Name, name.Key)
	if err == nil && len(earlier) > 0 {
		err = m.remove(func(e element) bool {
			return e.set == source.set && bytes.HasPrefix(e.Key, name.Key) && !e.equal(source)
		})
	}
	if err != nil {
		return err
	}

	return m.put(m.added)
}

// Check returns an error if anything that [SourceMACs.Add] wrote is missing. If the attachment was added with
// another address, the error matches [ErrOtherMAC].
func (m *SourceMACs) Check(o Owner, port string, mac [6]byte) error {
	wanted := m.elements(o, port, mac)
	err := m.check(wanted)
	if err == nil {
		return nil
	}

	source := wanted[1]
	all, _ := m.list(func(s *set) bool { return s == source.set }) // only improves the error
	if at := slices.IndexFunc(all, o.filter().elements); at >= 0 && !slices.ContainsFunc(all, source.equal) {
		return fmt.Errorf("nftables: table %s: %w, %s",
			m.Conn.Name, ErrOtherMAC, net.HardwareAddr(all[at].Key[unix.IFNAMSIZ:][:len(mac)]))
	}
	return err
}

// Delete ends the restriction of an attachment, even if the reference plugin attached it.
// An unknown attachment is not an error.
func (m *SourceMACs) Delete(o Owner) error {
	return errors.Join(m.DeleteOwn(o), m.deleteReferenceMACs(o))
}

// elements returns the attachment's elements for the sets "ports" and "sources", in this order.
func (m *SourceMACs) elements(o Owner, port string, mac [6]byte) []element {
	name := nft.LinkName(port)
	elements := make([]element, len(m.sets))
	for i, key := range [][]byte{name, slices.Concat(name, mac[:], []byte{0, 0})} { // padded to registers
		elements[i] = element{set: m.sets[i], Element: nft.Element{Key: key, End: key, Comment: o.comment()}, probe: key}
	}
	return elements
}
