package extension

// A plain host, such as Cilium, applies an extension's policy only to an error from Prepare. Any other failure fails
// the load, and so keeps a pod from starting, even with BestEffort. This file moves such failures into Prepare.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

// plainTimeout limits Server.Prepare, as cnikit's host does. Cilium would wait until the pod's start fails.
const plainTimeout = 10 * time.Second

// ask calls Server.Prepare. Only that has a limit, because sound loads queue behind each other afterward.
func (s *service) ask(ctx context.Context, r *Request) (Answer, error) {
	if !r.Plain {
		return s.server.Prepare(ctx, r)
	}

	ctx, cancel := context.WithTimeout(ctx, plainTimeout)
	defer cancel()

	answer, err := s.server.Prepare(ctx, r)
	if err != nil {
		return answer, err
	}
	return answer, answer.checkPlain()
}

// checkPlainLoad returns an error if a plain host is already known to be unable to load the answer.
func (s *service) checkPlainLoad(r *Request, a Answer) error {
	for _, h := range a.Hooks {
		if err := r.checkPlainHook(h); err != nil {
			return err
		}
	}
	return s.failures.recent(loadKey(r.Context.Kind, a.Hooks), r.Context.place())
}

// checkPlain refuses an answer whose meaning would change on a host that ignores our additions to Cilium's protocol.
func (a Answer) checkPlain() error {
	const fix = "the host supports only Cilium's protocol: check Request.Plain"
	if len(a.Requires) > 0 {
		return errors.New("the answer has Requires, and " + fix)
	}

	for i, h := range a.Hooks {
		if h.Kind == datapath.Observer || len(h.Proceed) > 0 || h.AfterTermination {
			return fmt.Errorf("a hook at %q is an observer or has Proceed or AfterTermination, and %s", h.Entrypoint, fix)
		}
		if slices.ContainsFunc(a.Hooks[:i], func(other Hook) bool {
			return other.Entrypoint == h.Entrypoint && other.Kind == h.Kind
		}) {
			return fmt.Errorf("%q has two %v hooks, and %s", h.Entrypoint, h.Kind, fix)
		}
	}
	return nil
}

// checkPlainHook applies the checks of Cilium's loader.
func (r *Request) checkPlainHook(h Hook) error {
	usable := slices.DeleteFunc(sortedKeys(r.Programs), r.isTailCalled)
	switch {
	case r.Programs[h.Entrypoint] == nil:
		return fmt.Errorf("the host's %s collection has no entrypoint %q: use one of %v",
			r.Context.Kind, h.Entrypoint, usable)
	case r.isTailCalled(h.Entrypoint):
		return fmt.Errorf("the host cannot hook %q, because it runs as a tail call: use one of %v", h.Entrypoint, usable)
	case h.Kind != datapath.Pre && h.Kind != datapath.Post:
		return fmt.Errorf("a hook at %q has no valid Kind: use datapath.Pre or datapath.Post", h.Entrypoint)
	}
	return nil
}

func (r *Request) isTailCalled(program string) bool {
	return wire.IsTailCalled(program, r.Programs[program].SectionName)
}
