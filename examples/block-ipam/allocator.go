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

// patience is the time after which an ADD continues with the recorded blocks.
const patience = 5 * time.Second

// allocator assigns the addresses in the blocks of its node.
type allocator struct {
	*ipam.Pool // over the whole ranges, for the methods that do not need blocks

	sets    []ipam.RangeSet // of the cluster
	options ipam.PoolOptions
	leases  *hostlocal.Store
	api     *api // only for ADD
	log     *slog.Logger

	// record has the first address of each block of this node, for times without the API server. Its lock lets
	// one process of the node claim at a time.
	record ipam.Store
}

// Allocate compares the record with the API first, because another node may have a block of a former Node.
func (a *allocator) Allocate(ctx context.Context, o ipam.Owner, opts ipam.Options) (leases []ipam.Lease, err error) {
	var blocks []netip.Prefix
	err = a.record.View(ctx, func(tx ipam.ReadTx) error {
		blocks = a.recorded(tx)
		return nil
	})
	if err != nil {
		return nil, err
	}
	if a.current(ctx, blocks) {
		if leases, err = a.from(ctx, blocks, o, opts); !errors.Is(err, ipam.ErrExhausted) {
			return leases, err
		}
	}
	registered, err := a.api.registered(ctx) // before the lock, so that a silent API server does not block other ADDs
	if err != nil {
		return nil, err
	}
	err = a.record.Update(ctx, func(tx ipam.Tx) error {
		for {
			blocks, err := a.refresh(ctx, tx)
			if err != nil {
				return err
			}
			var full *ipam.ExhaustedError
			if leases, err = a.from(ctx, blocks, o, opts); !errors.As(err, &full) {
				return err
			}
			if !registered { // other nodes would take its blocks
				return cni.Errorf(cni.CodeTryAgain, "ipam.node=%q: the cluster does not have a Node of this name; "+
					"wait for the kubelet, or name the Node of this machine", a.api.node)
			}
			if err := a.api.claim(ctx, a.sets[full.Set], blocks); err != nil {
				return err
			}
		}
	})
	return leases, err
}

// Status fails only for the disk: Kubernetes evicts the pods of a node whose STATUS fails.
func (a *allocator) Status(context.Context) error { return a.leases.Writable() }

// Retain also opens the record, which removes the temporary file of a killed ADD.
func (a *allocator) Retain(ctx context.Context, valid []ipam.Owner) error {
	return errors.Join(a.Pool.Retain(ctx, valid), a.record.View(ctx, func(ipam.ReadTx) error { return nil }))
}

// from allocates in the parts of the ranges that lie in blocks.
func (a *allocator) from(ctx context.Context, blocks []netip.Prefix, o ipam.Owner, opts ipam.Options,
) ([]ipam.Lease, error) {
	parts := make([]ipam.RangeSet, len(a.sets))
	for i, set := range a.sets {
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

// within returns the parts of a set that lie in a block.
func within(set ipam.RangeSet, block netip.Prefix) (parts ipam.RangeSet) {
	for _, r := range set {
		if part, ok := r.Within(block); ok {
			parts = append(parts, part)
		}
	}
	return parts
}

// current reports whether the API has these blocks for the node, or does not answer.
func (a *allocator) current(ctx context.Context, blocks []netip.Prefix) bool {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	own, err := a.api.own(ctx)
	if err != nil {
		a.log.Warn("using the recorded blocks", "reason", err)
	}
	return err != nil || slices.Equal(own, blocks)
}

// refresh makes the record equal to the API, and returns the blocks. The API is written first, so a process that is
// killed after its claim does not lose the block.
func (a *allocator) refresh(ctx context.Context, tx ipam.Tx) ([]netip.Prefix, error) {
	own, err := a.api.own(ctx)
	if err != nil {
		return nil, err
	}
	for _, block := range a.recorded(tx) {
		if slices.Contains(own, block) {
			continue
		}
		// The API may have lost the block, as after a restore of etcd, while pods have its addresses.
		ok, err := a.api.create(ctx, block)
		if err != nil {
			return nil, err
		}
		if ok {
			own = append(own, block)
			continue
		}
		a.log.Warn("another node has a block of this node; delete the pods that have its addresses here", "block", block)
		if err := tx.Release(block.Addr(), a.holder(hostBitsOf(block))); err != nil {
			return nil, err
		}
	}
	for _, block := range own {
		if _, err := tx.Reserve(block.Addr(), a.holder(hostBitsOf(block))); err != nil {
			return nil, fmt.Errorf("record block %s: %w", block, err)
		}
	}
	return sorted(own), nil
}

// recorded returns the blocks in the record. The API replaces unreadable entries.
func (a *allocator) recorded(tx ipam.ReadTx) (blocks []netip.Prefix) {
	for hostBits := leastHostBits; hostBits <= mostHostBits; hostBits++ {
		entries, _ := tx.Owned(a.holder(hostBits))
		for _, e := range entries {
			blocks = append(blocks, blockOf(e.Address, hostBits))
		}
	}
	return sorted(blocks)
}

// holder names the node in the record, so that a copy of the disk does not give its blocks to another node. It
// also has the size of a block below 64 addresses.
func (a *allocator) holder(hostBits int) ipam.Owner {
	if hostBits == mostHostBits {
		return ipam.Owner{ContainerID: a.api.node, IfName: "block"}
	}
	return ipam.Owner{ContainerID: a.api.node, IfName: fmt.Sprint("block", 1<<hostBits)}
}

func sorted(blocks []netip.Prefix) []netip.Prefix {
	slices.SortFunc(blocks, func(a, b netip.Prefix) int { return a.Addr().Compare(b.Addr()) })
	return blocks
}
