package nft

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/netns"
	"github.com/cnikit/cnikit/internal/nlmsg"
)

// Objects returns the objects of all families in ns: tables, then chains, rules, sets with their elements, stateful
// objects and flow tables. It reads identities, not contents: it returns the names of a rule's expressions and omits
// counters and the elements of dynamic sets, so that two lists of an unchanged ruleset are equal whatever traffic has
// passed. It needs CAP_NET_ADMIN in the namespace. Without nf_tables the error matches [errors.ErrUnsupported].
func Objects(ns *netns.NS) (all []Object, _ error) {
	c, err := Open(ns, unix.NFPROTO_UNSPEC, "")
	if err != nil {
		return nil, err
	}
	defer c.Close()
	for _, d := range dumps() {
		got, err := c.List(d.message)
		if err != nil {
			return nil, fmt.Errorf("list %ss: %w", d.kind, err)
		}
		for _, m := range got {
			o := d.object(m)
			all = append(all, o)
			if o.Kind != KindSet || IsDynamic(m.Attrs) {
				continue
			}
			elements, err := c.Beside(m.Family, o.Table).Elements(o.Name)
			if err != nil {
				return nil, fmt.Errorf("list elements of %s: %w", o, err)
			}
			for _, e := range elements {
				o.Kind, o.Detail = KindElement, e.detail()
				all = append(all, o)
			}
		}
	}
	return all, nil
}

// Flush deletes all nftables objects in ns, in one transaction, like an operator's "nft flush ruleset". It is for
// tests.
func Flush(ns *netns.NS) error {
	all, err := Open(ns, unix.NFPROTO_UNSPEC, "")
	if err != nil {
		return err
	}
	defer all.Close()
	return all.Remove()
}

// dump describes one listing: the request, and the attributes that identify an object in
// the answers.
type dump struct {
	kind        Kind
	message     uint16
	table, name uint16 // attribute types
}

func dumps() []dump {
	return []dump{
		{kind: KindTable, message: unix.NFT_MSG_GETTABLE, table: unix.NFTA_TABLE_NAME, name: unix.NFTA_TABLE_NAME},
		{kind: KindChain, message: unix.NFT_MSG_GETCHAIN, table: unix.NFTA_CHAIN_TABLE, name: unix.NFTA_CHAIN_NAME},
		{kind: KindRule, message: unix.NFT_MSG_GETRULE, table: unix.NFTA_RULE_TABLE, name: unix.NFTA_RULE_CHAIN},
		{kind: KindSet, message: unix.NFT_MSG_GETSET, table: unix.NFTA_SET_TABLE, name: unix.NFTA_SET_NAME},
		{kind: KindStateful, message: unix.NFT_MSG_GETOBJ, table: unix.NFTA_OBJ_TABLE, name: unix.NFTA_OBJ_NAME},
		// linux/netfilter/nf_tables.h: NFTA_FLOWTABLE_TABLE and _NAME, which x/sys lacks.
		{kind: KindFlowTable, message: unix.NFT_MSG_GETFLOWTABLE, table: 1, name: 2},
	}
}

func (d dump) object(m nlmsg.Object) Object {
	o := Object{Kind: d.kind, Family: FamilyName(m.Family), Table: m.Get(d.table).Text(), Name: m.Get(d.name).Text()}
	if d.kind == KindRule {
		var names []string
		for _, x := range m.Get(unix.NFTA_RULE_EXPRESSIONS).All() {
			names = append(names, x.Get(unix.NFTA_EXPR_NAME).Text())
		}
		o.Handle, o.Detail = number64(m.Get(unix.NFTA_RULE_HANDLE)), strings.Join(names, " ")
	}
	return o
}

// detail returns the key in hexadecimal; "end" marks the end of an interval, "default" is the catch-all element.
func (e Element) detail() string {
	key := cmp.Or(hex.EncodeToString(e.Key), "default")
	if e.Behind {
		return key + " end"
	}
	return key
}

// FamilyName returns the name of a family in nft(8).
func FamilyName(proto byte) string {
	switch proto {
	case unix.NFPROTO_INET:
		return "inet"
	case unix.NFPROTO_IPV4:
		return "ip"
	case unix.NFPROTO_ARP:
		return "arp"
	case unix.NFPROTO_NETDEV:
		return "netdev"
	case unix.NFPROTO_BRIDGE:
		return "bridge"
	case unix.NFPROTO_IPV6:
		return "ip6"
	}
	return fmt.Sprintf("family-%d", proto)
}
