package firewall

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// This file has the matches of lists and limits. Their results depend on earlier packets or on other programs, so they
// are known only for an ordinary client.

func (l List) compare(o List) int {
	return cmp.Or(cmp.Compare(l.String(), o.String()), cmp.Compare(l.Seconds, o.Seconds),
		cmp.Compare(matches(l.Allows), matches(o.Allows)))
}

// ordinaryMSS is the maximum segment size in the SYN of an ordinary client.
const ordinaryMSS = 1440

// matchOrdinary evaluates an iptables match extension for an ordinary client.
func matchOrdinary(name []byte, revision uint32, info []byte) match {
	is := func(wanted string, size int) bool { return string(name) == wanted && len(info) >= size }
	switch {
	case is("limit", 0):
		return always
	case is("hashlimit", 20) && revision == 1:
		return withinHashLimit(info[16:])
	case is("hashlimit", 276) && revision >= 2:
		return withinHashLimit(info[272:])
	case is("connlimit", 24) && revision == 1: // mask, limit, flags
		limit, flags := binary.NativeEndian.Uint32(info[16:]), binary.NativeEndian.Uint32(info[20:])
		return matches(limit == 0).negateIf(flags&1 != 0)
	case is("set", 4) && revision >= 1 && matchesSourceInSet(info):
		return never.negateIf(info[3]&1 != 0)
	case is("recent", recentSize):
		r := decodeRecent(info)
		return matches(r.adds).negateIf(r.inverted)
	case is("tcpmss", 5): // minimum, maximum, invert
		return between(ordinaryMSS, readUint16(info), readUint16(info[2:])).negateIf(info[4] != 0)
	}
	return perhaps
}

// withinHashLimit evaluates the mode of a struct hashlimit_cfg.
func withinHashLimit(mode []byte) match {
	const above = 1 << 4 // XT_HASHLIMIT_INVERT
	return matches(binary.NativeEndian.Uint32(mode)&above == 0)
}

// matchesSourceInSet reports whether a struct xt_set_info looks up a packet's source. Any other ipset has the host's
// own ports or addresses, so nothing can be assumed about it.
func matchesSourceInSet(info []byte) bool {
	const sources = 0b111_1110 // The flags have a bit for each dimension, after the one for negation.
	return info[3]&sources != 0
}

// ipsetName returns the name of the ipset with an index, in the namespace of the calling thread.
func ipsetName(index uint16) string {
	const option, getByIndex, version = 83, 7, 6 // linux/netfilter/ipset/ip_set.h

	request := make([]byte, 40) // a struct ip_set_req_get_set
	binary.NativeEndian.PutUint32(request, getByIndex)
	binary.NativeEndian.PutUint32(request[4:], version)
	binary.NativeEndian.PutUint16(request[8:], index)

	if err := legacyFamilies()[0].get(option, request); err != nil {
		return fmt.Sprint("#", index)
	}
	return unix.ByteSliceToString(request[8:])
}

// A recentMatch is a struct xt_recent_mtinfo.
type recentMatch struct {
	name           string
	seconds, hits  uint32
	adds, inverted bool
}

const recentSize = 210

func decodeRecent(info []byte) recentMatch {
	const set = 1 << 1 // XT_RECENT_SET
	return recentMatch{
		name:    unix.ByteSliceToString(info[10:recentSize]),
		seconds: binary.NativeEndian.Uint32(info), hits: binary.NativeEndian.Uint32(info[4:]),
		adds: info[8]&set != 0, inverted: info[9] != 0,
	}
}

// runOrdinary runs an nftables expression for an ordinary client, and reports whether it knows the expression.
func (e *evaluation) runOrdinary(x *expression) bool {
	// x/sys lacks these attributes.
	const connLimitCount, connLimitFlags, dynsetExpressions = 1, 2, 10

	switch string(x.name) {
	case "limit":
		e.require(matches(x.number(unix.NFTA_LIMIT_FLAGS)&unix.NFT_LIMIT_F_INV == 0))
	case "connlimit":
		e.require(matches(x.number(connLimitCount) > 0).negateIf(x.number(connLimitFlags)&1 != 0))
	case "dynset": // It adds the client to a set, whose elements may have limits.
		if x.number(unix.NFTA_DYNSET_FLAGS)&unix.NFT_DYNSET_F_INV != 0 {
			return false
		}
		e.runNested(x.attrs[unix.NFTA_DYNSET_EXPR], x.attrs[dynsetExpressions])
		set := e.sets.describe(x.attrs[unix.NFTA_DYNSET_SET_NAME].Text())
		e.runNested(set.expression, set.expressions)
	case "objref":
		return e.runObject(x.number(unix.NFTA_OBJREF_IMM_TYPE), x.attrs[unix.NFTA_OBJREF_IMM_NAME].Text())
	case "exthdr":
		return e.loadMSS(x)
	default:
		return false
	}
	return true
}

// runNested runs the expressions of a set's elements, which the kernel describes as a single one or as a list.
func (e *evaluation) runNested(single, list nlmsg.Attrs) {
	all := decodeExpressions(nil, list)
	if single != nil {
		all = append(all, decodeExpression(single))
	}
	for i := range all {
		e.run(&all[i])
	}
}

// runObject runs a named counter or limit, and reports whether the object is one.
func (e *evaluation) runObject(kind uint32, name string) bool {
	if kind != unix.NFT_OBJECT_LIMIT {
		return kind == unix.NFT_OBJECT_COUNTER
	}

	object, _ := e.sets.get(unix.NFT_MSG_GETOBJ, name, nlmsg.Number(unix.NFTA_OBJ_TYPE, kind))
	limit := newExpression([]byte("limit"), object.Get(unix.NFTA_OBJ_DATA))
	return object != nil && e.runOrdinary(&limit)
}

// loadMSS runs an exthdr expression if it reads the TCP option with the maximum segment size, and reports whether.
func (e *evaluation) loadMSS(x *expression) bool {
	const option, sizeOffset = 2, 2
	isMSS := bytes.Equal(x.attrs[unix.NFTA_EXTHDR_TYPE], []byte{option})
	if x.number(unix.NFTA_EXTHDR_OP) != unix.NFT_EXTHDR_OP_TCPOPT || !isMSS {
		return false
	}

	register, isTCP := x.attrs[unix.NFTA_EXTHDR_DREG], e.packet.protocol() == unix.IPPROTO_TCP
	switch testsPresence := x.number(unix.NFTA_EXTHDR_FLAGS)&unix.NFT_EXTHDR_F_PRESENT != 0; {
	case testsPresence && isTCP:
		e.load(register, []byte{1})
	case testsPresence:
		e.load(register, []byte{0})
	case x.number(unix.NFTA_EXTHDR_OFFSET) == sizeOffset:
		e.require(matches(isTCP))
		e.load(register, binary.BigEndian.AppendUint16(nil, ordinaryMSS))
	default:
		return false
	}
	return true
}

// inList looks a key up in a set of [bounds].members. ok is false for any other set.
func (e *evaluation) inList(set string, key []byte) (found match, ok bool) {
	if e.packet.ordinary == nil {
		return perhaps, false
	}

	members, ok := e.packet.ordinary.members[set]
	switch {
	case !ok:
		return perhaps, false
	case len(members) == 0:
		return never, true
	case key == nil:
		return perhaps, true
	}
	return matches(nft.Covers(members, e.packet.peer)), true
}
