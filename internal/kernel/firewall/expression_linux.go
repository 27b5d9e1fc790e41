package firewall

import (
	"bytes"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// An expression is a part of a rule.
type expression struct {
	name  []byte
	attrs [12]nlmsg.Attrs // by their type
}

// decodeExpressions appends the expressions in a list, such as a rule's.
func decodeExpressions(all []expression, list nlmsg.Attrs) []expression {
	for _, element := range list.All() {
		all = append(all, decodeExpression(element))
	}
	return all
}

func decodeExpression(element nlmsg.Attrs) expression {
	return newExpression(bytes.TrimRight(element.Get(unix.NFTA_EXPR_NAME), "\x00"), element.Get(unix.NFTA_EXPR_DATA))
}

func newExpression(name []byte, attrs nlmsg.Attrs) expression {
	x := expression{name: name}
	for kind, value := range attrs.All() {
		if int(kind) < len(x.attrs) {
			x.attrs[kind] = value
		}
	}
	return x
}

func (x *expression) number(kind int) uint32 { return x.attrs[kind].Number() }

// data returns the value in a nested attribute.
func data(nested nlmsg.Attrs) []byte { return nested.Get(unix.NFTA_DATA_VALUE) }

// An evaluation runs the expressions of a rule for a packet, as the kernel does: they load values into registers
// and compare them.
type evaluation struct {
	step
	packet    *probe
	sets      *tableSets
	registers [4 * words]byte
	known     [words]bool
}

const words = 20 // registers of four bytes

// evaluate returns the effect of a rule's expressions on a packet.
func evaluate(all []expression, p *probe, s *tableSets) step {
	if p.bounds != nil {
		p.bounds.addExpressions(all, p, s)
		return step{}
	}

	e := evaluation{packet: p, sets: s, step: step{match: always}}
	for i := 0; i < len(all) && e.match != never; i++ {
		e.run(&all[i])
	}
	return e.step
}

// require adds a condition to the rule's match.
func (e *evaluation) require(m match) { e.match = both(e.match, m) }

// run runs one expression. An unknown expression may have any result.
func (e *evaluation) run(x *expression) {
	if e.packet.ordinary != nil && e.runOrdinary(x) {
		return
	}

	switch string(x.name) {
	case "meta":
		setsMark := x.attrs[unix.NFTA_META_SREG] != nil && x.number(unix.NFTA_META_KEY) == unix.NFT_META_MARK
		e.marks = e.marks || setsMark
		e.load(x.attrs[unix.NFTA_META_DREG], e.packet.meta(x.number(unix.NFTA_META_KEY)))
	case "ct":
		e.runCT(x)
	case "payload":
		e.load(x.attrs[unix.NFTA_PAYLOAD_DREG], e.payload(x))
	case "fib":
		e.load(x.attrs[unix.NFTA_FIB_DREG], e.lookupFIB(x))
	case "numgen": // its first number stands for all, so that kube-proxy's choice leads to an endpoint
		e.require(perhaps)
		e.load(x.attrs[unix.NFTA_NG_DREG], native(x.number(unix.NFTA_NG_OFFSET)))
	case "bitwise":
		e.bitwise(x)
	case "cmp":
		e.require(e.compare(x.attrs[unix.NFTA_CMP_SREG], x.number(unix.NFTA_CMP_OP), x.attrs[unix.NFTA_CMP_DATA]))
	case "range":
		from := e.compare(x.attrs[unix.NFTA_RANGE_SREG], unix.NFT_CMP_GTE, x.attrs[unix.NFTA_RANGE_FROM_DATA])
		to := e.compare(x.attrs[unix.NFTA_RANGE_SREG], unix.NFT_CMP_LTE, x.attrs[unix.NFTA_RANGE_TO_DATA])
		e.require(both(from, to).negateIf(x.number(unix.NFTA_RANGE_OP) == unix.NFT_RANGE_NEQ))
	case "lookup":
		e.lookup(x)
	case "match":
		name := bytes.TrimRight(x.attrs[unix.NFTA_MATCH_NAME], "\x00")
		e.require(e.packet.matchExtension(name, x.number(unix.NFTA_MATCH_REV), x.attrs[unix.NFTA_MATCH_INFO]))
	case "immediate":
		e.store(x.attrs[unix.NFTA_IMMEDIATE_DREG], x.attrs[unix.NFTA_IMMEDIATE_DATA])
	case "target":
		e.target(x.attrs[unix.NFTA_TARGET_NAME].Text())
	case "reject":
		e.verdict = drop
	case "nat", "masq", "redir":
		e.verdict = translate
	case "queue":
		e.target("NFQUEUE")
	case "limit":
		e.require(perhaps)
	case "exthdr":
		// Unless it only tests for an IPv6 extension header, or reads an option, the rule ends without that header.
		e.require(min(perhaps, matches(x.number(unix.NFTA_EXTHDR_OP)+x.number(unix.NFTA_EXTHDR_FLAGS) != 0)))
		clear(e.known[:])
	case "counter", "log", "notrack", "last", "flow_offload":
	default:
		e.require(perhaps)
		clear(e.known[:])
	}
}

// runCT runs a ct expression, which reads or sets a conntrack field.
func (e *evaluation) runCT(x *expression) {
	key := x.number(unix.NFTA_CT_KEY)
	if x.attrs[unix.NFTA_CT_SREG] != nil {
		e.marks = e.marks || key == unix.NFT_CT_MARK
		return
	}

	e.require(matches(!e.packet.Untracked || key == unix.NFT_CT_STATE))
	e.load(x.attrs[unix.NFTA_CT_DREG], e.packet.ctValue(key))
}

func (e *evaluation) payload(x *expression) []byte {
	from := int(x.number(unix.NFTA_PAYLOAD_OFFSET))
	to := from + int(x.number(unix.NFTA_PAYLOAD_LEN))
	switch x.number(unix.NFTA_PAYLOAD_BASE) {
	case unix.NFT_PAYLOAD_NETWORK_HEADER:
		return e.packet.network(from, to)
	case unix.NFT_PAYLOAD_TRANSPORT_HEADER:
		return e.packet.transport(from, to)
	}
	return nil
}

// lookupFIB returns the result of a fib expression that asks for an address type, and nil for any other.
func (e *evaluation) lookupFIB(x *expression) []byte {
	if x.number(unix.NFTA_FIB_RESULT) != unix.NFT_FIB_RESULT_ADDRTYPE {
		return nil
	}

	switch x.number(unix.NFTA_FIB_FLAGS) {
	case unix.NFTA_FIB_F_SADDR:
		return native(e.packet.addressType(source))
	case unix.NFTA_FIB_F_DADDR:
		return native(e.packet.addressType(destination))
	}
	return nil
}

// load sets a register; an unknown value is nil.
func (e *evaluation) load(register, value []byte) {
	at := nft.Word(register)
	if at == 0 || at >= words {
		return // the expression sets a value of the packet, and does not read one
	}

	if value == nil {
		clear(e.known[at:min(at+4, words)])
	}
	for ; len(value) > 0 && at < words; at++ {
		var part [4]byte
		value = value[copy(part[:], value):]
		copy(e.registers[4*at:], part[:])
		e.known[at] = true
	}
}

// read returns length bytes from a register, nil if one of them is unknown.
func (e *evaluation) read(register []byte, length int) []byte {
	first := nft.Word(register)
	for at := first; 4*at < 4*first+length; at++ {
		if at >= words || !e.known[at] {
			return nil
		}
	}

	if length == 0 {
		return nil
	}
	return e.registers[4*first:][:length]
}

func (e *evaluation) bitwise(x *expression) {
	value := bytes.Clone(e.read(x.attrs[unix.NFTA_BITWISE_SREG], int(x.number(unix.NFTA_BITWISE_LEN))))
	mask, xor := data(x.attrs[unix.NFTA_BITWISE_MASK]), data(x.attrs[unix.NFTA_BITWISE_XOR])
	if x.number(nft.BitwiseOp) != 0 || len(mask) != len(value) || len(xor) != len(value) {
		value = nil
	}

	for i := range value {
		value[i] = value[i]&mask[i] ^ xor[i]
	}
	e.load(x.attrs[unix.NFTA_BITWISE_DREG], value)
}

func (e *evaluation) compare(register []byte, op uint32, nested []byte) match {
	with := data(nested)
	value := e.read(register, len(with))
	if value == nil {
		return perhaps
	}

	order := bytes.Compare(value, with)
	// The results are in the order of enum nft_cmp_ops.
	return matches([]bool{order == 0, order != 0, order < 0, order <= 0, order > 0, order >= 0}[op%6])
}

// lookup searches a set, or a map to values or verdicts.
func (e *evaluation) lookup(x *expression) {
	name := x.attrs[unix.NFTA_LOOKUP_SET].Text()
	set := e.sets.describe(name)
	key := e.read(x.attrs[unix.NFTA_LOOKUP_SREG], set.keySize)

	var value []byte
	found, isList := e.inList(name, key)
	if !isList && key != nil && !set.isDynamic {
		value, found = e.sets.element(name, bytes.Clone(key))
	}

	e.require(found.negateIf(x.number(unix.NFTA_LOOKUP_FLAGS)&unix.NFT_LOOKUP_F_INV != 0))
	if result := x.attrs[unix.NFTA_LOOKUP_DREG]; result != nil {
		e.store(result, value)
	}
}

// store puts a nested value or verdict into a register.
func (e *evaluation) store(register, nested nlmsg.Attrs) {
	switch {
	case register.Number() != unix.NFT_REG_VERDICT:
		e.load(register, data(nested))
	case nested == nil:
		e.verdict = accept // of an unknown element
	default:
		e.setVerdict(nested)
	}
}

// setVerdict decodes an nftables verdict into the step.
func (s *step) setVerdict(nested nlmsg.Attrs) {
	switch code, chain := nft.DecodeVerdict(nested); code {
	case unix.NFT_CONTINUE:
	case nft.VerdictDrop:
		s.verdict = drop
	case unix.NFT_RETURN:
		s.verdict = back
	case unix.NFT_JUMP, unix.NFT_GOTO:
		s.verdict, s.chain = jump, chain
		s.isGoto = code == unix.NFT_GOTO
	case nft.VerdictAccept:
		s.verdict = accept
	default:
		s.target("NFQUEUE")
	}
}
