package extension

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"

	"github.com/cilium/ebpf"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
)

// Attachment is a collection of the host with its hook points. The host loads it again whenever its hooks change,
// so the values that it points to must neither change nor be closed.
type Attachment struct {
	Name    string // identifies it, also after a restart; detach it before you use the name for another place
	Context Context
	Config  *anypb.Any // passed to extensions; may be nil

	Spec *ebpf.CollectionSpec // without hooks, so not the result of [datapath.Plan.Build]

	// Hooks are the host's own. They are ordered together with those of the extensions, and run without them, too. Each
	// needs a Collection, because nobody would fill a slot.
	Hooks []datapath.Hook

	// Aliases gives programs of Spec a second name, such as Cilium's. The host asks each extension with the aliases,
	// and with the real names if it fails or wants no hooks. Status and pins use the real names.
	Aliases map[string]string

	// Points are all hook points; nil keeps the current ones, which are none if the pins were lost while no host ran.
	// Without NetNS, a point is in the network namespace of the process. If an interface is recreated with the same name,
	// the host attaches the programs to the new one.
	Points attach.Points

	Plan datapath.Options // the host sets Features and WithoutRefused

	// Load.Fresh applies only to the first load. The host closes the collection of a Loader after the load; use
	// [Host.Collection] to reach its programs and maps.
	Load attach.LoadOptions
}

// check refuses an attachment that could not load, whatever the extensions answer.
func (a *Attachment) check() error {
	if a.Context.encode() == nil {
		return fmt.Errorf("field Context.Kind is %q: use a constant of the type Kind", a.Context.Kind)
	}
	if a.Spec != nil && datapath.Instrumented(a.Spec) {
		return errors.New("field Spec is a built plan: pass the original collection, and put its hooks into the field Hooks")
	}
	for _, h := range a.Hooks {
		if h.Collection == nil || h.Composition == datapath.Slot {
			return fmt.Errorf("the hook %q in the field Hooks is a slot: set its Collection and Program", h.ID())
		}
	}

	lenient := a.Plan
	lenient.Features.SmallFrames = true // the load applies this kernel's limits
	if _, err := datapath.NewPlan(a.Spec, a.Hooks, lenient); err != nil {
		return err
	}
	return aliases(a.Aliases).check(a.Spec)
}

// Attach loads a collection with the hooks of all extensions, and attaches it in place of the earlier one with
// the same name.
//
// If the load fails, the earlier programs stay, and the attachment is [Waiting]: the host tries again until
// [Host.Detach]. The error contains an [*Error] for each extension with the policy [Always] that has failed.
// Failures of other extensions appear only in [Host.Status]. If ctx ends, a load that has begun continues.
// The host does not keep an attachment that is invalid, or whose directory it cannot open.
func (h *Host) Attach(ctx context.Context, want Attachment) error {
	want.Points = maps.Clone(want.Points)
	want.Hooks = slices.Clone(want.Hooks)
	want.Plan.WithoutRefused = false
	if err := want.check(); err != nil {
		return fmt.Errorf("attach %q: %w", want.Name, err)
	}

	return h.do(ctx, "attach", want.Name, func(ctx context.Context, a *attachment) error {
		if err := a.open(ctx); err != nil {
			return err
		}

		a.want = &want
		a.requested = true
		a.failures = 0
		a.want.Plan.Features = h.features

		// An extension's report must list every attachment that it is asked about.
		if a.active() == nil {
			index := a.interfaceIndex()
			h.change(func() { a.status.Context, a.ifindex = want.Context, index })
		}

		return a.update(ctx)
	})
}

// Wait returns when the attachment is not [Waiting]. Call it after [Host.Attach] has failed with [ErrUnavailable].
func (h *Host) Wait(ctx context.Context, name string) error {
	for {
		h.mu.Lock()
		a := h.attachments[name]
		changed, end := h.changed, h.end.Load()
		if a == nil {
			h.mu.Unlock()
			return fmt.Errorf("wait for attachment %q: %w", name, fs.ErrNotExist)
		}
		s := a.status
		h.mu.Unlock()

		if s.State != Waiting {
			return nil
		}
		select {
		case <-changed:
		case <-end.done:
			return fmt.Errorf("wait for attachment %q: %w", name, end.err)
		case <-ctx.Done():
			return fmt.Errorf("wait for attachment %q: %w", name, errors.Join(ctx.Err(), s.Err))
		}
	}
}

// Detach detaches and removes an attachment. An unknown name is not an error.
func (h *Host) Detach(ctx context.Context, name string) error {
	return h.do(ctx, "detach", name, func(ctx context.Context, a *attachment) error {
		a.want, a.points = nil, nil
		if a.kernel == nil {
			return nil
		}

		if err := a.restorePins(ctx); err != nil {
			return err
		}

		err := a.kernel.Detach()
		a.pins.close()
		a.holdPins()
		if err != nil {
			return err
		}

		a.setUses(nil)
		a.retire(ctx)
		h.emit(Event{Reason: Detached, Attachment: name})
		return a.close()
	})
}

// Collection returns the variables and new handles of the programs and maps that run, which the caller closes. A map
// keeps its data when hooks change, by the rules of [attach.Attachment.Load]. If the attachment does not have programs,
// the error matches [fs.ErrNotExist].
func (h *Host) Collection(ctx context.Context, name string) (*ebpf.Collection, error) {
	var c *ebpf.Collection
	err := h.do(ctx, "read", name, func(_ context.Context, a *attachment) (err error) {
		if a.active() == nil {
			return fs.ErrNotExist
		}
		c, err = a.activeIDs().openCollection()
		return err
	})
	if err != nil {
		return nil, err
	}
	return c, nil
}

// Inspect is [Host.List] for one attachment, with the errors of [Host.Collection].
func (h *Host) Inspect(ctx context.Context, name string) (attach.Status, error) {
	var s attach.Status
	err := h.do(ctx, "inspect", name, func(_ context.Context, a *attachment) (err error) {
		if a.active() == nil {
			return fs.ErrNotExist
		}
		s, err = a.kernel.Status()
		return err
	})
	if err != nil {
		return attach.Status{}, err
	}
	return s, nil
}

var (
	errEnded = fmt.Errorf("the host is not running: %w", fs.ErrClosed)
	errGone  = errors.New("the attachment is gone")
)

// do runs fn on the goroutine of an attachment, with the context of Run.
func (h *Host) do(ctx context.Context, verb, name string, fn func(context.Context, *attachment) error) error {
	err := errGone
	for errors.Is(err, errGone) {
		l := lookup{name: name, found: make(chan *attachment, 1)}
		end := h.end.Load()
		select {
		case h.lookups <- l:
			a := <-l.found
			err = a.do(ctx, func(ctx context.Context) error { return fn(ctx, a) })
		case <-end.done:
			err = end.err
		case <-ctx.Done():
			err = ctx.Err()
		}
	}

	if err != nil {
		return fmt.Errorf("%s %q: %w", verb, name, err)
	}
	return nil
}
