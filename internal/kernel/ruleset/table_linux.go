package ruleset

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// These are the priorities that nft(8) calls raw, filter and srcnat.
const (
	PriorityRaw    = -300
	PriorityFilter = 0
	PrioritySNAT   = 100
)

// PriorityMasquerade follows the host's own SNAT rules, so that they win: the kernel keeps a connection's first
// translation. iptables has the priority 100, and firewalld 110.
const PriorityMasquerade = 1000

// A Table is the desired layout of a table, with a connection to it. It is not safe for concurrent use.
type Table struct {
	Conn   *nft.Conn
	Sets   map[string]nft.Set // with only the keys that never change
	Chains map[string]nft.Chain
	Needs  string // the kernel features that the error of Try names

	// Released returns the chains that an earlier release wrote, where they differ. It is nil if they do not.
	Released func() map[string]nft.Chain

	// Optional is the comment of rules that only some nodes need, if any. [Table.DamagedChain] tolerates them.
	Optional string

	unused []string // chains that another configuration has, and that must not exist
}

// New returns an empty layout.
func New(c *nft.Conn) *Table {
	return &Table{Conn: c, Sets: map[string]nft.Set{}, Chains: map[string]nft.Chain{}, Needs: "the modules of nf_tables"}
}

// A Chain adds rules to a chain of a table.
type Chain struct {
	Name string
	of   map[string]nft.Chain
}

// Chain adds a chain. With the zero hook it is a regular chain, which other chains jump to.
func (t *Table) Chain(name string, hook nft.Hook) Chain {
	t.Chains[name] = nft.Chain{Hook: hook}
	return Chain{name, t.Chains}
}

// Rule adds a rule. Released plugins compare the rules for attachments by comment, so keep the number, order and
// comments of the rules in those chains. Otherwise CHECK fails after a rollback, until the rules are rewritten.
func (c Chain) Rule(comment string, parts ...nft.Expr) {
	content := c.of[c.Name]
	content.Rules = append(content.Rules, nft.NewRule(comment, parts...))
	c.of[c.Name] = content
}

// OmitEmpty takes the chains without rules out of the table, because each packet pays for a hook.
func (t *Table) OmitEmpty(chains ...Chain) {
	for _, c := range chains {
		if len(t.Chains[c.Name].Rules) == 0 {
			delete(t.Chains, c.Name)
			t.unused = append(t.unused, c.Name)
		}
	}
}

// surplusChains returns the unused chains that exist in the kernel.
func (t *Table) surplusChains() (names []string, err error) {
	for _, name := range t.unused {
		exists, err := t.Conn.HasChain(name)
		if err != nil {
			return nil, err
		}
		if exists {
			names = append(names, name)
		}
	}
	return names, nil
}

// mistypedSets returns the sets of the layout that the kernel has with integers in their key, which make an old nft(8)
// abort. They work like the desired ones, and keep their names when they are replaced, so that the plugins and agents
// of both releases can share a table.
func (t *Table) mistypedSets() ([]string, error) {
	names, err := t.Conn.IntegerSets()
	return slices.DeleteFunc(names, func(name string) bool {
		_, ours := t.Sets[name]
		return !ours
	}), err
}

// MovedChains returns the chains that exist in the kernel with another hook or priority. Their rules may be right.
func (t *Table) MovedChains() (names []string, err error) {
	for name, want := range t.Chains {
		if want.Hook == (nft.Hook{}) {
			continue
		}

		have, exists, err := t.Conn.Chain(name)
		if err != nil {
			return nil, err
		}
		if exists && have.Hook != want.Hook {
			names = append(names, name)
		}
	}
	return names, nil
}

// Differing compares chains with the rules read from a table. It returns the first chain that differs, or "".
func Differing(chains map[string]nft.Chain, rules []nft.Rule) string {
	return differingBy(nft.Rule.Equal, chains, rules)
}

func differingBy(equal func(a, b nft.Rule) bool, chains map[string]nft.Chain, rules []nft.Rule) string {
	for _, name := range slices.Sorted(maps.Keys(chains)) {
		there := slices.DeleteFunc(slices.Clone(rules), func(r nft.Rule) bool { return r.Chain != name })
		if !slices.EqualFunc(chains[name].Rules, there, equal) {
			return name
		}
	}
	return ""
}

// DamagedChain returns "" if the table has its rules or those of an earlier release, otherwise a chain that differs.
// It ignores counters, because earlier releases dropped packets without them.
func (t *Table) DamagedChain() (string, error) {
	rules, err := t.Conn.Rules("")
	if err != nil {
		return "", err
	}
	if t.Optional != "" {
		rules = slices.DeleteFunc(rules, func(r nft.Rule) bool { return r.Comment == t.Optional })
	}

	sameEffect := func(a, b nft.Rule) bool { return a.Equal(b) || a.Uncounted().Equal(b.Uncounted()) }
	name := differingBy(sameEffect, t.Chains, rules)
	if name != "" && t.Released != nil && differingBy(sameEffect, t.Released(), rules) == "" {
		return "", nil
	}
	return name, nil
}

// InForce reports whether the table has exactly the desired rules and no mistyped set, and packets traverse the rules.
func (t *Table) InForce() (bool, error) {
	rules, err := t.Conn.Rules("")
	if err != nil || Differing(t.Chains, rules) != "" {
		return false, err
	}

	header, tableErr := t.Conn.Header()
	chains, chainErr := t.Conn.Chains(slices.Collect(maps.Keys(t.Chains))...)
	drops := slices.ContainsFunc(slices.Collect(maps.Values(chains)), func(c nft.Chain) bool { return c.Drops })
	surplus, surplusErr := t.surplusChains()
	moved, movedErr := t.MovedChains()
	mistyped, setErr := t.mistypedSets()

	inForce := !header.Dormant && !drops && len(surplus)+len(moved)+len(mistyped) == 0
	return inForce, errors.Join(tableErr, chainErr, surplusErr, movedErr, setErr)
}

// Rewrite creates the missing objects, replaces the rules and mistyped sets, and deletes unused chains, in one
// transaction. It switches a dormant table on first, because the kernel refuses new hooks in the transaction that does
// so.
func (t *Table) Rewrite() error {
	header, err := t.Conn.Header()
	if header.Dormant {
		b := t.Conn.Batch()
		b.Declare(nft.Table{})
		err = b.Commit()
	}
	if err != nil {
		return err
	}

	return Change(t.Conn, func(b *nft.Batch) error {
		surplus, surplusErr := t.surplusChains()
		moved, movedErr := t.MovedChains()
		mistyped, setErr := t.mistypedSets()
		if err := errors.Join(surplusErr, movedErr, setErr); err != nil {
			return err
		}

		for _, name := range mistyped {
			if err := b.Retype(name, t.Sets[name].Type); err != nil {
				return err
			}
		}
		for _, name := range moved { // the kernel cannot change a hook
			b.DeleteChain(name)
		}
		b.Declare(nft.Table{Sets: t.Sets, Chains: t.Chains})
		for _, name := range surplus {
			b.DeleteChain(name)
		}
		return nil
	})
}

// Try is [nft.Conn.Try], unless the table exists with its rules.
func (t *Table) Try() error {
	if name, err := t.DamagedChain(); name == "" {
		return err
	}

	err := t.Conn.Try(nft.Table{Sets: t.Sets, Chains: t.Chains})
	if errors.Is(err, errors.ErrUnsupported) {
		return fmt.Errorf("the kernel refuses the nftables table %s: %w; it needs %s", t.Conn.Name, err, t.Needs)
	}
	if err != nil {
		return fmt.Errorf("try nftables table %s: %w", t.Conn.Name, err)
	}
	return nil
}

// A Family has the values that differ between IPv4 and IPv6.
type Family struct {
	Name         string // suffix of set names
	Proto        byte
	Source, Dest nft.Field
	Multicast    netip.Prefix
	IPTables     string // name of the iptables command
}

// Families returns IPv4 and IPv6, in this order.
func Families() []Family {
	return []Family{
		{"4", unix.NFPROTO_IPV4, nft.Source4, nft.Dest4, netip.MustParsePrefix("224.0.0.0/4"), "iptables"},
		{"6", unix.NFPROTO_IPV6, nft.Source6, nft.Dest6, netip.MustParsePrefix("ff00::/8"), "ip6tables"},
	}
}

// FamilyOf returns the index of an address's family in [Families].
func FamilyOf(a netip.Addr) int {
	if a.Is4() {
		return 0
	}
	return 1
}

// Only restricts a rule to packets of the family.
func (f Family) Only() nft.Expr { return nft.Is(nft.Family, f.Proto) }
