package nat

import (
	"errors"
	"fmt"
	"net"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/nft"
)

// SourceMACs drops the frames of a bridge port whose source is not the MAC address of the attachment.
type SourceMACs struct{ *table }

// OpenSourceMACs opens the nftables table, "cnikit_macs" of the family bridge.
func OpenSourceMACs() (*SourceMACs, error) {
	t, err := open(nftables.TableFamilyBridge, macsTable)
	if err != nil {
		return nil, err
	}
	ports := t.set("ports", "ports", false, nftables.TypeIFName)
	sources := t.set("sources", "sources", false, nftables.TypeIFName, nftables.TypeEtherAddr)
	port := field{unix.IFNAMSIZ, func(register uint32) expr.Any { return &expr.Meta{Key: expr.MetaKeyIIFNAME, Register: register} }}
	source := field{6, func(register uint32) expr.Any {
		return &expr.Payload{DestRegister: register, Base: expr.PayloadBaseLLHeader, Offset: 6, Len: 6}
	}}
	foreign := in(sources.Set, port, source)
	foreign[len(foreign)-1].(*expr.Lookup).Invert = true
	t.hook("prerouting", nftables.ChainTypeFilter, nftables.ChainHookPrerouting, nftables.ChainPriorityRaw).
		rule("drop foreign sources", in(ports.Set, port), foreign, decide(expr.VerdictDrop))
	return &SourceMACs{t}, nil
}

// Add restricts the port to the address. An existing entry is not an error.
func (m *SourceMACs) Add(o Owner, port string, mac [6]byte) error {
	return m.put(m.elements(o, port, mac))
}

// Check returns an error when a part of the result of [SourceMACs.Add] is missing. If the attachment was added with
// another address, the error matches [ErrOtherMAC].
func (m *SourceMACs) Check(o Owner, port string, mac [6]byte) error {
	wanted := m.elements(o, port, mac)
	err := m.check(wanted)
	if err == nil {
		return nil
	}
	source := wanted[1]
	all, _ := m.list(func(s *set) bool { return s == source.set }) // only improves the error
	if at := slices.IndexFunc(all, o.owns); at >= 0 && !slices.ContainsFunc(all, source.equal) {
		return fmt.Errorf("nftables: table %s: %w, %s", m.Name, ErrOtherMAC, net.HardwareAddr(all[at].Key[unix.IFNAMSIZ:][:len(mac)]))
	}
	return err
}

// Delete ends the restriction of an attachment, even if the reference plugin attached it. An unknown attachment is not an error.
func (m *SourceMACs) Delete(o Owner) error { return errors.Join(m.table.Delete(o), m.referenceMACs(o)) }

// DeleteOwn is Delete for an attachment that the reference plugin did not create.
func (m *SourceMACs) DeleteOwn(o Owner) error { return m.table.Delete(o) }

func (m *SourceMACs) elements(o Owner, port string, mac [6]byte) []element {
	name := make([]byte, unix.IFNAMSIZ)
	copy(name, port)
	elements := make([]element, len(m.sets))
	for i, key := range [][]byte{name, slices.Concat(name, mac[:], []byte{0, 0})} { // padded to registers
		elements[i] = element{set: m.sets[i], Member: nft.Member{Key: key, End: key, Comment: o.comment()}, probe: key}
	}
	return elements
}
