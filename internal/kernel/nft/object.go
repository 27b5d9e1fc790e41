package nft

import (
	"fmt"
	"strings"
)

// Kind is the kind of an [Object].
type Kind string

// These are the kinds, in the order in which [Objects] lists them.
const (
	KindTable     Kind = "table"
	KindChain     Kind = "chain"
	KindRule      Kind = "rule"
	KindSet       Kind = "set"
	KindElement   Kind = "element"
	KindStateful  Kind = "object"
	KindFlowTable Kind = "flowtable"
)

// Object is one nftables object. Its fields identify it: the kernel gives a replaced
// rule a new handle.
type Object struct {
	Kind   Kind
	Family string // "ip", "ip6", "inet", "arp", "bridge", "netdev"
	Table  string
	Name   string // of the table, set, object or flow table; for a rule, of its chain
	Handle uint64 // of a rule; else 0
	Detail string // the expressions of a rule by name, the key of an element in hexadecimal
}

// String returns the object on one line, in the syntax of nft(8).
func (o Object) String() string {
	words := []string{string(o.Kind), o.Family, o.Table}
	if o.Kind != KindTable {
		words = append(words, o.Name)
	}
	if o.Handle != 0 {
		words = append(words, fmt.Sprintf("handle %d", o.Handle))
	}
	if o.Detail != "" {
		words = append(words, o.Detail)
	}
	return strings.Join(words, " ")
}
