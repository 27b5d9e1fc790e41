package extension

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"time"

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

	Spec   *ebpf.CollectionSpec
	Points attach.Points // without NetNS, a point is in the network namespace of the process

	Plan datapath.Options   // the host sets Features and WithoutRefused
	Load attach.LoadOptions // Fresh applies only to the first load
}

// Attach loads a collection with the hooks of all extensions, and attaches it in place of the earlier one with
// the same name.
//
// If the load fails, the earlier programs stay, and the attachment is [Waiting]: the host tries again until
// [Host.Detach]. The error contains an [*Error] for each extension with the policy [Always] that has failed.
// Failures of other extensions appear only in [Host.Status]. If ctx ends, a load that has begun continues.
// The host does not keep an attachment that is invalid, or whose directory it cannot open.
func (h *Host) Attach(ctx context.Context, want Attachment) error {
	want.Points, want.Plan.WithoutRefused = maps.Clone(want.Points), false
	if want.Context.encode() == nil {
		return fmt.Errorf("attach %q: Context.Kind is %q: use a constant of the type Kind", want.Name, want.Context.Kind)
	}
	if _, err := datapath.NewPlan(want.Spec, nil, want.Plan); err != nil {
		return fmt.Errorf("attach %q: %w", want.Name, err)
	}
	return h.do(ctx, "attach", want.Name, func(ctx context.Context, a *attachment) error {
		if err := a.open(ctx); err != nil {
			return err
		}
		a.want, a.requested, a.failures = &want, true, 0
		a.want.Plan.Features = h.features
		return a.update(ctx)
	})
}

// Wait returns when the attachment is not [Waiting]. Call it after [Host.Attach] has failed with [ErrUnavailable].
func (h *Host) Wait(ctx context.Context, name string) error {
	for {
		h.mu.Lock()
		a, changed := h.attachments[name], h.changed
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
		case <-h.ended:
			return fmt.Errorf("wait for attachment %q: %w", name, errEnded)
		case <-ctx.Done():
			return fmt.Errorf("wait for attachment %q: %w", name, errors.Join(ctx.Err(), s.Err))
		}
	}
}

// Detach detaches and removes an attachment. An unknown name is not an error.
func (h *Host) Detach(ctx context.Context, name string) error {
	return h.do(ctx, "detach", name, func(_ context.Context, a *attachment) error {
		a.want = nil
		if a.kernel == nil {
			return nil
		}
		if err := a.kernel.Detach(); err != nil {
			return err
		}
		a.setUses(nil)
		a.retire()
		h.emit(Event{Reason: Detached, Attachment: name})
		return a.close()
	})
}

// Collection returns clones of the programs and maps that run, which the caller closes. A map keeps its data when
// hooks change, by the rules of [attach.Attachment.Load]. If the attachment does not have programs, the error matches
// [fs.ErrNotExist].
func (h *Host) Collection(ctx context.Context, name string) (*ebpf.Collection, error) {
	c := &ebpf.Collection{}
	err := h.do(ctx, "read", name, func(_ context.Context, a *attachment) (err error) {
		if a.active() == nil {
			return fs.ErrNotExist
		}
		if c.Programs, err = cloneAll(a.active().Collection.Programs); err == nil {
			c.Maps, err = cloneAll(a.active().Collection.Maps)
		}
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
	errEnded = fmt.Errorf("the host has ended: %w", fs.ErrClosed)
	errGone  = errors.New("the attachment is gone")
)

// do runs fn on the goroutine of an attachment, with the context of Run.
func (h *Host) do(ctx context.Context, verb, name string, fn func(context.Context, *attachment) error) error {
	err := errGone
	for errors.Is(err, errGone) {
		l := lookup{name, make(chan *attachment, 1)}
		select {
		case h.lookups <- l:
			a := <-l.found
			err = a.do(ctx, func(ctx context.Context) error { return fn(ctx, a) })
		case <-h.ended:
			err = errEnded
		case <-ctx.Done():
			err = ctx.Err()
		}
	}
	if err != nil {
		return fmt.Errorf("%s %q: %w", verb, name, err)
	}
	return nil
}

// attachment is the state of an Attachment. Each has a goroutine, so a slow load does not delay the other attachments.
type attachment struct {
	host   *Host
	name   string
	jobs   chan job
	woken  chan struct{}
	gone   chan struct{}
	status AttachmentStatus // written with the host's lock

	// Only the goroutine uses these fields.
	kernel    *attach.Attachment
	want      *Attachment // nil before Attach
	requested bool        // want has not been loaded yet
	uses      map[string]use
	replaced  []*entry  // of generations that are not retired yet
	members   []*member // at the last load
	ignored   []datapath.Constraint
	lost      error // the points of want that a load has omitted
	failures  int
	retry     time.Time
}

type job struct {
	run    func(context.Context) error
	result chan error
}

// use is the result of the last load for an extension.
type use struct {
	entry   *entry // in the active generation; nil if the extension is omitted
	member  *member
	session *session // that the host asked
	fault   error
}

// attachment returns the attachment with a name, and creates it if it is missing.
func (h *Host) attachment(ctx context.Context, name string) *attachment {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.attachments[name] == nil {
		a := &attachment{host: h, name: name, jobs: make(chan job), woken: make(chan struct{}, 1), gone: make(chan struct{})}
		a.status, h.attachments[name] = AttachmentStatus{Name: name, State: Waiting}, a
		h.running.Go(func() { a.run(ctx) })
	}
	return h.attachments[name]
}

func (a *attachment) do(ctx context.Context, run func(context.Context) error) error {
	j := job{run, make(chan error, 1)}
	for jobs, gone := a.jobs, a.gone; ; jobs, gone = nil, nil {
		select {
		case jobs <- j:
		case err := <-j.result:
			return err
		case <-gone:
			return errGone
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// run returns when ctx ends, or when the attachment does not have a directory.
func (a *attachment) run(ctx context.Context) {
	defer close(a.gone)
	for {
		var turn chan struct{}
		if a.due() {
			turn = a.host.turns
		}
		j, err := job{result: make(chan error, 1)}, error(nil)
		select {
		case <-ctx.Done():
			_ = a.close() // the next Open removes the rest
			return
		case <-a.woken:
		case j = <-a.jobs:
			err = j.run(ctx)
		case turn <- struct{}{}:
			a.updateInTurn(ctx)
		}
		if a.kernel == nil {
			a.host.change(func() { delete(a.host.attachments, a.name) })
			j.result <- err
			return
		}
		j.result <- err
		a.retire()
	}
}

// updateInTurn returns the turn after an interval at the latest, so that a slow extension does not hold up the
// other attachments.
func (a *attachment) updateInTurn(ctx context.Context) {
	turn, end := context.WithTimeout(ctx, a.host.opts.Interval)
	defer end()
	context.AfterFunc(turn, func() { <-a.host.turns })
	_ = a.update(ctx) // it is in the status
}

// change changes the status, and wakes the callers of Wait.
func (h *Host) change(fn func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	fn()
	close(h.changed)
	h.changed = make(chan struct{})
}

func (a *attachment) open(ctx context.Context) (err error) {
	if a.kernel == nil {
		a.kernel, err = attach.Open(ctx, a.host.path(attachmentsDir), a.name)
	}
	return err
}

func (a *attachment) close() (err error) {
	if a.kernel != nil {
		err, a.kernel = a.kernel.Close(), nil
	}
	return err
}

func (a *attachment) active() *attach.Generation {
	if a.kernel == nil {
		return nil
	}
	return a.kernel.Active()
}

func (a *attachment) recover(ctx context.Context) error {
	if err := a.open(ctx); err != nil {
		return err
	}
	if a.active() == nil {
		return a.close()
	}
	ids, err := boundEntries(a.active())
	uses := map[string]use{}
	for _, id := range ids {
		if e := a.host.cache.find(func(e *entry) bool { return e.id == id }); e != nil {
			defer a.host.cache.release(e)
			uses[e.Offer.Owner] = use{entry: e}
		}
	}
	a.setUses(uses)
	a.publish(nil)
	return err
}

// setUses keeps the earlier entries for retire, because packets may still need their PROG_ARRAYs.
func (a *attachment) setUses(uses map[string]use) {
	a.replaced = append(a.replaced, nil) // a generation without extensions is retired, too
	for _, u := range a.uses {
		a.replaced = append(a.replaced, u.entry)
	}
	for _, u := range uses {
		if u.entry != nil {
			a.host.cache.use(u.entry, u.current(), u.member == nil)
		}
	}
	a.uses = uses
}

// retire runs after each wake until it succeeds. Host.List shows a generation that stays.
func (a *attachment) retire() {
	if len(a.replaced) > 0 && attach.Retire(a.kernel) == nil {
		a.host.cache.release(a.replaced...)
		a.replaced = nil
	}
}

// due reports whether the hooks may be out of date.
func (a *attachment) due() bool {
	members := a.host.registered()
	switch {
	case a.want == nil:
		return false
	case a.status.State == Waiting && time.Now().After(a.retry):
		return true
	}
	select {
	case <-a.host.listed:
		return len(members) < len(a.members) || slices.ContainsFunc(members, a.outdated)
	default:
		return false
	}
}

// outdated reports whether an extension has to be asked again.
func (a *attachment) outdated(m *member) bool {
	u := a.uses[m.Name]
	switch s, err := m.current(); {
	case u.member != m:
		return !errors.Is(err, errUnchecked)
	case s == nil, u.entry == nil && m.Policy == BestEffort:
		return false
	default:
		return s != u.session || u.fault != nil && time.Now().After(a.retry)
	}
}

// update asks the extensions, and loads the collection if that is necessary.
func (a *attachment) update(ctx context.Context) error {
	err := a.host.awaitLists(ctx)
	if err == nil {
		a.members = a.host.registered()
		l := newLoad(a)
		defer l.close()
		err = l.run(ctx)
		a.setUses(l.uses(err == nil))
	}
	if ctx.Err() != nil && err != nil {
		return errEnded
	}
	a.publish(err)
	if a.failures++; err == nil && a.status.extensionFaults() == nil {
		a.failures = 0
	}
	a.retry = time.Now().Add(backoff(a.host.opts.Interval, a.failures))
	return err
}

// findLost compares the points of want with the active generation, which does not have the points that were gone at its
// activation. If it cannot read them, the earlier result stays.
func (a *attachment) findLost() {
	if len(a.want.Points) == 0 {
		return
	}
	s, err := a.kernel.Status()
	if err != nil {
		return
	}
	missing := maps.Clone(a.want.Points)
	for _, p := range s.Points {
		delete(missing, p.Point)
	}
	var errs []error
	for point := range missing {
		errs = append(errs, &attach.PointError{Point: point, Err: attach.ErrGone})
	}
	slices.SortFunc(errs, func(x, y error) int { return cmp.Compare(x.Error(), y.Error()) })
	a.lost = errors.Join(errs...)
}

// publish sets the status, and emits an event if state or generation have changed.
func (a *attachment) publish(err error) {
	s := AttachmentStatus{Name: a.name, State: Recovered, Err: err, Ignored: a.ignored}
	if g := a.active(); g != nil {
		s.Generation = g.Number
	}
	for _, name := range sortedKeys(a.uses) {
		s.Extensions = append(s.Extensions, Use{name, a.uses[name].state(), a.uses[name].fault})
	}
	if a.want != nil {
		s.Context, s.State = a.want.Context, Ready
	}
	if err != nil {
		s.State = Waiting
	} else if s.Err = a.lost; s.faults() != nil {
		s.State = Degraded
	}
	before := a.status
	a.host.change(func() { a.status = s })
	if s.State != before.State || s.Generation != before.Generation || s.Err != nil && before.Err == nil {
		a.host.emit(Event{Reason: Changed, State: s.State, Attachment: a.name, Err: s.faults()})
	}
}

// current reports whether the entry is the answer of the process that runs now.
func (u use) current() bool {
	if u.member == nil || u.fault != nil {
		return false
	}
	s, _ := u.member.current()
	return s != nil && s == u.entry.answered.Load()
}

func (u use) state() UseState {
	switch {
	case u.entry == nil:
		return Omitted
	case u.fault != nil:
		return Cached
	case u.entry.Offer.hasHooks():
		return Attached
	}
	return Unused
}
