package nft

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/netns"
)

// Drops describes the firewall that drops the first packet of a forwarded TCP connection; "" if the packet passes. The ports do not
// belong to a service.
func Drops(ns *netns.NS, p Packet) (by string, err error) {
	p.SrcPort, p.DstPort = 40000, 40001
	err = ns.Do(func() error {
		fates, err := new(Firewall).Judge(new(Inquiry), []Packet{p})
		if err == nil && len(fates[0].Blocks) > 0 {
			by = fates[0].Blocks[0].By
		}
		return err
	})
	return by, err
}

// A Firewall reads the rules of nftables, which iptables-nft also uses, and of iptables-legacy. Its memory does not grow with the
// chains, rules and set elements of nftables. Its methods use the namespace of the calling thread, which must always be the same,
// and are safe for concurrent use.
type Firewall struct {
	Skip string // the beginning of the names of tables to ignore; "": none

	mu     sync.Mutex
	hooked []chainName // the base chains
	listed listing
}

type chainName struct {
	family      byte
	table, name string
}

func (c chainName) String() string {
	return fmt.Sprintf("chain %s in the nftables table %s %s", c.name, family(c.family), c.table)
}

func (c chainName) request() *message {
	return &message{family: c.family, payload: append(attr(unix.NFTA_CHAIN_TABLE, c.table), attr(unix.NFTA_CHAIN_NAME, c.name)...)}
}

// A listing describes the last dump of all chains.
type listing struct {
	generation uint32
	tables     string    // see [survey.tables]
	stale      time.Time // from then on, any change causes a new dump
	early      int       // dumps in a row that came before their predecessor was stale
}

// A survey is one visit of the kernel.
type survey struct {
	conn, lookups *conn // look-ups happen during a dump
	generation    uint32
	work          int       // objects that were read
	expires       time.Time // the list of base chains is older than the generation, and is renewed then; zero: it is current
}

func newSurvey() (s *survey, err error) {
	s = &survey{}
	if s.conn, err = dial(nil); err != nil {
		return nil, err
	}
	if s.generation, err = s.conn.generation(); err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

func (s *survey) close() {
	s.conn.close()
	if s.lookups != nil {
		s.lookups.close()
	}
}

// Judge returns the fates of packets. A rule that cannot be decoded is assumed to let a packet pass if it could. The rules of
// nftables are not read again while they and the packets are the same as in the last call with this inquiry.
func (f *Firewall) Judge(q *Inquiry, packets []Packet) ([]Fate, error) {
	fates, err := f.judge(q, packets)
	if err != nil {
		return nil, fmt.Errorf("read firewall: %w", err)
	}
	return fates, nil
}

func (f *Firewall) judge(q *Inquiry, packets []Packet) ([]Fate, error) {
	work := 0
	defer func() { q.Rest = time.Duration(work) * restPerObject }()
	bases, err := legacyBases(&work)
	if err != nil && !errors.Is(err, unix.EPERM) { // nftables does not need CAP_NET_RAW
		return nil, err
	}
	older, err := try(bases, packets, &work)
	if err != nil {
		return nil, err
	}
	s, err := newSurvey()
	if errors.Is(err, errors.ErrUnsupported) {
		return older, nil
	}
	if err != nil {
		return nil, err
	}
	defer s.close()
	if !q.holdsAt(s.generation) || !reflect.DeepEqual(q.packets, packets) {
		bases, err := f.bases(s)
		if err != nil {
			return nil, err
		}
		fates, err := try(bases, packets, &s.work)
		if work += s.work; err != nil {
			return nil, err
		}
		q.generation, q.expires, q.packets, q.fates = s.generation, s.expires, packets, fates
	}
	for i, fate := range q.fates {
		older[i].add(fate)
	}
	return older, nil
}

func (f *Fate) add(o Fate) {
	f.Blocks = slices.Concat(o.Blocks, f.Blocks)
	f.DNAT, f.SNAT = cmp.Or(o.DNAT, f.DNAT), cmp.Or(o.SNAT, f.SNAT)
	for i, risk := range o.risks {
		f.risks[i] += risk
	}
}

func try(bases []base, packets []Packet, work *int) ([]Fate, error) {
	indexOf := func(string) uint32 { return 0 }
	if slices.ContainsFunc(bases, func(b base) bool { return !b.legacy }) {
		indexOf = linkIndex
	}
	probes := make([]*probe, len(packets))
	for i, p := range packets {
		probes[i] = newProbe(p, indexOf)
	}
	var t trial
	fates := t.run(bases, probes)
	*work += t.rules + t.trials/20
	return fates, t.err
}

// linkIndex returns the index of an interface, or a number that no interface has.
func linkIndex(name string) uint32 {
	request, err := unix.NewIfreq(name)
	if err != nil || name == "" {
		return math.MaxUint32
	}
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return math.MaxUint32
	}
	defer unix.Close(fd) //nolint:errcheck // nothing was written
	if unix.IoctlIfreq(fd, unix.SIOCGIFINDEX, request) != nil {
		return math.MaxUint32
	}
	return request.Uint32()
}

// bases returns the base chains of nftables that are in force.
func (f *Firewall) bases(s *survey) (bases []base, err error) {
	hooked, err := f.list(s)
	if err != nil {
		return nil, err
	}
	for _, c := range hooked {
		b, ok, err := s.base(c)
		if err != nil {
			return nil, err
		}
		if ok {
			bases = append(bases, b)
		}
	}
	return bases, nil
}

// list returns the names of the base chains. The kernel can only dump all chains of a family, and kube-proxy has one for each
// endpoint. So changes that are limited to large tables and to rules cause a dump only after a rest that grows with the chains.
func (f *Firewall) list(s *survey) (hooked []chainName, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.listed.generation == s.generation {
		return f.hooked, nil
	}
	active, summary, err := s.tables(f.Skip)
	if err != nil {
		return nil, err
	}
	early := 0
	if time.Now().Before(f.listed.stale) {
		if early = f.listed.early + 1; summary == f.listed.tables || early > mostEarly {
			s.expires = f.listed.stale
			return f.hooked, nil
		}
	}
	count := 0
	for _, family := range []byte{unix.NFPROTO_IPV4, unix.NFPROTO_IPV6, unix.NFPROTO_INET} {
		err := s.scan(unix.NFT_MSG_GETCHAIN, &message{family: family}, func(attrs []byte) {
			if count++; find(attrs, unix.NFTA_CHAIN_HOOK) != nil {
				hooked = append(hooked, chainName{family, text(find(attrs, unix.NFTA_CHAIN_TABLE)), text(find(attrs, unix.NFTA_CHAIN_NAME))})
			}
		})
		if errors.Is(err, errChanged) { // the dump may have skipped chains
			hooked = append(hooked, f.hooked...)
		} else if err != nil {
			return nil, err
		}
	}
	hooked = slices.DeleteFunc(hooked, func(c chainName) bool { return !active[chainName{family: c.family, table: c.table}] })
	slices.SortFunc(hooked, func(a, b chainName) int { return cmp.Compare(a.String(), b.String()) })
	f.hooked, f.listed = slices.Compact(hooked), listing{generation: s.generation, tables: summary, early: early}
	if count > largeTable {
		f.listed.stale = time.Now().Add(time.Duration(count) * restPerObject)
	}
	return f.hooked, nil
}

// mostEarly limits the dumps for changes of small tables during a rest. The reload of a firewall causes a few.
const mostEarly = 5

// scan dumps objects without keeping them.
func (s *survey) scan(kind uint16, request *message, fn func(attrs []byte)) error {
	return s.conn.eachRaw(kind, unix.NLM_F_DUMP, request, func(data []byte) { fn(data[min(4, len(data)):]) })
}

// largeTable is the number of chains and sets from which on a table probably belongs to a program that changes them constantly.
const largeTable = 500

// tables returns the tables that are in force, and a text that changes with them and with the number of chains in small ones.
func (s *survey) tables(skip string) (active map[chainName]bool, summary string, err error) {
	const tableHandle = 4 // NFTA_TABLE_HANDLE, which x/sys lacks
	tables, err := s.conn.dump(unix.NFT_MSG_GETTABLE, nil)
	active = map[chainName]bool{}
	var all strings.Builder
	for _, m := range tables {
		name := m.text(unix.NFTA_TABLE_NAME)
		if skip != "" && strings.HasPrefix(name, skip) || number(m.attrs[unix.NFTA_TABLE_FLAGS])&unix.NFT_TABLE_F_DORMANT != 0 {
			continue
		}
		active[chainName{family: m.family, table: name}] = true
		fmt.Fprintf(&all, "%d %q %x %d\n", m.family, name, m.attrs[tableHandle], min(number(m.attrs[unix.NFTA_TABLE_USE]), largeTable))
	}
	return active, all.String(), err
}

// base reads a chain by its name. ok is false if it is missing, or not a base chain.
func (s *survey) base(c chainName) (b base, ok bool, err error) {
	got, err := s.conn.ask(unix.NFT_MSG_GETCHAIN, unix.NLM_F_ACK, c.request())
	if errors.Is(err, unix.ENOENT) {
		return base{}, false, nil
	}
	if err != nil || len(got) == 0 || got[0].attrs[unix.NFTA_CHAIN_HOOK] == nil {
		return base{}, false, err
	}
	policy := got[0].attrs[unix.NFTA_CHAIN_POLICY]
	sets := &tableSets{survey: s, table: c, sizes: map[string]int{}}
	return base{
		family: c.family, title: c.String(), start: c.name,
		hook:  int(number(find(got[0].attrs[unix.NFTA_CHAIN_HOOK], unix.NFTA_HOOK_HOOKNUM))),
		nat:   got[0].text(unix.NFTA_CHAIN_TYPE) == "nat",
		drops: policy != nil && number(policy) == nfDrop,
		rules: func(chain string, yield func(rule) bool) error {
			var all []expression
			more, current := true, func(p *probe) step { return evaluate(all, p, sets) }
			return s.eachRule(chainName{c.family, c.table, chain}, func(attrs []byte) {
				if more {
					all = decodeExpressions(all[:0], find(attrs, unix.NFTA_RULE_EXPRESSIONS))
					more = yield(current)
				} else {
					s.work++
				}
			})
		},
	}, true, nil
}

// eachRule reads the rules of a chain. It ignores changes during the dump: they are usually in other chains, and the next survey
// sees another generation.
func (s *survey) eachRule(c chainName, fn func(attrs []byte)) error {
	request := append(attr(unix.NFTA_RULE_TABLE, c.table), attr(unix.NFTA_RULE_CHAIN, c.name)...)
	err := s.scan(unix.NFT_MSG_GETRULE, &message{family: c.family, payload: request}, fn)
	if errors.Is(err, errChanged) || errors.Is(err, unix.ENOENT) {
		return nil
	}
	return err
}

// tableSets asks the kernel for single elements of the sets of a table.
type tableSets struct {
	*survey
	table chainName
	sizes map[string]int
}

func (t *tableSets) ask(kind uint16, set string, more []byte) ([]message, error) {
	if t.lookups == nil {
		c, err := dial(nil)
		if err != nil {
			return nil, err
		}
		t.lookups = c
	}
	t.work++
	// Requests for sets and for elements have the same numbers for both attributes.
	payload := slices.Concat(attr(unix.NFTA_SET_TABLE, t.table.table), attr(unix.NFTA_SET_NAME, set), more)
	return t.lookups.ask(kind, unix.NLM_F_ACK, &message{family: t.table.family, payload: payload})
}

func (t *tableSets) keySize(set string) int {
	if size, ok := t.sizes[set]; ok {
		return size
	}
	if len(t.sizes) > mostChains { // each rule may have a set of its own
		clear(t.sizes)
	}
	t.sizes[set] = 0
	got, err := t.ask(unix.NFT_MSG_GETSET, set, nil)
	// Packets and timeouts change a set without a new generation.
	if err == nil && len(got) > 0 && number(got[0].attrs[unix.NFTA_SET_FLAGS])&(unix.NFT_SET_EVAL|unix.NFT_SET_TIMEOUT) == 0 {
		t.sizes[set] = int(number(got[0].attrs[unix.NFTA_SET_KEY_LEN]))
	}
	return t.sizes[set]
}

func (t *tableSets) element(set string, key []byte) (value []byte, found match) {
	const catchAll = 2 // NFT_SET_ELEM_CATCHALL, since Linux 5.13
	get := func(element []byte) ([]message, error) {
		return t.ask(unix.NFT_MSG_GETSETELEM, set, nest(unix.NFTA_SET_ELEM_LIST_ELEMENTS, nest(unix.NFTA_LIST_ELEM, element)))
	}
	got, err := get(constant(unix.NFTA_SET_ELEM_KEY, key))
	if errors.Is(err, unix.ENOENT) {
		if got, err = get(integer(unix.NFTA_SET_ELEM_FLAGS, catchAll)); err != nil {
			return nil, never
		}
	}
	if err != nil {
		return nil, perhaps
	}
	eachElement(got, func(element []byte) { value = find(element, unix.NFTA_SET_ELEM_DATA) })
	return value, always
}
