package firewall

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"os"
	"strconv"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// These are socket options of iptables-legacy (linux/netfilter_ipv4/ip_tables.h; ip6_tables.h has the same numbers).
const (
	getInfo    = 64
	getEntries = 65
)

// legacy describes how to read the iptables-legacy rules of one IP family.
type legacy struct {
	names         string // file with the existing tables; a request for another table would create it
	family, level int
	tool          string
	addr          int  // bytes of an address
	proto         int  // offset of the protocol in an entry; the flags follow it
	invert        int  // offset of the flags for inverted conditions
	offsets       int  // offset of the fields target_offset and next_offset
	matches       int  // offset of the extensions
	goTo          byte // flag of a jump without return
}

func legacyFamilies() []legacy {
	return []legacy{
		{
			names: "ip_tables_names", family: unix.AF_INET, level: unix.SOL_IP, tool: "iptables-legacy", addr: 4, proto: 80,
			invert: 83, offsets: 88, matches: 112, goTo: 2,
		},
		{
			names: "ip6_tables_names", family: unix.AF_INET6, level: unix.SOL_IPV6, tool: "ip6tables-legacy", addr: 16,
			proto: 128, invert: 132, offsets: 140, matches: 168, goTo: 4,
		},
	}
}

// These limit the size of a table, because the kernel returns only whole ones. A simulation can do without a table of
// more than about 25,000 rules, but the verdicts of host ports must not depend on the number of bans.
const (
	maxSimulatedBytes = 8 << 20
	maxInputBytes     = 128 << 20
)

// legacyBases returns the built-in chains in the namespace of the calling thread. It reads the rules of a table when
// they are first needed, and keeps only one table. Without CAP_NET_RAW it returns an error.
func legacyBases(maxBytes int, work *int) (bases []baseChain, err error) {
	loaded := &legacyRules{maxBytes: maxBytes, work: work}
	for _, l := range legacyFamilies() {
		names, _ := os.ReadFile("/proc/thread-self/net/" + l.names) // missing on a kernel without iptables-legacy
		for table := range strings.FieldsSeq(string(names)) {
			info := make([]byte, 84) // struct ipt_getinfo
			copy(info, table)
			if err := l.get(getInfo, info); err != nil {
				return nil, fmt.Errorf("read table %s of %s: %w", table, l.tool, err)
			}
			bases = append(bases, l.bases(table, info, loaded)...)
		}
	}
	return bases, nil
}

// bases returns the built-in chains of a table, given its struct ipt_getinfo.
func (l legacy) bases(table string, info []byte, loaded *legacyRules) (bases []baseChain) {
	field := func(at int) int { return int(binary.NativeEndian.Uint32(info[at:])) }
	hooks, size := field(32), field(80) // valid_hooks is a bit mask; size is in bytes

	for hook, name := range []string{"PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"} {
		if hooks&(1<<hook) == 0 || size > loaded.maxBytes {
			continue
		}

		title := fmt.Sprintf("chain %s of %s", name, l.tool)
		if table != "filter" {
			title += " -t " + table
		}

		bases = append(bases, baseChain{
			family: byte(l.family), hook: hook, nat: table == "nat", legacy: true, title: title,
			rules: func(chain string, yield func(rule) bool) error {
				entries, err := loaded.load(l, table, size)
				if err != nil {
					return err
				}
				first, policy := field(36+4*hook), field(56+4*hook) // hook_entry and underflow
				l.eachRule(entries, chain, first, policy, yield)
				return nil
			},
		})
	}
	return bases
}

// legacyRules has the rules of the table that was read last.
type legacyRules struct {
	name     string
	buffer   []byte
	maxBytes int
	work     *int
}

// load returns the entries of a table. It asks the kernel unless that table was the last one read.
func (r *legacyRules) load(l legacy, table string, size int) ([]byte, error) {
	const header = 40 // struct ipt_get_entries
	if name := l.tool + table; r.name != name {
		if cap(r.buffer) < header+size {
			r.buffer = make([]byte, header+size)
		}
		r.name = "" // the buffer holds no table until the read succeeds
		r.buffer = r.buffer[:header+size]
		clear(r.buffer[:header])
		copy(r.buffer, table)
		binary.NativeEndian.PutUint32(r.buffer[32:], uint32(size))

		if err := l.get(getEntries, r.buffer); err != nil { // EAGAIN: the table has changed
			return nil, fmt.Errorf("read table %s of %s: %w", table, l.tool, err)
		}

		r.name = name
		*r.work += size >> 10
	}
	return r.buffer[header:], nil
}

// get calls getsockopt(2) with the request in buf, which the kernel overwrites with its answer.
func (l legacy) get(option int, buf []byte) error {
	fd, err := unix.Socket(l.family, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_RAW)
	if err != nil {
		return err
	}
	defer unix.Close(fd) //nolint:errcheck // nothing was written

	size := uint32(len(buf))
	_, _, errno := unix.Syscall6(unix.SYS_GETSOCKOPT, uintptr(fd), uintptr(l.level), uintptr(option),
		uintptr(unsafe.Pointer(&buf[0])), uintptr(unsafe.Pointer(&size)), 0)
	if errno != 0 {
		return errno
	}
	return nil
}

// eachRule yields the rules of a chain, whose name is its offset. The built-in chain has the name "": it jumps to its
// rules, so that a RETURN leads to the policy, which is stored as a rule too.
func (l legacy) eachRule(entries []byte, name string, first, policy int, yield func(rule) bool) {
	at, _ := strconv.Atoi(name)
	if name == "" {
		at = policy
		yield(func(*probe) step { return step{match: always, verdict: jump, chain: strconv.Itoa(first)} })
	}

	for at+l.matches < len(entries) && (at != policy || name == "") {
		entry := entries[at:]
		target, size := int(readUint16(entry[l.offsets:])), int(readUint16(entry[l.offsets+2:]))
		if size > len(entry) || target < l.matches || target+36 > size {
			return
		}
		at += size

		more := yield(func(p *probe) step {
			if p.bounds != nil {
				for _, e := range []end{source, destination} { // Their masks follow the two addresses.
					at := int(e) * l.addr
					p.bounds.add(p.bounds.masked(p.bounds.whole(e), entry[at+2*l.addr:]), entry[at:][:l.addr])
				}
				return step{match: p.matchExtensions(entry[l.matches:target])}
			}

			s := step{match: l.match(entry, p), isGoto: entry[l.invert-1]&l.goTo != 0}
			if s.match != never {
				s.match = both(s.match, p.matchExtensions(entry[l.matches:target]))
				l.target(&s, entry[target:size], at)
			}
			return s
		})
		if !more { // at the latest after the last rule of a chain, which matches every packet
			return
		}
	}
}

// target decodes a rule's target into s: a verdict, a jump or an extension.
func (l legacy) target(s *step, t []byte, next int) {
	if name := extensionName(t); len(name) > 0 {
		s.target(string(name))
		return
	}

	switch code := int32(binary.NativeEndian.Uint32(t[32:])); {
	case code == -nft.VerdictDrop-1:
		s.verdict = drop
	case code == -nft.VerdictAccept-1:
		s.verdict = accept
	case code == -5: // XT_RETURN
		s.verdict = back
	case code < 0:
		s.target("NFQUEUE")
	case int(code) != next: // otherwise the rule has no target
		s.verdict, s.chain = jump, strconv.Itoa(int(code))
	}
}

// extensionName returns the name in a struct xt_entry_match or xt_entry_target.
func extensionName(extension []byte) []byte {
	name, _, _ := bytes.Cut(extension[2:31], []byte{0})
	return name
}

// match compares addresses, interfaces and protocol.
func (l legacy) match(entry []byte, p *probe) match {
	masked := func(value []byte, at, maskAt, length int) match {
		for i, mask := range entry[maskAt : maskAt+length] {
			if mask != 0 && value == nil {
				return perhaps
			}
			if mask != 0 && (value[i]^entry[at+i])&mask != 0 {
				return never
			}
		}
		return always
	}

	links := 4 * l.addr         // offset of the interface names, after two addresses and their masks
	inverted := entry[l.invert] // IPT_INV_* flags
	protocol := readUint16(entry[l.proto:])

	var in, out link
	if entry[links+32] != 0 || entry[links+48] != 0 { // The rule has a mask for one of them.
		in, out = p.links()
	}

	m := min(
		masked(p.address(source), 0, 2*l.addr, l.addr).negateIf(inverted&0x08 != 0),
		masked(p.address(destination), l.addr, 3*l.addr, l.addr).negateIf(inverted&0x10 != 0),
		masked(in.name, links, links+32, unix.IFNAMSIZ).negateIf(inverted&0x01 != 0),
		masked(out.name, links+16, links+48, unix.IFNAMSIZ).negateIf(inverted&0x02 != 0),
		matches(protocol == 0 || protocol == uint16(p.protocol())).negateIf(inverted&0x40 != 0),
	)

	if l.family == unix.AF_INET && entry[l.invert-1]&1 != 0 { // --fragment
		return both(m, matches(inverted&0x20 != 0))
	}
	return m
}

// matchExtensions evaluates a list of struct xt_entry_match.
func (p *probe) matchExtensions(list []byte) match {
	m := always
	for len(list) >= 32 {
		size := int(readUint16(list))
		if size < 32 || size > len(list) {
			return both(m, perhaps)
		}

		m = both(m, p.matchExtension(extensionName(list), uint32(list[31]), list[32:size]))
		list = list[size:]
	}
	return m
}
