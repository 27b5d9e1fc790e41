package attach_test

import (
	"context"
	"errors"
	"fmt"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
)

// A hook point is a value. Only an attachment changes the interface.
func ExampleTCX() {
	point := attach.TCX{Interface: 2, Before: "cil_from_netdev"}
	fmt.Println(point)
	// Output: TCX ingress of interface 2 before cil_from_netdev
}

// The same function serves the first start, a change of hooks and a restart after a crash.
func Example() {
	apply := func(ctx context.Context, plan *datapath.Plan, index int) error {
		a, err := attach.Open(ctx, "/sys/fs/bpf/acme", "eth0")
		if err != nil {
			return err
		}
		defer a.Close() // the programs stay
		_, err = a.Apply(plan, attach.Points{
			attach.TCX{Interface: index, Before: "cil_from_netdev"}: "from_netdev",
			attach.TCX{Interface: index, Egress: true}:              "to_netdev",
		})
		return err
	}
	_ = apply
}

// A firewall replaces the XDP program that its previous release has attached, and keeps that program's maps.
func ExampleAttachment_ApplyWith() {
	var objects struct {
		Rules *ebpf.Map `ebpf:"rules"`
	}
	takeOver := func(a *attach.Attachment, plan *datapath.Plan,
		index int, id ebpf.ProgramID, dir string, oldMaps map[string]*ebpf.Map,
	) error {
		points := attach.Points{attach.XDP{Interface: index, Takeover: id}: "filter"}
		g, err := a.ApplyWith(plan, points, attach.LoadOptions{
			Collection: ebpf.CollectionOptions{Maps: ebpf.MapOptions{PinPath: dir}, MapReplacements: oldMaps},
		})
		if err != nil {
			return err
		}
		return g.Collection.Assign(&objects) // from bpf2go
	}
	_ = takeOver
}

// An agent fills slots with the programs of other processes, and keeps the previous generation until a
// check has passed.
func ExampleGeneration() {
	upgrade := func(a *attach.Attachment, plan *datapath.Plan,
		extensions map[string]*ebpf.Program, check func() error,
	) error {
		g, err := a.Load(plan, attach.LoadOptions{})
		if err != nil {
			return err
		}
		defer func() { _ = g.Discard() }() // does nothing after Activate
		for _, slot := range plan.Slots() {
			if err := g.Fill(slot, extensions[slot.Hook.ID()]); err != nil {
				return err
			}
		}
		if err := g.Activate(nil); err != nil { // at the points of the active generation
			return err
		}
		if err = check(); err != nil {
			err = errors.Join(err, a.Rollback())
		}
		return errors.Join(err, attach.Retire(a))
	}
	_ = upgrade
}
