package firewall

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// A forwardRule is one of our rules in a forward chain of the host, or in one of our chains behind it. Its zero fields
// match all packets, and its zero verdict accepts them.
//
// iptables-nft refuses a whole table in which a rule has a set, and any mark may be the host's. So each range of
// addresses gets a rule of its own.
type forwardRule struct {
	in, out string
	from    nft.Range
	to      netip.Prefix
	podPort uint16
	state   connState

	// These are of the connection before DNAT.
	at       netip.Prefix
	protocol byte
	ports    ports

	verdict verdict
	chain   int // A jump leads to our chain with this index.
}

// A connState is a condition on a packet's connection.
type connState string

const (
	replies    connState = "replies"
	translated connState = "DNAT"
)

// maxComment is the longest comment that nft(8) reads back, in bytes.
const maxComment = 127

// comment describes all conditions, because the rules are compared by their comments.
func (r forwardRule) comment(owner string, family int, table byte) string {
	var words []string
	add := func(present bool, format string, values ...any) {
		if present {
			words = append(words, fmt.Sprintf(format, values...))
		}
	}

	add(table == unix.NFPROTO_INET, "IPv%s", ruleset.Families()[family].Name)
	add(r.state != "", "%s", r.state)
	add(r.protocol != 0, "of %s/%d", protocolNames()[r.protocol], r.ports.first)
	if r.ports.last > r.ports.first {
		words[len(words)-1] += fmt.Sprint("-", r.ports.last)
	}
	add(r.at.IsValid(), "at %v", r.at)
	if r.from.First.IsValid() {
		words = append(words, "from "+formatRange(r.from))
	}
	add(r.in != "", "on %s", r.in)
	add(r.to.IsValid(), "to %v", r.to)
	add(r.podPort != 0, "port %d", r.podPort)
	add(r.out != "", "to %s", r.out)
	add(r.verdict == drop, "is banned")
	add(r.verdict == back, "returns")
	add(r.verdict == jump, "goes to chain %d", r.chain)

	start := owner + " "
	return start + ruleset.Short(strings.ReplaceAll(strings.Join(words, " "), `"`, "'"), maxComment-len(start))
}

func formatRange(r nft.Range) string {
	if all := prefixesOf(r); len(all) == 1 {
		return all[0].String()
	}
	return r.String()
}

// A dialect is the form of the rules in one chain.
type dialect struct {
	table    byte // its family
	iptables bool // write the form that all versions of iptables-nft read, with its extensions
}

// encode returns the rule for a family, which is an index into [ruleset.Families]. A jump leads to target.
func (r forwardRule) encode(comment, target string, family int, d dialect) nft.Rule {
	f := ruleset.Families()[family]
	var all []nft.Expr
	add := func(present bool, condition func() nft.Expr) {
		if present {
			all = append(all, condition())
		}
	}

	add(d.table == unix.NFPROTO_INET, f.Only)
	add(r.in != "", func() nft.Expr { return matchLink(nft.InLink, r.in) })
	add(r.out != "", func() nft.Expr { return matchLink(nft.OutLink, r.out) })
	add(r.protocol != 0, func() nft.Expr { return nft.Is(nft.Protocol, r.protocol) })
	add(r.to.IsValid(), func() nft.Expr { return nft.Within(f.Dest, r.to) })
	add(r.from.First.IsValid(), func() nft.Expr { return d.matchSources(f, r.from) })
	add(r.state != "" && d.iptables, r.conntrackExtension)
	add(r.state != "" && !d.iptables, r.conntrackExpressions)
	return nft.NewRule(comment, append(all, nft.Counter(), r.encodeVerdict(target))...)
}

func (r forwardRule) encodeVerdict(target string) nft.Expr {
	switch r.verdict {
	case drop:
		return nft.Drop()
	case back:
		return nft.Return()
	case jump:
		return nft.Jump(target)
	}
	return nft.Accept()
}

func matchLink(f nft.Field, name string) nft.Expr {
	if prefix, ok := strings.CutSuffix(name, "+"); ok {
		return nft.Is(f, []byte(prefix)...)
	}
	return nft.Is(f, nft.LinkName(name)...)
}

func (d dialect) matchSources(f ruleset.Family, r nft.Range) nft.Expr {
	if all := prefixesOf(r); len(all) == 1 {
		return nft.Within(f.Source, all[0])
	}
	if !d.iptables {
		return nft.Between(f.Source, r.First.AsSlice(), r.Last.AsSlice())
	}

	info := make([]byte, 72) // a struct xt_iprange_mtinfo
	copy(info, r.First.AsSlice())
	copy(info[16:], r.Last.AsSlice())
	info[64] = 1 // IPRANGE_SRC
	return extension("iprange", 1, info)
}

// conntrackExtension returns the conditions on the connection as "-m conntrack".
func (r forwardRule) conntrackExtension() nft.Expr {
	// These are offsets and flags of a struct xt_conntrack_mtinfo3.
	const address, mask, firstPort, states, lastPort = 32, 48, 140, conntrackFlags + 4, 156
	const firstPodPort, lastPodPort = 142, 158 // The pod's port is the source port of replies.
	const byState, byAddress, byPort, byPodPort, dnat = 1, 1 << 3, 1 << 9, 1 << 10, 1 << 7

	info := make([]byte, 168)
	put := func(offset, value int) { binary.NativeEndian.PutUint16(info[offset:], uint16(value)) }

	flags := byState
	put(states, map[connState]int{replies: ctEstablished | ctRelated, translated: dnat}[r.state])
	if r.at.IsValid() {
		flags |= byAddress
		copy(info[address:], r.at.Addr().AsSlice())
		copy(info[mask:], net.CIDRMask(r.at.Bits(), r.at.Addr().BitLen()))
	}
	if r.protocol != 0 && r.ports != allPorts() {
		flags |= byPort
		put(firstPort, r.ports.first)
		put(lastPort, r.ports.last)
	}
	if r.podPort != 0 {
		flags |= byPodPort
		put(firstPodPort, int(r.podPort))
		put(lastPodPort, int(r.podPort))
	}

	put(conntrackFlags, flags)
	return extension("conntrack", 3, info)
}

// conntrackExpressions returns the conditions on the connection as nft(8) writes them.
func (r forwardRule) conntrackExpressions() nft.Expr {
	if r.state == replies {
		return nft.Has(nft.State, ctEstablished|ctRelated)
	}

	// nft(8) prints the protocol as a part of the pod's port, and needs it before it reads the original port back.
	var all nft.Expr
	port := func(number int) []byte { return binary.BigEndian.AppendUint16(nil, uint16(number)) }
	if r.podPort != 0 {
		all = nft.Is(nft.Port, port(int(r.podPort))...)
	}

	all = append(all, nft.Has(nft.Status, ctDNAT)...)
	if r.at.IsValid() {
		field := nft.OriginalDest6
		if r.at.Addr().Is4() {
			field = nft.OriginalDest4
		}
		at := nft.RangeOf(r.at)
		all = append(all, nft.Between(field, at.First.AsSlice(), at.Last.AsSlice())...)
	}
	if r.protocol != 0 && r.ports != allPorts() {
		all = append(all, nft.Between(nft.OriginalPort, port(r.ports.first), port(r.ports.last))...)
	}
	return all
}

// extension returns a match of iptables.
func extension(name string, revision uint32, info []byte) nft.Expr {
	return nlmsg.Nest(unix.NFTA_LIST_ELEM, nlmsg.Text(unix.NFTA_EXPR_NAME, "match"), nlmsg.Nest(unix.NFTA_EXPR_DATA,
		nlmsg.Text(unix.NFTA_MATCH_NAME, name), nlmsg.Number(unix.NFTA_MATCH_REV, revision),
		nlmsg.Bytes(unix.NFTA_MATCH_INFO, info)))
}
