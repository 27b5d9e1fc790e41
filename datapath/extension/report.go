package extension

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/internal/wait"
)

// Report tells an extension's process what the host did with its answers.
type Report struct {
	// Places has all attachments of the host, by name. State for a pod that is not in the list can be deleted.
	Places []Place

	// Gone has the attachments that were detached since the last report. It holds at most 1,024, and lacks those from
	// before a restart of the host.
	Gone []Place

	// Partial is set for a host that does not send reports, such as Cilium. Places then has the result of the last call
	// for each kind of collection, as far as the extension sees it, and Gone is empty. An answer without hooks does not
	// replace another place's failure, but a successful load does.
	Partial bool
}

// Place is an attachment of a host, with the outcome for an extension.
type Place struct {
	Name    string  // of the attachment; in a partial report, its kind
	Context Context // zero while the host has only recovered the attachment
	Index   int     // the ifindex of its hook points, or 0

	// State is Attached or Unused if the answer of this process applies. With Cached, an earlier version runs instead.
	State UseState
	Err   error // why the answer was refused, or why the attachment is pending
}

// Err returns nil if the process runs wherever it has asked to, so it can serve as the readiness of a new version.
// Otherwise it returns the first refusal, or else the first pending attachment.
func (r Report) Err() error {
	var pending error
	for _, p := range r.Places {
		switch {
		case p.State != Pending && p.Err != nil:
			return fmt.Errorf("refused at %q: %w", p.Name, p.Err)
		case p.State == Pending && pending == nil:
			pending = fmt.Errorf("pending at %q: %w", p.Name, cmp.Or(p.Err, errNotAsked))
		}
	}
	return pending
}

var errNotAsked = errors.New("the host process has not yet requested this extension's hooks")

// outcome is a use as the host has published it.
type outcome struct {
	use
	state UseState
}

// outcomes returns the result of the last load for each extension.
func (a *attachment) outcomes() map[string]outcome {
	all := map[string]outcome{}
	for name, u := range a.uses {
		state := u.state()
		if u.fault == nil && (u.entry == nil || u.entry.answered.Load() != u.session) {
			state = Pending
		}
		all[name] = outcome{u, state}
	}
	return all
}

// place returns the attachment as a session of an extension sees it. The caller holds host.mu.
func (a *attachment) place(c *client, s *session, reasonLength int) *wire.Place {
	o := a.reported[c.Name]
	state, reason := Pending, a.status.Err
	switch {
	case o.client == c && o.session == s && o.state != Pending:
		state, reason = o.state, o.fault
	case o.client == c && o.session != s && o.entry == nil && c.Policy == BestEffort: // the host does not ask again
		state, reason = Omitted, nil
	case a.status.State != Waiting:
		reason = nil
	}

	p := &wire.Place{
		Name: validUTF8(a.name), Context: a.status.Context.encode(), InterfaceIndex: int32(a.ifindex), State: string(state),
	}
	if reason != nil {
		p.Error = validUTF8(fmt.Sprintf("%.*v", reasonLength, reason))
	}
	return p
}

// report returns the report for a session, or nil if the session already has it. It empties c.detached, so the caller
// must put those places back with noteGone if the report is not delivered.
func (c *client) report(s *session) *wire.Report {
	const detailed = 20 // later reasons are shortened: those of 1,000 pods would exceed the message size limit
	h := c.host
	h.mu.Lock()
	defer h.mu.Unlock()

	// Each change of a place replaces h.changed, so an idle host doesn't build a report for each health check.
	if len(c.detached) == 0 && s.reportedAt == h.changed {
		return nil
	}
	s.reportedAt = h.changed

	r, reasons := &wire.Report{}, 0
	for _, name := range sortedKeys(h.attachments) {
		a, length := h.attachments[name], 4000
		if !a.known() {
			continue
		}

		if reasons >= detailed {
			length = 200
		}
		place := a.place(c, s, length)
		r.Places = append(r.Places, place)
		if place.Error != "" {
			reasons++
		}
	}

	if len(c.detached) == 0 && s.reported != nil && proto.Equal(r, s.reported) {
		return nil
	}
	s.reported = &wire.Report{Places: r.Places}
	r.Gone, c.detached = c.detached, nil
	return r
}

// noteGone keeps detached places for the next report. The caller holds host.mu.
func (c *client) noteGone(places ...*wire.Place) {
	const maxGone = 1024
	c.detached = append(c.detached, places...)
	c.detached = slices.Delete(c.detached, 0, max(0, len(c.detached)-maxGone))
}

func decodePlaces(all []*wire.Place) (places []Place) {
	for _, w := range all {
		p := Place{Name: w.Name, Context: decodeContext(w.Context), Index: int(w.InterfaceIndex), State: UseState(w.State)}
		if w.Error != "" {
			p.Err = errors.New(w.Error)
		}
		places = append(places, p)
	}
	return places
}

// inbox holds the report that the extension has not processed yet, so that a slow OnReport cannot fail a health check.
type inbox struct {
	arrived chan struct{}

	mu      sync.Mutex
	next    *Report
	partial map[Kind]Place
}

func (in *inbox) put(r Report) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.putLocked(r)
}

func (in *inbox) putLocked(r Report) {
	if in.next != nil {
		r.Gone = append(in.next.Gone, r.Gone...)
	}
	in.next = &r
	wait.Notify(in.arrived)
}

// putCall makes a partial report from the result of a call.
func (in *inbox) putCall(c Context, state UseState, err error) {
	in.mu.Lock()
	defer in.mu.Unlock()

	if err != nil {
		state = Omitted
	}

	last := in.partial[c.Kind]
	hidesFailure := state == Unused && last.Err != nil && last.Context.place() != c.place()
	if !hidesFailure {
		in.partial[c.Kind] = Place{Name: string(c.Kind), Context: c, State: state, Err: err}
	}

	places := slices.SortedFunc(maps.Values(in.partial), func(a, b Place) int { return cmp.Compare(a.Name, b.Name) })
	in.putLocked(Report{Places: places, Partial: true})
}

// take waits for the next report. It returns nil when ctx ends.
func (in *inbox) take(ctx context.Context) (r *Report) {
	for r == nil {
		select {
		case <-ctx.Done():
			return nil
		case <-in.arrived:
		}

		in.mu.Lock()
		r, in.next = in.next, nil
		in.mu.Unlock()
	}
	return r
}

// followReports logs each new refusal, and calls Server.OnReport.
func (s *service) followReports(ctx context.Context) {
	logged := ""
	for r := s.inbox.take(ctx); r != nil; r = s.inbox.take(ctx) {
		refused := slices.IndexFunc(r.Places, func(p Place) bool { return p.State != Pending && p.Err != nil })
		if refused >= 0 && !r.Partial && r.Places[refused].Err.Error() != logged { // intercept logs a failed call
			p := r.Places[refused]
			logged = p.Err.Error()
			s.log.Warn("the host has refused this version", "attachment", p.Name, "state", p.State, "error", p.Err)
		} else if r.Err() == nil {
			logged = ""
		}

		if err := s.onReport(ctx, *r); err != nil {
			s.log.Warn("report failed", "error", err)
		}
	}
}

func (s *service) onReport(ctx context.Context, r Report) (err error) {
	defer recoverPanic(&err)
	err = s.confirmOwnMaps(r)
	if s.server.OnReport != nil {
		s.server.OnReport(ctx, r)
	}
	return err
}
