package nft

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// attempts is the maximum number of attempts to read a list that changes while it is read.
const attempts = 10

var errChanged = errors.New("changed while it was read")

// subsystem is the high byte of each nftables message type.
const subsystem = unix.NFNL_SUBSYS_NFTABLES << 8

// A Conn reads and changes one table. For missing objects it returns an empty result without an error; on a kernel
// without nf_tables, errors match [errors.ErrUnsupported]. It is not safe for concurrent use.
type Conn struct {
	Family byte // such as [unix.NFPROTO_INET]
	Name   string

	socket  nlmsg.Netfilter
	watcher *watcher // nil: none
}

// Open opens a table, which need not exist. A nil ns is the namespace of the calling thread.
func Open(ns *netns.NS, family byte, name string) (*Conn, error) {
	socket, err := nlmsg.OpenNetfilter(ns)
	if err != nil {
		return nil, fmt.Errorf("open nftables table %s: %w", name, err)
	}
	return &Conn{Family: family, Name: name, socket: socket}, nil
}

// Beside returns another table on the same socket. It is closed together with the first one.
func (c *Conn) Beside(family byte, name string) *Conn {
	return &Conn{Family: family, Name: name, socket: c.socket}
}

// Close closes the socket. After a deletion the kernel waits here until packets can no longer use the deleted objects,
// some 10 ms, unless enough time has already passed: close last.
func (c *Conn) Close() { c.socket.Close() }

// request returns the body of a request. The attribute for the table has the same number in all of them; without it,
// a request concerns all tables.
func (c *Conn) request(attrs ...[]byte) nlmsg.Object {
	var table []byte
	if c.Name != "" {
		table = nlmsg.Text(unix.NFTA_TABLE_NAME, c.Name)
	}
	return nlmsg.Object{Family: c.Family, Attrs: append(table, slices.Concat(attrs...)...)}
}

// Get returns the one object that a request such as NFT_MSG_GETSET names, or nil.
func (c *Conn) Get(kind uint16, attrs ...[]byte) (nlmsg.Attrs, error) {
	got, err := c.socket.List(subsystem|kind, unix.NLM_F_ACK, c.request(attrs...))
	if err != nil || len(got) == 0 {
		return nil, c.readError(err)
	}
	return got[0].Attrs, nil
}

// Scan dumps objects once, without keeping them. If any table changes meanwhile, the error matches [nlmsg.ErrChanged].
// take must not use the socket.
func (c *Conn) Scan(kind uint16, take func(nlmsg.Object), attrs ...[]byte) error {
	return c.readError(c.socket.Scan(subsystem|kind, unix.NLM_F_DUMP, c.request(attrs...), take))
}

// List dumps objects. A commit to any table flags a dump as interrupted, so next to a busy program a long dump is
// always flagged. List therefore also accepts a result that it has read twice in a row.
func (c *Conn) List(kind uint16, attrs ...[]byte) ([]nlmsg.Object, error) {
	var last []nlmsg.Object
	for attempt := range attempts {
		got, err := c.socket.List(subsystem|kind, unix.NLM_F_DUMP, c.request(attrs...))
		if errors.Is(err, nlmsg.ErrChanged) && attempt > 0 && sameObjects(kind, got, last) {
			err = nil
		}
		last = got

		switch {
		case errors.Is(err, nlmsg.ErrChanged):
		case err != nil:
			return nil, c.readError(err)
		case kind == unix.NFT_MSG_GETSETELEM && hasDuplicates(got):
			time.Sleep(time.Millisecond << attempt)
		default:
			return got, nil
		}
	}
	return nil, c.readError(errChanged)
}

// readError wraps the error of a read. A missing object is not an error.
func (c *Conn) readError(err error) error {
	if err == nil || errors.Is(err, unix.ENOENT) {
		return nil
	}
	if c.Name == "" {
		return fmt.Errorf("read nftables: %w", err)
	}
	return fmt.Errorf("read nftables table %s: %w", c.Name, err)
}

// sameObjects reports whether two dumps are equal. Rules are compared by their handles and stateful objects by their
// names, because packets change their counters.
func sameObjects(kind uint16, a, b []nlmsg.Object) bool {
	return slices.EqualFunc(a, b, func(a, b nlmsg.Object) bool {
		if kind == unix.NFT_MSG_GETRULE {
			return bytes.Equal(a.Get(unix.NFTA_RULE_HANDLE), b.Get(unix.NFTA_RULE_HANDLE))
		}
		if kind == unix.NFT_MSG_GETOBJ {
			return bytes.Equal(a.Get(unix.NFTA_OBJ_NAME), b.Get(unix.NFTA_OBJ_NAME))
		}
		return bytes.Equal(a.Attrs, b.Attrs)
	})
}

// Generation returns a number that each commit to any table of the namespace raises by one.
func (c *Conn) Generation() (uint32, error) {
	got, err := c.socket.List(subsystem|unix.NFT_MSG_GETGEN, unix.NLM_F_ACK, nlmsg.Object{})
	if len(got) == 0 {
		return 0, cmp.Or(err, error(unix.EBADMSG))
	}
	return got[0].Get(unix.NFTA_GEN_ID).Number(), err
}

// A Header describes a table without its content.
type Header struct {
	Exists, Dormant bool
	Handle          uint64 // changes when the table is replaced
	Objects         int    // chains, sets, stateful objects and flow tables
}

// Header reads the header of the table.
func (c *Conn) Header() (Header, error) {
	table, err := c.Get(unix.NFT_MSG_GETTABLE)
	return DecodeHeader(table), err
}

// DecodeHeader decodes the header from the kernel's table message.
func DecodeHeader(table nlmsg.Attrs) Header {
	const handle = 4 // NFTA_TABLE_HANDLE, which x/sys lacks
	return Header{
		Exists:  table != nil,
		Dormant: table.Get(unix.NFTA_TABLE_FLAGS).Number()&unix.NFT_TABLE_F_DORMANT != 0,
		Handle:  number64(table.Get(handle)),
		Objects: int(table.Get(unix.NFTA_TABLE_USE).Number()),
	}
}

// Exists reports whether the table exists.
func (c *Conn) Exists() (bool, error) {
	table, err := c.Header()
	return table.Exists, err
}

// Chain returns a chain without its rules.
func (c *Conn) Chain(name string) (_ Chain, exists bool, _ error) {
	if name == "" {
		return Chain{}, false, nil
	}
	chain, err := c.Get(unix.NFT_MSG_GETCHAIN, nlmsg.Text(unix.NFTA_CHAIN_NAME, name))
	return decodeChain(chain), chain != nil, err
}

// HasChain reports whether a chain of that name exists.
func (c *Conn) HasChain(name string) (bool, error) {
	_, exists, err := c.Chain(name)
	return exists, err
}

func decodeChain(attrs nlmsg.Attrs) Chain {
	hook, policy := attrs.Get(unix.NFTA_CHAIN_HOOK), attrs.Get(unix.NFTA_CHAIN_POLICY)
	return Chain{Drops: policy != nil && policy.Number() != VerdictAccept, Hook: Hook{
		Type:     attrs.Get(unix.NFTA_CHAIN_TYPE).Text(),
		At:       int(hook.Get(unix.NFTA_HOOK_HOOKNUM).Number()),
		Priority: int32(hook.Get(unix.NFTA_HOOK_PRIORITY).Number()),
	}}
}

// Chains returns all chains of the table without their rules. The kernel lists chains only for a whole family, where
// kube-proxy may have 50,000, so it asks for the expected ones by name, and lists the family only if the table has
// more.
func (c *Conn) Chains(expected ...string) (map[string]Chain, error) {
	found := map[string]Chain{}
	for _, name := range slices.Compact(slices.Sorted(slices.Values(expected))) {
		chain, exists, err := c.Chain(name)
		if err != nil {
			return nil, err
		}
		if exists {
			found[name] = chain
		}
	}

	table, tableErr := c.Header()
	sets, setErr := c.List(unix.NFT_MSG_GETSET)
	stateful, objectErr := c.List(unix.NFT_MSG_GETOBJ)
	if err := cmp.Or(tableErr, setErr, objectErr); err != nil || table.Objects <= len(found)+len(sets)+len(stateful) {
		return found, err
	}

	clear(found)
	err := c.Scan(unix.NFT_MSG_GETCHAIN, func(chain nlmsg.Object) {
		if chain.Get(unix.NFTA_CHAIN_TABLE).Text() == c.Name {
			found[chain.Get(unix.NFTA_CHAIN_NAME).Text()] = decodeChain(chain.Attrs)
		}
	})
	if err != nil && !errors.Is(err, nlmsg.ErrChanged) { // a write that misses a chain fails, and replaces the table
		return nil, err
	}
	return found, nil
}

// Rules returns the rules of a chain; "" means all chains.
func (c *Conn) Rules(chain string) (rules []Rule, _ error) {
	var only []byte
	if chain != "" {
		only = nlmsg.Text(unix.NFTA_RULE_CHAIN, chain)
	}

	got, err := c.List(unix.NFT_MSG_GETRULE, only)
	for _, o := range got {
		r := DecodeRule(o.Attrs)
		if o.Get(unix.NFTA_RULE_TABLE).Text() == c.Name && (chain == "" || r.Chain == chain) { // some kernels list all
			rules = append(rules, r)
		}
	}
	return rules, err
}

// PacketsByComment returns the packets that the table's rules have counted, summed by the rules' comments. It is
// cheaper than [Conn.Rules], which computes a digest of each rule.
func (c *Conn) PacketsByComment() (map[string]uint64, error) {
	got, err := c.List(unix.NFT_MSG_GETRULE)
	counted := map[string]uint64{}
	for _, o := range got {
		packets := Rule{expressions: Expr(o.Get(unix.NFTA_RULE_EXPRESSIONS))}.Packets()
		if packets > 0 && o.Get(unix.NFTA_RULE_TABLE).Text() == c.Name { // some kernels list all
			counted[commentOf(o.Get(unix.NFTA_RULE_USERDATA))] += packets
		}
	}
	return counted, err
}

// HasRules reports whether a table in the namespace of the calling thread is not dormant, and each of these chains has
// a rule.
func HasRules(family byte, table string, chains ...string) (bool, error) {
	c, err := Open(nil, family, table)
	if err != nil {
		return false, err
	}
	defer c.Close()

	for _, chain := range chains {
		if rules, err := c.Rules(chain); len(rules) == 0 {
			return false, err
		}
	}

	header, err := c.Header()
	return !header.Dormant, err
}
