package ipamtest

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/ipam"
)

// A trial is one run of a rule. Its steps record their failures and go on; they may run concurrently.
type trial struct {
	ctx context.Context

	mu   sync.Mutex
	errs []error
}

// try returns the failures of some steps.
func try(ctx context.Context, steps func(*trial)) error {
	t := &trial{ctx: ctx}
	steps(t)
	return errors.Join(t.errs...)
}

// note records the results of steps.
func (t *trial) note(errs ...error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.errs = append(t.errs, errs...)
}

func (t *trial) expect(ok bool, format string, args ...any) { t.note(expect(ok, format, args...)) }

// failed reports whether a step has failed. Rules use it to skip steps that would panic, or repeat the failure.
func (t *trial) failed() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return errors.Join(t.errs...) != nil
}

// expect returns nil if ok, and an error of this text otherwise.
func expect(ok bool, format string, args ...any) error {
	if ok {
		return nil
	}
	return fmt.Errorf(format, args...)
}

// same compares two lists; nil equals an empty one.
func same[E comparable](what string, got, want []E) error {
	return expect(slices.Equal(got, want), "%s: got %v, want %v", what, got, want)
}

func failsWith(what string, err, target error) error {
	if err == nil {
		return fmt.Errorf("%s succeeded, want %w", what, target)
	}
	return expect(errors.Is(err, target), "%s: got error %v, want one that matches %v", what, err, target)
}

// runAtOnce calls fn n times at once and returns when all have returned.
func runAtOnce(n int, fn func(i int)) {
	var all sync.WaitGroup
	for i := range n {
		all.Go(func() { fn(i) })
	}
	all.Wait()
}

func owner(id string) ipam.Owner { return ipam.Owner{ContainerID: id, IfName: "eth0"} }

// longOwner has an ID of 64 characters, as runtimes use. Only the last one tells such owners apart.
func longOwner(last string) ipam.Owner { return owner(strings.Repeat("0", 63) + last) }

func addr(text string) netip.Addr { return netip.MustParseAddr(text) }

func addrs(texts ...string) (all []netip.Addr) {
	for _, text := range texts {
		all = append(all, addr(text))
	}
	return all
}

// distinct reports whether no address is in two lists, or twice in one.
func distinct(lists [][]netip.Addr) bool {
	all := slices.Concat(lists...)
	slices.SortFunc(all, netip.Addr.Compare)
	return len(slices.Compact(all)) == len(all)
}
