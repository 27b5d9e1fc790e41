package attach

import (
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/cilium/ebpf"
)

// Retire removes the replaced generations of attachments. It first waits until packets have left them, once for
// all attachments, which takes some milliseconds; generations without slots and PROG_ARRAYs do not need the wait.
// A generation that may still be attached stays, and the error names the point.
func Retire(attachments ...*Attachment) error {
	const verb = "retire generations of"
	var unused []*Generation
	var errs []error
	for _, a := range attachments {
		errs = append(errs, a.do(verb, func() error {
			if err := a.retire(Replaced); err != nil {
				return err
			}
			more, err := a.withdrawRetired()
			unused = append(unused, more...)
			return err
		}))
	}

	errs = append(errs, drain(unused, func(g *Generation) error { return g.attachment.do(verb, g.remove) }))
	return errors.Join(errs...)
}

// retire marks the generations in these states for removeRetired.
func (a *Attachment) retire(states ...State) error {
	for _, g := range a.generations {
		if slices.Contains(states, g.state) {
			if err := g.setState(Retired); err != nil {
				return err
			}
		}
	}
	return nil
}

// removeRetired detaches and removes the retired generations.
func (a *Attachment) removeRetired() error {
	unused, err := a.withdrawRetired()
	return errors.Join(err, drain(unused, (*Generation).remove))
}

// withdrawRetired withdraws the retired generations, and returns those that are no longer attached.
func (a *Attachment) withdrawRetired() (unused []*Generation, err error) {
	for _, g := range a.generations {
		if g.state != Retired {
			continue
		}
		if failed := g.withdraw(); failed != nil {
			err = errors.Join(err, fmt.Errorf("cannot retire generation %d: %w", g.Number, failed))
			continue
		}
		unused = append(unused, g)
	}
	return unused, err
}

func (g *Generation) remove() error {
	g.close()
	if err := os.RemoveAll(g.path()); err != nil {
		return err
	}
	a := g.attachment
	a.generations = slices.DeleteFunc(a.generations, func(other *Generation) bool { return other == g })

	for _, other := range a.generations {
		if other.state != Loaded && other.inherited.comesFrom(g) {
			other.inherited.close() // it was kept for a rollback
			other.inherited = nil
		}
	}
	return nil
}

// drain removes generations. It first waits until packets have left them, if the removal would affect such packets.
func drain(generations []*Generation, remove func(*Generation) error) (err error) {
	if slices.ContainsFunc(generations, (*Generation).needsPins) {
		if err := waitGracePeriod(); err != nil {
			return err
		}
	}

	for _, g := range generations {
		err = errors.Join(err, remove(g))
	}
	return err
}

// needsPins reports whether running code depends on the pins. The kernel keeps a program and its maps for the packets
// in it, but empties slots and PROG_ARRAYs without waiting.
func (g *Generation) needsPins() bool {
	for _, m := range g.manifest.Maps {
		if m.Type == ebpf.ProgramArray {
			return true
		}
	}
	return len(g.manifest.Slots) > 0
}

// waitGracePeriod returns once all programs that were running have finished. The kernel waits for that after an update
// to a map of maps (maybe_wait_bpf_programs). membarrier(2) would fail with nohz_full, and would not wait on a
// single CPU.
func waitGracePeriod() error {
	inner := &ebpf.MapSpec{Type: ebpf.Array, KeySize: 4, ValueSize: 4, MaxEntries: 1}
	outer := &ebpf.MapSpec{
		Type: ebpf.ArrayOfMaps, KeySize: 4, ValueSize: 4, MaxEntries: 1, InnerMap: inner,
		Contents: []ebpf.MapKV{{Key: uint32(0), Value: "inner"}},
	}

	c, err := ebpf.NewCollection(&ebpf.CollectionSpec{Maps: map[string]*ebpf.MapSpec{"inner": inner, "outer": outer}})
	if err != nil {
		return fmt.Errorf("wait for running programs: %w", err)
	}
	c.Close()
	return nil
}
