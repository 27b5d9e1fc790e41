package ipam

import (
	"fmt"
	"math/bits"
	"net/netip"
	"slices"
	"sort"
	"sync"

	"github.com/cnikit/cnikit/internal/inet"
)

// Blocks assigns prefixes of one length to nodes, such as the Pod CIDRs of a cluster. It is safe for
// concurrent use.
//
// Blocks keeps its state in memory, because the durable record is usually a Kubernetes object: call
// [Blocks.Reserve] for each recorded block before the first [Blocks.Allocate]. If several processes
// allocate, the record must decide between them; examples/block-ipam does this with the Kubernetes API.
type Blocks struct {
	addrRange   Range
	options     BlockOptions
	first, last netip.Addr // of the first and the last block

	mu    sync.Mutex
	taken []block // ascending; they do not overlap
	held  map[string][]netip.Prefix
	next  netip.Addr // start of the next search, without Spread
}

// A block is a prefix that is assigned to a node.
type block struct {
	netip.Prefix
	node string
}

// BlockOptions are the options of [Blocks].
type BlockOptions struct {
	// Bits is the prefix length of a block, such as 24. It is required.
	Bits int
	// Spread starts the search at a block that depends on the node's name, so that nodes that allocate
	// for themselves rarely choose the same block. By default it starts after the last assigned block,
	// so that a released block stays unused as long as possible.
	Spread bool
}

// NewBlocks returns an allocator for the blocks of a range: the prefixes in its subnet that have an address
// from Start to End and do not overlap an exclusion. The gateway has no effect. An invalid range is a
// [*RangeError].
func NewBlocks(r Range, o BlockOptions) (*Blocks, error) {
	r.Gateway, r.NoGateway = netip.Addr{}, true
	r, err := r.Normalize()
	if err != nil {
		return nil, err
	}
	if minBits, maxBits := max(1, r.Subnet.Bits()), r.Start.BitLen(); o.Bits < minBits || o.Bits > maxBits {
		return nil, fmt.Errorf("BlockOptions.Bits=%d: is not a valid prefix length for %s; use %d to %d",
			o.Bits, r.Subnet, minBits, maxBits)
	}

	b := &Blocks{addrRange: r, options: o, held: map[string][]netip.Prefix{}}
	b.first = b.blockOf(r.Start).Addr()
	b.last = b.blockOf(r.End).Addr()
	b.next = b.first
	return b, nil
}

// Allocate assigns blocks to a node until it has at least n, and returns all its blocks, the newest last.
// A repeated call returns the same. If too few blocks are free, it does not assign any, and the error
// matches [ErrExhausted].
func (b *Blocks) Allocate(node string, n int) ([]netip.Prefix, error) {
	if err := validateNode(node); err != nil {
		return nil, err
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	had, from := len(b.held[node]), b.next
	if b.options.Spread {
		from = b.startOf(node)
	}

	for len(b.held[node]) < n {
		free, ok := b.nextFree(from)
		if !ok {
			free, ok = b.nextFree(b.first) // wrap around
		}
		if !ok {
			for _, p := range slices.Clone(b.held[node][had:]) {
				b.release(p, node)
			}
			return nil, fmt.Errorf("%w: %s does not have enough free blocks of length %d for node %s, which has %d and "+
				"needs %d; release the blocks of former nodes or widen the range",
				ErrExhausted, b.addrRange.Subnet, b.options.Bits, node, had, n)
		}

		b.take(free, node)
		from = inet.Last(free).Next()
	}

	b.next = from
	return slices.Clone(b.held[node]), nil
}

// Reserve records that a node has a block. The block may have any length, and may lie outside of the
// range, as after a change of the configuration. A repeated call does nothing. The error matches
// [ErrTaken] if the block overlaps another one.
func (b *Blocks) Reserve(p netip.Prefix, node string) error {
	if err := validateNode(node); err != nil {
		return err
	}
	if !p.IsValid() || p != p.Masked() || p.Addr().Is4In6() {
		return fmt.Errorf("%w: block %s is not a subnet; write a network address with its length, such as 10.1.2.0/24",
			ErrNotAllocatable, p)
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	switch other, ok := b.overlapping(p); {
	case !ok:
		b.take(p, node)
	case other != block{p, node}:
		return fmt.Errorf("%w: block %s of node %s overlaps %s of node %s; release one of them",
			ErrTaken, p, node, other.Prefix, other.node)
	}
	return nil
}

// Release frees a block if the node has it, and does nothing otherwise.
func (b *Blocks) Release(p netip.Prefix, node string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.release(p, node)
}

// Held returns the blocks of a node, the newest last.
func (b *Blocks) Held(node string) []netip.Prefix {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Clone(b.held[node])
}

func validateNode(node string) error {
	if node == "" {
		return fmt.Errorf("%w: node is empty; set it to the node that owns the block", ErrInvalidOwner)
	}
	return validateText("node", node, unprintable)
}

func (b *Blocks) take(p netip.Prefix, node string) {
	b.taken = slices.Insert(b.taken, b.search(p), block{p, node})
	b.held[node] = append(b.held[node], p)
}

func (b *Blocks) release(p netip.Prefix, node string) {
	i := slices.Index(b.held[node], p)
	if i < 0 {
		return
	}

	b.held[node] = slices.Delete(b.held[node], i, i+1)
	if len(b.held[node]) == 0 {
		delete(b.held, node)
	}

	i = b.search(p)
	b.taken = slices.Delete(b.taken, i, i+1)
}

// search returns the index of the first taken block that does not lie wholly before p.
func (b *Blocks) search(p netip.Prefix) int {
	return sort.Search(len(b.taken), func(i int) bool {
		return b.taken[i].Contains(p.Addr()) || p.Addr().Less(b.taken[i].Addr())
	})
}

func (b *Blocks) overlapping(p netip.Prefix) (block, bool) {
	if i := b.search(p); i < len(b.taken) && b.taken[i].Overlaps(p) {
		return b.taken[i], true
	}
	return block{}, false
}

// nextFree returns the first free block at or after from. It skips a larger taken or excluded prefix in one step.
func (b *Blocks) nextFree(from netip.Addr) (netip.Prefix, bool) {
	for from.IsValid() && !b.last.Less(from) {
		p := b.blockOf(from)
		obstacle, ok := b.obstacle(p)
		if !ok {
			return p, true
		}
		from = higher(inet.Last(p), inet.Last(obstacle)).Next()
	}
	return netip.Prefix{}, false
}

// obstacle returns a taken or excluded prefix that overlaps p.
func (b *Blocks) obstacle(p netip.Prefix) (netip.Prefix, bool) {
	if other, ok := b.overlapping(p); ok {
		return other.Prefix, true
	}
	if i := slices.IndexFunc(b.addrRange.Exclude, p.Overlaps); i >= 0 {
		return b.addrRange.Exclude[i], true
	}
	return netip.Prefix{}, false
}

// blockOf returns the block that contains addr.
func (b *Blocks) blockOf(addr netip.Addr) netip.Prefix {
	return netip.PrefixFrom(addr, b.options.Bits).Masked()
}

// startOf hashes a node name to the first address of a block. It fills the bits after the common prefix of the first
// and last block from the hash, and retries until the result lies between them.
func (b *Blocks) startOf(node string) netip.Addr {
	common := b.options.Bits
	for !netip.PrefixFrom(b.first, common).Contains(b.last) {
		common--
	}

	var hash uint64
	mix := func(c byte) byte {
		hi, lo := bits.Mul64(hash+uint64(c)+1, 0x9e3779b97f4a7c15) // 2^64 divided by the golden ratio
		hash = hi ^ lo
		return byte(hash >> 56)
	}
	for _, c := range []byte(node) {
		mix(c)
	}

	for range 64 {
		bytes := b.first.AsSlice()
		for bit := common; bit < b.options.Bits; bit++ {
			bytes[bit/8] ^= mix(0) & 0x80 >> (bit % 8)
		}
		if addr, _ := netip.AddrFromSlice(bytes); !addr.Less(b.first) && !b.last.Less(addr) {
			return addr
		}
	}
	return b.first
}
