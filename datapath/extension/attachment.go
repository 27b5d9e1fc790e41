package extension

import (
	"context"
	"errors"
	"os"
	"slices"
	"time"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
)

// attachment is the state of an Attachment. Each has a goroutine, so a slow load does not delay the other attachments.
type attachment struct {
	host  *Host
	name  string
	jobs  chan job
	woken chan struct{}
	gone  chan struct{}

	// Writing these fields requires host.mu.
	status   AttachmentStatus
	reported map[string]outcome // by extension name
	ifindex  int                // ifindex

	// Only the goroutine uses these fields.
	kernel    *attach.Attachment
	ids       objectIDs      // see activeIDs
	want      *Attachment    // nil before Attach
	requested bool           // want has not been loaded yet
	uses      map[string]use // by extension name
	replaced  []*entry       // used by generations that are not retired yet
	clients   []*client      // at the last load
	ignored   []datapath.Constraint
	err       error // of the last load
	failures  int
	retryAt   time.Time
	watch
}

// job is a function to run on an attachment's goroutine.
type job struct {
	run    func(context.Context) error
	result chan error
}

// use records how an attachment uses one extension, as of the last load: which of its answers runs there, and whether
// the extension failed. The status shows it as a [Use].
type use struct {
	entry   *entry   // the answer in the active generation; nil if the extension is omitted
	client  *client  // nil if recovered from an earlier process
	session *session // the one that the host asked
	fault   error
}

// attachment returns the attachment with a name, and creates it if it is missing.
func (h *Host) attachment(ctx context.Context, name string) *attachment {
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.attachments[name] == nil {
		a := &attachment{host: h, name: name, jobs: make(chan job), woken: make(chan struct{}, 1), gone: make(chan struct{})}
		a.status = AttachmentStatus{Name: name, State: Waiting}
		h.attachments[name] = a
		h.running.Go(func() { a.run(ctx) })
	}
	return h.attachments[name]
}

// do calls run on the attachment's goroutine, and waits for the result.
func (a *attachment) do(ctx context.Context, run func(context.Context) error) error {
	j := job{run: run, result: make(chan error, 1)}

	// Once the job is sent, the nil channels leave only the result and ctx to wait for.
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

// run is the attachment's goroutine. It returns when ctx ends, or when the attachment has no open pin directory.
func (a *attachment) run(ctx context.Context) {
	defer close(a.gone)
	for {
		var tokens chan struct{} // nil disables its case below
		if a.needsUpdate() {
			tokens = a.host.reloadTokens
		}

		var err error
		j := job{result: make(chan error, 1)}
		select {
		case <-ctx.Done():
			_ = a.close() // the next Open removes the rest
			return
		case <-a.woken:
			a.check(ctx)
		case j = <-a.jobs:
			err = j.run(ctx)
		case tokens <- struct{}{}:
			a.updateWithToken(ctx)
		}

		if a.kernel == nil {
			a.host.change(a.unregister)
			j.result <- err
			return
		}
		j.result <- err
		a.retire(ctx)
	}
}

// unregister removes the attachment from the host, and notes it for the reports.
func (a *attachment) unregister() {
	delete(a.host.attachments, a.name)
	for _, c := range a.host.clients {
		if a.known() {
			c.noteGone(a.place(c, a.reported[c.Name].session, 0))
		}
	}
}

// known is false for an attachment that exists only to serve a call with an unknown name. The caller holds host.mu.
func (a *attachment) known() bool { return a.status.Context.Kind != "" || a.status.Generation != 0 }

// updateWithToken releases its reload token after an interval at the latest, so that a slow extension does not hold up
// the other attachments.
func (a *attachment) updateWithToken(ctx context.Context) {
	held, end := context.WithTimeout(ctx, a.host.opts.Interval)
	defer end()
	context.AfterFunc(held, func() { <-a.host.reloadTokens })
	_ = a.update(ctx) // the status reports the error
}

// change runs fn under h.mu, and wakes the callers of Wait.
func (h *Host) change(fn func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	fn()
	close(h.changed)
	h.changed = make(chan struct{})
}

func (a *attachment) open(ctx context.Context) error {
	if a.kernel != nil {
		return nil
	}

	if err := a.host.restoreRoot(ctx, skipCacheCheck); err != nil {
		return err
	}
	if err := a.openKernel(ctx); err != nil {
		return err
	}

	a.holdPins()
	return nil
}

func (a *attachment) openKernel(ctx context.Context) error {
	kernel, err := attach.Open(ctx, a.host.path(attachmentsDir), a.name)
	if err != nil {
		return err
	}
	a.kernel = kernel
	a.dir, _ = os.Stat(a.path()) // without it, the next check opens the directory again
	return nil
}

func (a *attachment) close() (err error) {
	a.pins.close()
	if a.kernel != nil {
		err = a.kernel.Close()
		a.kernel = nil
	}
	return err
}

func (a *attachment) active() *attach.Generation {
	if a.kernel == nil {
		return nil
	}
	return a.kernel.Active()
}

// recover adopts the generation that an earlier process left active, together with its cache entries.
func (a *attachment) recover(ctx context.Context) error {
	if err := a.open(ctx); err != nil {
		return err
	}
	if a.active() == nil {
		return a.close()
	}

	var ids []string
	err := a.activeIDs().withBinding(func(m *ebpf.Map) (err error) {
		ids, err = boundEntries(m)
		return err
	})

	uses := map[string]use{}
	for _, id := range ids {
		if e := a.host.cache.find(func(e *entry) bool { return e.id == id }); e != nil {
			defer a.host.cache.release(e)
			uses[e.Result.Owner] = use{entry: e}
		}
	}

	a.setUses(uses)
	a.publishStatus(nil)
	return err
}

// setUses replaces a.uses. It keeps the old entries until retire, because packets may still need their PROG_ARRAYs.
func (a *attachment) setUses(uses map[string]use) {
	a.replaced = append(a.replaced, nil) // a generation without extensions is retired, too
	for _, u := range a.uses {
		a.replaced = append(a.replaced, u.entry)
	}

	for _, u := range uses {
		if u.entry != nil {
			a.host.cache.addUser(u.entry, u.current(), u.client == nil)
		}
	}
	a.uses = uses
}

// retire removes the replaced generations, and releases their cache entries. It is retried on every wakeup until it
// succeeds. Until then, Host.List shows the old generation.
func (a *attachment) retire(ctx context.Context) {
	if len(a.replaced) == 0 || a.restorePins(ctx) != nil {
		return
	}

	err := attach.Retire(a.kernel)
	a.holdPins()
	if err == nil {
		a.host.cache.release(a.replaced...)
		a.replaced = nil
	}
}

// needsUpdate reports whether the hooks may be out of date.
func (a *attachment) needsUpdate() bool {
	clients := a.host.registered()
	switch {
	case a.want == nil:
		return false
	case (a.status.State == Waiting || a.reload) && time.Now().After(a.retryAt):
		return true
	}

	select {
	case <-a.host.listed:
		return len(clients) < len(a.clients) || slices.ContainsFunc(clients, a.outdated)
	default:
		return false
	}
}

// outdated reports whether an extension has to be asked again.
func (a *attachment) outdated(c *client) bool {
	u := a.uses[c.Name]
	switch s, err := c.currentSession(); {
	case u.client != c:
		return !errors.Is(err, errUnchecked)
	case s == nil, u.entry == nil && c.Policy == BestEffort:
		return false
	case s != u.session:
		return true
	default:
		return u.fault != nil && time.Now().After(a.retryAt)
	}
}

// update asks the extensions, and loads the collection if that is necessary.
func (a *attachment) update(ctx context.Context) error {
	err := a.host.awaitLists(ctx)
	if err == nil {
		err = a.restorePins(ctx)
	}
	if err == nil {
		a.clients = a.host.registered()
		l, requested := newLoad(a), a.requested
		defer l.close()
		err = l.run(ctx)
		a.setUses(l.uses(err == nil))
		a.holdPins()
		if err == nil && !requested && !a.damaged {
			a.repairPoints() // the generation lacks the points that were gone
		}
	}

	if ctx.Err() != nil && err != nil {
		return errEnded
	}
	a.publishStatus(err)

	a.failures++
	if err == nil && a.status.extensionFaults() == nil {
		a.failures = 0
	}
	a.retryAt = time.Now().Add(backoff(a.host.opts.Interval, a.failures))
	return err
}

// publishStatus sets the status. It emits an event if the state, the generation or the state of an extension has
// changed, or an error has appeared.
func (a *attachment) publishStatus(err error) {
	a.err = err
	s := AttachmentStatus{Name: a.name, State: Recovered, Err: err, Lost: a.lost(), Ignored: a.ignored}
	if g := a.active(); g != nil {
		s.Generation = g.Number
	}
	for _, name := range sortedKeys(a.uses) {
		s.Extensions = append(s.Extensions, Use{Name: name, State: a.uses[name].state(), Err: a.uses[name].fault})
	}

	if a.want != nil {
		s.Context, s.State = a.want.Context, Ready
	}
	if err != nil {
		s.State = Waiting
	} else {
		s.Err = s.Lost
		if s.faults() != nil && a.want != nil {
			s.State = Degraded
		}
	}

	before := a.status
	outcomes, index := a.outcomes(), a.interfaceIndex()
	a.host.change(func() {
		a.status = s
		a.reported = outcomes
		a.ifindex = index
	})

	newError := s.Err != nil && before.Err == nil
	sameUses := slices.EqualFunc(s.Extensions, before.Extensions, func(u, v Use) bool {
		return u.Name == v.Name && u.State == v.State
	})
	if s.State != before.State || s.Generation != before.Generation || !sameUses || newError {
		a.host.emit(Event{Reason: Changed, State: s.State, Attachment: a.name, Err: s.faults()})
	}
}

// current reports whether the entry is the answer of the process that runs now.
func (u use) current() bool {
	if u.client == nil || u.fault != nil {
		return false
	}
	s, _ := u.client.currentSession()
	return s != nil && s == u.entry.answered.Load()
}

func (u use) state() UseState {
	switch {
	case u.entry == nil:
		return Omitted
	case u.fault != nil:
		return Cached
	case u.entry.Result.hasHooks():
		return Attached
	}
	return Unused
}
