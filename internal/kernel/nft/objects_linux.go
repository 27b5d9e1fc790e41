package nft

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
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

	b := all.Batch()
	b.DeleteTable()
	return b.Commit()
}

// A dump has the request for a kind of objects, and the attribute with their names.
type dump struct {
	kind          Kind
	message, name uint16
}

func dumps() []dump {
	return []dump{
		{KindTable, unix.NFT_MSG_GETTABLE, unix.NFTA_TABLE_NAME},
		{KindChain, unix.NFT_MSG_GETCHAIN, unix.NFTA_CHAIN_NAME},
		{KindRule, unix.NFT_MSG_GETRULE, unix.NFTA_RULE_CHAIN},
		{KindSet, unix.NFT_MSG_GETSET, unix.NFTA_SET_NAME},
		{KindStateful, unix.NFT_MSG_GETOBJ, unix.NFTA_OBJ_NAME},
		{KindFlowTable, unix.NFT_MSG_GETFLOWTABLE, flowtableName},
	}
}

func (d dump) object(m nlmsg.Object) Object {
	o := Object{Kind: d.kind, Family: FamilyName(m.Family), Name: m.Get(d.name).Text()}
	o.Table = m.Get(unix.NFTA_TABLE_NAME).Text()

	if d.kind == KindRule {
		var names []string
		for _, x := range m.Get(unix.NFTA_RULE_EXPRESSIONS).All() {
			names = append(names, x.Get(unix.NFTA_EXPR_NAME).Text())
		}
		o.Handle = number64(m.Get(unix.NFTA_RULE_HANDLE))
		o.Detail = strings.Join(names, " ")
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
	names := map[byte]string{
		unix.NFPROTO_INET: "inet", unix.NFPROTO_IPV4: "ip", unix.NFPROTO_IPV6: "ip6",
		unix.NFPROTO_ARP: "arp", unix.NFPROTO_NETDEV: "netdev", unix.NFPROTO_BRIDGE: "bridge",
	}
	return cmp.Or(names[proto], fmt.Sprintf("family-%d", proto))
}
