package ipam

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"strings"
	"unicode"
)

// Allocator assigns addresses. Implementations are safe for concurrent use, but calls
// for one owner must not overlap; CNI runtimes ensure this.
//
// Several CNI networks may share an allocator, but a runtime's GC lists the attachments of
// only one. So the calls name their network, and leave the leases of other networks alone.
// A call with the network "" sees all leases. A lease that was allocated without a network
// belongs to any, but Retain keeps it while another network has leases too.
type Allocator interface {
	// Allocate returns the leases of an owner, one per range set in their order, and
	// reserves missing leases, which are [Lease.Fresh]. When it fails, it releases only
	// the addresses that this call reserved.
	//
	// Errors match [ErrExhausted], [ErrTaken], [ErrNotAllocatable], [ErrHeld] or
	// [ErrInvalidOwner], or come from the store.
	Allocate(ctx context.Context, o Owner, opts Options) ([]Lease, error)
	// Undo undoes an Allocate call. Of the leases that the call returned, it frees the
	// fresh ones that their owner still holds.
	Undo(ctx context.Context, leases []Lease) error
	// Release frees every lease of an owner, even outside the current ranges. An owner
	// without leases is not an error.
	Release(ctx context.Context, network string, o Owner) error
	// Leases returns the leases of an owner by ascending address. An owner without
	// leases is not an error.
	Leases(ctx context.Context, network string, o Owner) ([]Lease, error)
	// Retain frees every lease whose owner is not in valid; an empty list frees all
	// leases. It continues after an error and returns all errors joined. An Allocate
	// for an owner that is not in valid must not run at the same time. An allocator that
	// shares its leases with other nodes frees only the leases of its own node.
	//
	// If it cannot tell this network's leases from another's, it frees nothing, and the error
	// matches [errors.ErrUnsupported].
	Retain(ctx context.Context, network string, valid []Owner) error
	// Status returns nil when every range set has a free address. An error matches
	// [ErrExhausted], or comes from the store.
	Status(ctx context.Context) error
	// Usage returns the counts of each range set, and the leases outside of them.
	Usage(ctx context.Context) (Usage, error)
}

// Options are the options of one Allocate call. The zero value is the default.
type Options struct {
	// Requested are addresses that the owner must get, at most one per range
	// set. The call fails if one of them is not available. Duplicates are ignored.
	Requested []netip.Addr
	// Pod is the pod of the attachment, "namespace/name"; empty: unknown. A [Pool] records it as
	// [Owner].Pod if the owner has a node, and ignores it otherwise.
	Pod string
	// Network is the name of the CNI network. It may be empty if no other network shares the leases.
	Network string
}

// Owner is the attachment that holds a lease. Node and Pod are empty unless the program sets them,
// or [PoolOptions].Node; [Owner.Attachment] removes them for a comparison.
type Owner struct {
	ContainerID string
	IfName      string
	// Node is the node of the attachment, in a store that several nodes share. Attachments of
	// different nodes are different owners. In a call of a [Pool] the default is the pool's node.
	Node string `json:",omitempty"`
	// Pod is "namespace/name", for people and for programs that look for leaked leases. It does
	// not identify the owner, because DEL and GC may not have it.
	Pod string `json:",omitempty"`
}

// Attachment returns the owner without node and pod.
func (o Owner) Attachment() Owner { return Owner{ContainerID: o.ContainerID, IfName: o.IfName} }

// String renders "container/interface", followed by " of pod P" and " on node N" if they are set,
// and "nobody" for the zero Owner.
func (o Owner) String() string {
	if o == (Owner{}) {
		return "nobody"
	}
	text := o.ContainerID + "/" + o.IfName
	if o.Pod != "" {
		text += " of pod " + o.Pod
	}
	if o.Node != "" {
		text += " on node " + o.Node
	}
	return text
}

// Validate returns an error matching [ErrInvalidOwner] when one of the names is empty
// or has white space or control characters, which stores use as separators. An
// interface may have every name that the kernel accepts: only white space and NUL are
// refused there. Node and Pod may be empty.
func (o Owner) Validate() error {
	return cmp.Or(
		validateName("containerID", o.ContainerID, unprintable),
		validateName("ifname", o.IfName, func(r rune) bool { return strings.ContainsRune(separators, r) }),
		validateText("node", o.Node, unprintable),
		validateText("pod", o.Pod, unprintable))
}

func unprintable(r rune) bool { return unicode.IsSpace(r) || unicode.IsControl(r) }

const separators = " \t\n\v\f\r\x00"

func validateName(key, value string, bad func(rune) bool) error {
	if value == "" {
		return fmt.Errorf("%w: %s is empty; set it to identify the attachment", ErrInvalidOwner, key)
	}
	return validateText(key, value, bad)
}

func validateText(key, value string, bad func(rune) bool) error {
	if strings.ContainsFunc(value, bad) {
		return fmt.Errorf("%w: %s=%q contains white space or control characters; use a name without them",
			ErrInvalidOwner, key, value)
	}
	return nil
}

// Lease is an address that an owner holds.
type Lease struct {
	Owner
	// Address is the address with the prefix length of its subnet. A lease
	// outside every configured range (the configuration has changed since) has
	// the full length: 32 or 128.
	Address netip.Prefix
	// Gateway is the gateway of the range; invalid if the range does not have one.
	Gateway netip.Addr
	// Fresh is true when the Allocate call that returned the lease also reserved it.
	// Other calls do not set it.
	Fresh bool
}

// String renders "address owner".
func (l Lease) String() string { return l.Address.String() + " " + l.Owner.String() }
