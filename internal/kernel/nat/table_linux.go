package nat

import (
	"errors"
	"fmt"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// A table has rules that never change, and sets whose elements belong to attachments.
type table struct {
	*ruleset.Table
	sets      []*set // of attachments
	recordDir string // directory of the records; empty if none are kept

	// buildRules, if set, adds the rules to the layout when they are first needed. Building them takes longer than
	// listing the sets, which is all that a pod without host ports needs.
	buildRules func()

	// These are the changes of this handle.
	created bool
	added   []element // including those that already existed
	removed []element // including those whose transaction failed
}

// A set holds elements of attachments. At most one of them may match any packet.
type set struct {
	Name       string
	Type       nft.SetType
	fields     []nft.Field // of a key
	rangeBytes int         // bytes at the beginning of a key that may be ranges

	claims, mappings *set // lead from a set of mappings to its claims, and back
}

// These are the values of addSet's ranges argument.
const exactKeys, rangeKeys = false, true

// addSet adds a set to the layout. With ranges, each part of a key is a range.
func (t *table) addSet(name string, ranges bool, fields ...nft.Field) *set {
	s := &set{Name: name, Type: nft.SetType{Ranges: ranges}.Of(fields...), fields: fields}
	if ranges {
		s.rangeBytes, _ = s.Type.Sizes()
	}

	t.sets = append(t.sets, s)
	t.Sets[name] = nft.Set{Type: s.Type}
	return s
}

func open(family byte, name string) (*table, error) {
	conn, err := nft.Open(nil, family, name)
	return &table{Table: ruleset.New(conn)}, err
}

// withRules returns the whole layout.
func (t *table) withRules() *ruleset.Table {
	if build := t.buildRules; build != nil {
		t.buildRules = nil
		build()
	}
	return t.Table
}

// Try is [ruleset.Table.Try].
func (t *table) Try() error { return t.withRules().Try() }

// Close closes the handle. The table stays. Close last, see [nft.Conn.Close].
func (t *table) Close() { t.Conn.Close() }

// Change runs changes under a lock that excludes other handles.
func (t *table) Change(lock func() (unlock func(), err error), changes func() error) error {
	unlock, err := lock()
	if err != nil {
		return err
	}
	defer unlock()

	return changes()
}

// Retire removes the whole table. If an attachment has elements in it, the error matches [ErrInUse].
// A missing table is not an error.
func (t *table) Retire() error {
	return ruleset.Change(t.Conn, func(b *nft.Batch) error {
		left, err := t.list(anySet)
		if err != nil {
			return err
		}
		if len(left) > 0 {
			return fmt.Errorf("remove nftables table %s: %w, such as %s", t.Conn.Name, ErrInUse, left[0].Comment)
		}

		exists, err := t.Conn.Exists()
		if exists {
			b.DeleteTable()
		}
		return err
	})
}

// RetireUnused is Retire, but a table in use is not an error.
func (t *table) RetireUnused() error {
	if err := t.Retire(); !errors.Is(err, ErrInUse) {
		return err
	}
	return nil
}

// Created reports whether an Add of this handle found the table missing. It also works after Close.
func (t *table) Created() bool { return t.created }

// checkRules returns an error unless the table has its rules, or the rules of an earlier release.
func (t *table) checkRules() error {
	name, err := t.withRules().DamagedChain()
	if name == "" {
		return err
	}
	return fmt.Errorf("nftables: chain %s of table %s is missing or was changed, perhaps by a firewall reload; "+
		"wait for the node agent to repair it, or restart the container", name, t.Conn.Name)
}

// ensureRules writes the table unless it has exactly its rules, at their hooks.
func (t *table) ensureRules() error {
	rules, err := t.Conn.Rules("")
	if err != nil {
		return err
	}

	layout := t.withRules()
	if ruleset.Differing(layout.Chains, rules) == "" {
		if moved, err := layout.MovedChains(); len(moved) == 0 {
			return err
		}
	}

	t.created = t.created || len(rules) == 0
	return layout.Rewrite()
}
