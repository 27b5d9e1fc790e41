package policy

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sort"
	"strconv"
	"strings"
	"time"
	"unique"
)

// A Pod is a running or starting pod on any node. Sources omit finished pods and hostNetwork pods.
type Pod struct {
	Namespace, Name string
	UID             string // as the runtime passes it to plugins; may be empty
	Node            string
	Labels          Labels
	Addresses       []netip.Addr // empty until the node has reported them
	Ports           []NamedPort

	// SkipUnknownPeers keeps this pod's Deny and Pass rules from failing closed for the unknown pods in the Pod CIDRs.
	// A source sets it on a running local pod while it has delivered the peers that these rules select, but is still
	// listing the other pods, which would be cut off meanwhile.
	SkipUnknownPeers bool

	// If several pods list the same IP, a pod that is not terminating wins, and then the one with the latest Since.
	Terminating bool
	Since       time.Time // when the pod got its addresses, or else its creation

	sortedPorts []NamedPort // set only in an index; messages use the order of Ports
}

// A NamedPort is a container port that policies can refer to by name.
type NamedPort struct {
	Name     string
	Protocol Protocol
	Number   uint16
}

// A Namespace is a group of pods and policies. Selectors see only Labels: to select by name, a source adds the label
// kubernetes.io/metadata.name, as the API server does.
type Namespace struct {
	Name   string
	Labels Labels
}

// A PodCIDR is a range from which a node's pods get their IPs. It is identified by its Prefix, and ignored if that
// is invalid.
//
// Every address in the range, except the reserved ones, counts as a pod even if the source has delivered no pod with
// that IP. Such a pod has unknown labels: it matches a peer that selects all pods, and other cluster policy rules fail
// closed for it.
type PodCIDR struct {
	Prefix netip.Prefix

	// Node is empty if it is uncertain that the range belongs to pods, for example because it overlaps another network.
	// Rules then fail closed for its unknown addresses, and no rule allows them as pods.
	Node string

	// Reserved lists the node's own IPs in the range, such as its gateway and tunnel addresses.
	// They count as addresses of the [Node]. IPs outside the range are ignored.
	Reserved []netip.Addr
}

// Labels are the immutable labels of an object. Equal labels share their memory. The zero value is empty.
type Labels struct {
	// packed has a table of offsets, and then the alternating keys and values, sorted by key. Text i reaches from
	// offset i to offset i+1. Kubernetes does not limit the number of labels, so Get needs a binary search.
	packed unique.Handle[string]
}

const offsetSize = 4 // bytes

// NewLabels returns the labels in a map.
func NewLabels(labels map[string]string) Labels {
	if len(labels) == 0 {
		return Labels{}
	}

	tableSize := offsetSize * (2*len(labels) + 1)
	table := binary.BigEndian.AppendUint32(make([]byte, 0, tableSize), uint32(tableSize))
	var texts []byte
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		for _, text := range []string{key, labels[key]} {
			texts = append(texts, text...)
			table = binary.BigEndian.AppendUint32(table, uint32(tableSize+len(texts)))
		}
	}

	return Labels{unique.Make(string(table) + string(texts))}
}

// Get returns the value of a label, and whether the label exists.
func (l Labels) Get(key string) (string, bool) {
	if l == (Labels{}) {
		return "", false
	}

	packed := l.packed.Value()
	offset := func(i int) int { return int(binary.BigEndian.Uint32([]byte(packed[i*offsetSize:][:offsetSize]))) }
	text := func(i int) string { return packed[offset(i):offset(i+1)] }

	count := offset(0) / offsetSize / 2 // the first text follows the table
	i, found := sort.Find(count, func(i int) int { return strings.Compare(key, text(2*i)) })
	if !found {
		return "", false
	}
	return text(2*i + 1), true
}

// A Selector matches labels that meet all its requirements. An empty selector matches all labels.
type Selector []Requirement

// A Requirement is a condition on one label.
type Requirement struct {
	Key      string
	Operator Operator
	Values   []string // for In and NotIn
}

// An Operator is the kind of a requirement.
type Operator string

// The operators are the same as in Kubernetes. NotIn also matches if the label is missing.
const (
	In           Operator = "In"
	NotIn        Operator = "NotIn"
	Exists       Operator = "Exists"
	DoesNotExist Operator = "DoesNotExist"
)

// Match returns the selector for objects that have all these labels.
func Match(labels map[string]string) (s Selector) {
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		s = append(s, Requirement{key, In, []string{labels[key]}})
	}
	return s
}

// Matches reports whether labels meet all requirements.
func (s Selector) Matches(l Labels) bool {
	for _, r := range s {
		value, found := l.Get(r.Key)
		if r.Operator == In || r.Operator == NotIn {
			found = found && slices.Contains(r.Values, value)
		}

		wanted := r.Operator == In || r.Operator == Exists
		if found != wanted {
			return false
		}
	}
	return true
}

func (s Selector) validate() error {
	for _, r := range s {
		if !slices.Contains([]Operator{In, NotIn, Exists, DoesNotExist}, r.Operator) {
			return fmt.Errorf("label %q: operator %q is unknown; use In, NotIn, Exists or DoesNotExist", r.Key, r.Operator)
		}
	}
	return nil
}

// A Policy isolates pods in its namespace, like a Kubernetes NetworkPolicy. An isolated pod gets only the connections
// that at least one of its policies allows.
type Policy struct {
	Namespace, Name string
	Pods            Selector
	Ingress, Egress *Isolation // nil: the policy does not affect this direction
}

// Isolation denies the connections in one direction, except those that its rules allow.
type Isolation struct{ Allow []Rule }

// A Rule matches connections with any of its peers to any of its ports.
type Rule struct {
	Peers []Peer // empty: all addresses
	Ports []Port // empty: all protocols and ports
}

// A Peer selects the other end of a connection: pods by their labels or, if Block is set, IP addresses.
type Peer struct {
	Namespaces *Selector // nil: the namespace of the policy
	Pods       Selector
	Block      *Block
}

// A Block is a range of addresses, like an ipBlock. It also matches pod IPs.
type Block struct {
	Prefix netip.Prefix
	Except []netip.Prefix
}

// A Port selects destination ports. Without Number and Name it selects all ports of the protocol.
type Port struct {
	Protocol Protocol // required; [Policy.Validate] reports a rule without it, which allows nothing
	Number   uint16
	End      uint16 // the last port of a range that starts at Number; 0: one port
	Name     string // refers to a [NamedPort] of the destination pod
}

// Protocol is the number of a protocol in the IP header.
type Protocol uint8

// These are the protocols that a [Port] can have.
const (
	TCP  Protocol = 6
	UDP  Protocol = 17
	SCTP Protocol = 132
)

// String returns the name in lower case, or the number.
func (p Protocol) String() string {
	switch p {
	case TCP:
		return "tcp"
	case UDP:
		return "udp"
	case SCTP:
		return "sctp"
	}
	return strconv.Itoa(int(p))
}

// Validate returns the first error in a policy. Errors never allow a connection: an invalid rule is omitted,
// and a policy with invalid Pods isolates its whole namespace and allows nothing.
func (p Policy) Validate() error {
	if err := p.Pods.validate(); err != nil {
		return fmt.Errorf("policy %s/%s isolates all pods of its namespace: %w", p.Namespace, p.Name, err)
	}

	for d := range directions {
		if isolation := p.isolation(d); isolation != nil {
			for i, r := range isolation.Allow {
				if err := r.validate(); err != nil {
					return fmt.Errorf("policy %s/%s: %v[%d] is omitted: %w", p.Namespace, p.Name, d, i, err)
				}
			}
		}
	}

	return nil
}

func (p Policy) isolation(d direction) *Isolation {
	if d == ingress {
		return p.Ingress
	}
	return p.Egress
}

func (r Rule) validate() error {
	for i, p := range r.Peers {
		if err := p.validate(); err != nil {
			return fmt.Errorf("peer %d: %w", i, err)
		}
	}

	for i, p := range r.Ports {
		switch {
		case p.Protocol != TCP && p.Protocol != UDP && p.Protocol != SCTP:
			return fmt.Errorf("ports[%d]: protocol %v is not supported; use TCP, UDP or SCTP", i, p.Protocol)
		case p.Name != "" && p.Number != 0:
			return fmt.Errorf("ports[%d]: has the name %q and the number %d; use one of them", i, p.Name, p.Number)
		case p.End != 0 && (p.Number == 0 || p.End < p.Number):
			return fmt.Errorf("ports[%d]: %d-%d is not a range; use ascending numbers from 1 to 65535", i, p.Number, p.End)
		}
	}

	return nil
}

func (p Peer) validate() error {
	switch {
	case p.Block == nil && p.Namespaces == nil:
		return p.Pods.validate()
	case p.Block == nil:
		return slices.Concat(*p.Namespaces, p.Pods).validate()
	case p.Namespaces != nil || len(p.Pods) > 0:
		return errors.New("has both an ipBlock and selectors; use a separate peer for each")
	}

	for _, prefix := range append([]netip.Prefix{p.Block.Prefix}, p.Block.Except...) {
		if !prefix.IsValid() || prefix.Addr().Is4In6() {
			return fmt.Errorf("the ipBlock contains %v; write an IPv4 or IPv6 prefix such as 192.0.2.0/24", prefix)
		}
	}
	return nil
}
