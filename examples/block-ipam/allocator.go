package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal"
)

// apiTimeout is how long an ADD waits for the API server before it falls back to the recorded blocks.
const apiTimeout = 5 * time.Second

// allocator assigns IPs from the blocks that its node has claimed.
type allocator struct {
	*ipam.Pool // over the whole ranges, for the methods that do not need blocks

	sets    []ipam.RangeSet // the cluster-wide ranges
	options ipam.PoolOptions
	leases  *hostlocal.Store
	api     *api // only for ADD
	log     *slog.Logger

	// record stores the first IP of each of this node's blocks, for use while the API server is down. Its lock lets
	// only one process on the node claim blocks at a time.
	record ipam.Store
}

// Allocate checks the record against the API first: if this Node was ever deleted, another may have taken its blocks.
func (a *allocator) Allocate(ctx context.Context, o ipam.Owner, opts ipam.Options) (leases []ipam.Lease, err error) {
	var blocks []netip.Prefix
	err = a.record.View(ctx, func(tx ipam.ReadTx) error {
		blocks = a.recordedBlocks(tx)
		return nil
	})
	if err != nil {
		return nil, err
	}

	if a.canUseBlocks(ctx, blocks) {
		if leases, err = a.allocateFrom(ctx, blocks, o, opts); !errors.Is(err, ipam.ErrExhausted) {
			return leases, err
		}
	}

	// The blocks are full or out of date. Look up the Node before taking the lock, so that an unresponsive API server
	// doesn't block other ADDs.
	registered, err := a.api.nodeExists(ctx)
	if err != nil {
		return nil, err
	}

	err = a.record.Update(ctx, func(tx ipam.Tx) error {
		for {
			blocks, err := a.syncRecord(ctx, tx)
			if err != nil {
				return err
			}

			var full *ipam.ExhaustedError
			if leases, err = a.allocateFrom(ctx, blocks, o, opts); !errors.As(err, &full) {
				return err
			}

			if !registered { // other nodes would take its blocks
				return cni.Errorf(cni.CodeTryAgain, "ipam.node=%q: the cluster does not have a Node of this name; "+
					"wait for the kubelet, or set it to this machine's Node name", a.api.node)
			}
			if err := a.api.claim(ctx, a.sets[full.Set], blocks); err != nil {
				return err
			}
		}
	})
	return leases, err
}

// Status fails only if the disk isn't writable, because Kubernetes evicts the pods of a node whose STATUS fails.
func (a *allocator) Status(context.Context) error { return a.leases.Writable() }

// Retain also opens the record, which removes the temporary file of a killed ADD.
func (a *allocator) Retain(ctx context.Context, network string, valid []ipam.Owner) error {
	err := a.Pool.Retain(ctx, network, valid)
	return errors.Join(err, a.record.View(ctx, func(ipam.ReadTx) error { return nil }))
}

// allocateFrom allocates from the parts of the ranges that lie in blocks.
func (a *allocator) allocateFrom(ctx context.Context, blocks []netip.Prefix, o ipam.Owner, opts ipam.Options,
) ([]ipam.Lease, error) {
	parts := make([]ipam.RangeSet, len(a.sets))
	for i, set := range a.sets {
		set = a.withoutGateways(set)
		for _, block := range blocks {
			parts[i] = append(parts[i], within(set, block)...)
		}
		if len(parts[i]) == 0 {
			return nil, &ipam.ExhaustedError{Set: i}
		}
	}

	pool, err := ipam.NewPool(a.leases, a.options, parts...)
	if err != nil {
		return nil, err
	}
	return pool.Allocate(ctx, o, opts)
}

// withoutGateways excludes the gateways of all ranges from a set, because a pool knows only those of its own ranges.
func (a *allocator) withoutGateways(set ipam.RangeSet) (rest ipam.RangeSet) {
	all := slices.Concat(a.sets...)
	for _, r := range set {
		r.Exclude = slices.Clone(r.Exclude)
		for _, other := range all {
			if gateway := other.Gateway; gateway != r.Gateway && r.Contains(gateway) {
				r.Exclude = append(r.Exclude, netip.PrefixFrom(gateway, gateway.BitLen()))
			}
		}
		rest = append(rest, r)
	}
	return rest
}

// within returns the parts of a set that lie in a block.
func within(set ipam.RangeSet, block netip.Prefix) (parts ipam.RangeSet) {
	for _, r := range set {
		if part, ok := r.Within(block); ok {
			parts = append(parts, part)
		}
	}
	return parts
}

// canUseBlocks reports whether the API server lists exactly these blocks for the node, or doesn't answer.
func (a *allocator) canUseBlocks(ctx context.Context, blocks []netip.Prefix) bool {
	ctx, cancel := context.WithTimeout(ctx, apiTimeout)
	defer cancel()

	own, err := a.api.ownBlocks(ctx)
	if err != nil {
		a.log.Warn("using the recorded blocks", "reason", err)
	}
	return err != nil || slices.Equal(own, blocks)
}

// syncRecord updates the record from the API, and returns the node's blocks. Claims go to the API first, so a process
// that is killed after its claim doesn't lose the block.
func (a *allocator) syncRecord(ctx context.Context, tx ipam.Tx) ([]netip.Prefix, error) {
	own, err := a.api.ownBlocks(ctx)
	if err != nil {
		return nil, err
	}

	for _, block := range a.recordedBlocks(tx) {
		if slices.Contains(own, block) {
			continue
		}

		// The API may have lost the block, for example in an etcd restore, while pods still use its IPs.
		ok, err := a.api.create(ctx, block)
		if err != nil {
			return nil, err
		}
		if ok {
			own = append(own, block)
			continue
		}

		a.log.Warn("another node has claimed one of this node's blocks; delete the local pods with IPs from that block",
			"block", block)
		if err := tx.Release(block.Addr(), a.recordOwner(hostBitsOf(block))); err != nil {
			return nil, err
		}
	}

	for _, block := range own {
		if _, err := tx.Reserve(block.Addr(), a.recordOwner(hostBitsOf(block))); err != nil {
			return nil, fmt.Errorf("record block %s: %w", block, err)
		}
	}

	return sorted(own), nil
}

// recordedBlocks returns the blocks in the record. It skips unreadable entries, which are restored from the API.
func (a *allocator) recordedBlocks(tx ipam.ReadTx) (blocks []netip.Prefix) {
	for hostBits := minHostBits; hostBits <= maxHostBits; hostBits++ {
		entries, _ := tx.Owned(a.recordOwner(hostBits))
		for _, e := range entries {
			blocks = append(blocks, blockOf(e.Address, hostBits))
		}
	}
	return sorted(blocks)
}

// recordOwner returns the owner under which a block is recorded. It includes the node's name, so that a cloned disk
// doesn't give the blocks to another node, and the block's size if that is below 64 addresses.
func (a *allocator) recordOwner(hostBits int) ipam.Owner {
	if hostBits == maxHostBits {
		return ipam.Owner{ContainerID: a.api.node, IfName: "block"}
	}
	return ipam.Owner{ContainerID: a.api.node, IfName: fmt.Sprint("block", 1<<hostBits)}
}

func sorted(blocks []netip.Prefix) []netip.Prefix {
	slices.SortFunc(blocks, func(a, b netip.Prefix) int { return a.Addr().Compare(b.Addr()) })
	return blocks
}
