package extension

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/internal/wait"
)

// How the host works
//
// The host combines two inputs: the collections that its caller attaches, and the extensions that its sources list.
// Whenever either changes, it loads the affected collections again, and package attach swaps the programs.
//
// Host.Run starts three kinds of goroutines, and one more for periodic cleanup:
//
//   - One for each source (host.go). It keeps a client for each extension in the list.
//   - One for each client (client.go). It connects to the extension's socket, and checks its health. The check carries
//     the extension's report (report.go). A new connection is a new session, so a restart makes the host ask again.
//   - One for each attachment (attachment.go). It alone changes the attachment: the methods in attach.go send it jobs.
//     It also starts a load when its hooks are outdated, and repairs its pins and hook points (watch.go).
//     The held pins (pins.go) are its only descriptors of the programs and maps that run (objects.go).
//
// A load (load.go) has a loadState for each extension (loadstate.go), and takes these steps:
//
//  1. Prepare. Each extension answers with its hooks. The answer becomes a prepareResult (result.go).
//  2. Validate the results against the limits and the registration.
//  3. Build a plan with package datapath, and load it as a new generation, which does not run yet.
//  4. Instrument (operation.go). An extension with slots loads its programs and pins them for the host. An extension
//     whose object the host has linked into the plan gets its maps instead.
//  5. Activate the generation.
//
// If a step fails because of an extension, that extension falls back to its cached result, or else to none, and the
// load repeats from step 2. With the policy Always, having no result fails the load, and the earlier programs stay.
//
// The cache (cache.go) stores each result with its programs or maps as an entry in bpffs. That is why hooks survive
// while their extension is down, and across restarts of the host. A result that is "uniform" applies to every request
// of the same "shape", which is the request without the names of pod and interface, so most pods start without a call.
// When a new version of a linked object changes its maps, a mapHandover copies their data (linked.go).
//
// The extension's side of the protocol is in serve.go, service.go, maps.go, pindir.go and mapdir.go.

// Options configure a [Host]. Only Root is required.
type Options struct {
	Root    string   // a directory in bpffs for this host alone; extensions must see it at the same path
	Sources []Source // if several list the same extension name, the first wins
	Version string   // sent to extensions; default: "cnikit"
	Limits  Limits

	Timeout  time.Duration // for each call, and for the first lists of the sources; default: 10 s
	Interval time.Duration // between health checks, and before the first retry; default: 500 ms
	Pause    time.Duration // how long calls to an extension stop after a timeout; doubles up to a minute; default: 15 s

	OnEvent func(Event)  // may run concurrently, and must not block
	Log     *slog.Logger // nil discards
}

// Host attaches collections with the hooks of extensions, and keeps the hooks up to date. After every fourth
// Options.Interval it checks its pins and hook points, and repairs them.
//
// It is safe for concurrent use. It needs CAP_BPF, CAP_NET_ADMIN and CAP_SYS_ADMIN, and for extensions of other users
// CAP_CHOWN and CAP_DAC_OVERRIDE.
type Host struct {
	opts     Options
	root     *root
	cache    *cache
	features datapath.Features
	loads    atomic.Uint64
	repairs  atomic.Uint64
	overdue  sync.Map // timed-out loads that are still in the verifier, keyed by their linked extensions

	taken        atomic.Bool // Run is running, or has returned nil
	end          atomic.Pointer[ending]
	running      sync.WaitGroup
	lookups      chan lookup   // served by Run
	listed       chan struct{} // closed when all sources have delivered
	started      time.Time
	reloadTokens chan struct{} // limits the loads that extensions cause

	mu          sync.Mutex
	lists       map[int][]Extension // by source
	sourceErrs  []error
	unread      error // from reading an earlier process's pins, which are left untouched
	rootErr     error
	seen        map[string]bool // the names that have been registered
	clients     []*client       // by name; replaced, never changed
	attachments map[string]*attachment
	changed     chan struct{} // closed and replaced when the status of an attachment changes
}

// ending signals that one call of Run has returned.
type ending struct {
	done chan struct{}
	err  error // for the methods of the host; set before done is closed
}

// lookup asks Run for the attachment with a name.
type lookup struct {
	name  string
	found chan *attachment
}

const parallelLoads = 4

// NewHost returns a host. Its methods wait for [Host.Run].
func NewHost(o Options) (*Host, error) {
	if err := o.check(); err != nil {
		return nil, fmt.Errorf("create extension host: %w", err)
	}

	o.Sources = slices.Clone(o.Sources)
	o.Version = cmp.Or(o.Version, "cnikit")
	o.Limits = o.Limits.withDefaults()
	o.Timeout = cmp.Or(o.Timeout, 10*time.Second)
	o.Interval = cmp.Or(o.Interval, 500*time.Millisecond)
	o.Pause = cmp.Or(o.Pause, 15*time.Second)
	o.Log = cmp.Or(o.Log, slog.New(slog.DiscardHandler))
	if len(o.Sources) == 0 {
		o.Sources = []Source{Static{}}
	}

	h := &Host{
		opts: o,
		root: &root{path: o.Root}, cache: newCache(filepath.Join(o.Root, cacheDir)),
		lookups: make(chan lookup), listed: make(chan struct{}),
		reloadTokens: make(chan struct{}, parallelLoads),
		lists:        map[int][]Extension{}, sourceErrs: make([]error, len(o.Sources)), attachments: map[string]*attachment{},
		seen: map[string]bool{}, changed: make(chan struct{}),
	}
	h.end.Store(&ending{done: make(chan struct{})})
	return h, nil
}

func (o Options) check() error {
	switch l := o.Limits; {
	case !filepath.IsAbs(o.Root):
		return fmt.Errorf("field Root is %q: set it to an absolute path in a bpf file system", o.Root)
	case slices.Contains(o.Sources, nil):
		return errors.New("a source is nil: remove it")
	case min(o.Timeout, o.Interval, o.Pause, l.Verifier) < 0 ||
		min(l.Hooks, l.AnswerBytes, l.Instructions, l.Maps, l.MapBytes) < 0:
		return errors.New("a duration or a limit is negative: use 0 for the default")
	case slices.ContainsFunc([]byte(o.Version), func(b byte) bool { return b < ' ' || b > '~' }):
		return fmt.Errorf("field Version is %q: use printable ASCII, as gRPC requires", o.Version)
	}

	for _, source := range o.Sources {
		list, _ := source.(Static)
		for _, e := range list {
			if err := e.Validate(); err != nil {
				return &Error{e.Name, err}
			}
		}
	}
	return nil
}

func (h *Host) path(names ...string) string {
	return filepath.Join(h.opts.Root, filepath.Join(names...))
}

// Run runs the host until ctx ends, and then returns nil. Programs and hooks stay, and the next host with the same Root
// recovers them; it waits until this one has ended. Run fails only if it cannot use Root or eBPF, never because of an
// extension or a source.
//
// After a failure, [Host.Status] and the other methods report its cause, and Run can be called again, as an agent does
// with Hooks.Run. Once Run has returned nil, the host has ended for good.
func (h *Host) Run(ctx context.Context) error {
	if h.taken.Swap(true) {
		return errors.New("run extension host: it can run only once: create a new host")
	}

	end := h.end.Load()
	if end.err != nil { // an earlier Run has failed
		end = &ending{done: make(chan struct{})}
		h.end.Store(end)
	}
	defer close(end.done)

	err := h.run(ctx)
	if err == nil || ctx.Err() != nil {
		end.err = errEnded
		return nil
	}

	end.err = fmt.Errorf("%w: %s", errEnded, err.Error()) // it must not look like a missing attachment
	h.change(func() { h.rootErr = err })
	h.taken.Store(false)
	return fmt.Errorf("run extension host: %w", err)
}

// run can fail only before it has changed the state of the host.
func (h *Host) run(ctx context.Context) error {
	defer h.root.unlock()
	if err := h.root.lock(ctx); err != nil {
		return err
	}
	defer h.cache.close()

	ctx, cancel := context.WithCancel(ctx)
	defer h.running.Wait()
	defer cancel()
	if err := h.recover(ctx); err != nil {
		return err
	}

	h.started = time.Now()
	for i := range h.opts.Sources {
		h.running.Go(func() { h.runSource(ctx, i) })
	}
	h.running.Go(func() { h.maintain(ctx) })

	for {
		select {
		case <-ctx.Done():
			return nil
		case l := <-h.lookups:
			l.found <- h.attachment(ctx, l.name)
		}
	}
}

// maintain does the periodic work, which may copy large maps.
func (h *Host) maintain(ctx context.Context) {
	for round := 1; wait.Sleep(ctx, h.opts.Interval); round++ {
		err := h.restoreRoot(ctx, round%watchIntervals == 0)
		h.wake()
		if err == nil {
			h.collectGarbage()
		}
	}
}

// recover opens the attachments of an earlier process, so that the cache keeps their entries.
func (h *Host) recover(ctx context.Context) error {
	support, err := attach.Probe()
	h.features = support.Features
	if err != nil {
		return err
	}

	_ = os.RemoveAll(h.path(operationsDir)) // an extension may still pin there; the next start removes the rest
	if err := h.root.makeDirs(); err != nil {
		return err
	}
	h.change(func() { h.rootErr = nil })

	unread := h.cache.read(h.opts.Limits)
	found, err := h.List()
	for _, s := range found {
		a := h.attachment(ctx, s.Name)
		err = errors.Join(err, a.do(ctx, a.recover))
	}
	if err != nil {
		h.cache.keepAll()
	}
	h.change(func() { h.unread = errors.Join(unread, err) })
	return nil
}

// collectGarbage ends finished map handovers, and removes unused cache entries and map directories.
func (h *Host) collectGarbage() {
	select {
	case <-h.listed:
	default:
		return // the owners of unused entries may still be registered
	}

	if err := h.cache.endHandovers(); err != nil {
		h.opts.Log.Warn("datapath: the last changes of a replaced map are lost", "error", err)
	}

	h.mu.Lock()
	clients, seen := h.clients, maps.Clone(h.seen)
	h.mu.Unlock()

	registered := func(owner string) bool {
		if slices.ContainsFunc(clients, func(c *client) bool { return c.Name == owner }) {
			return true
		}
		return !seen[owner] && time.Since(h.started) < time.Minute // it may be restarting together with the host
	}
	if err := h.cache.collect(registered); err != nil {
		h.opts.Log.Warn("datapath: cannot remove unused cache entries", "error", err)
	}
	if err := h.updateMapDirs(clients, registered); err != nil {
		h.opts.Log.Warn("datapath: cannot update the directories for the maps of extensions", "error", err)
	}
}

// runSource runs a source until ctx ends.
func (h *Host) runSource(ctx context.Context, source int) {
	var failures atomic.Int32
	for {
		err := h.opts.Sources[source].Run(ctx, func(list []Extension) {
			failures.Store(0)
			for _, name := range h.register(ctx, source, list) {
				h.emit(Event{Reason: Unregistered, Extension: name})
			}
		})
		if ctx.Err() != nil || err == nil {
			return
		}

		h.mu.Lock()
		h.sourceErrs[source] = err
		h.mu.Unlock()
		h.emit(Event{Reason: SourceFailed, Err: err})

		if !wait.Sleep(ctx, backoff(h.opts.Interval, int(failures.Add(1)))) {
			return
		}
	}
}

// register applies the list of a source, and returns the names that are gone.
func (h *Host) register(ctx context.Context, source int, list []Extension) (gone []string) {
	h.mu.Lock()
	defer h.mu.Unlock()

	if _, known := h.lists[source]; !known && len(h.lists) == len(h.opts.Sources)-1 {
		defer close(h.listed)
	}
	h.lists[source], h.sourceErrs[source] = slices.Clone(list), nil

	// Keep the clients whose registration is unchanged. What remains in wanted needs a new client.
	wanted := h.wanted()
	var clients []*client
	for _, c := range h.clients {
		switch e, ok := wanted[c.Name]; {
		case reflect.DeepEqual(e, c.Extension):
			clients = append(clients, c)
			delete(wanted, c.Name)
			continue
		case !ok:
			gone = append(gone, c.Name)
		}
		c.stop()
	}

	for _, e := range wanted {
		ctx, stop := context.WithCancel(ctx)
		c := &client{
			Extension: e, host: h, stop: stop, checks: make(chan chan struct{}), gone: make(chan struct{}),
			health: Health{Err: errUnchecked},
		}
		h.running.Go(func() { c.watch(ctx) })
		clients = append(clients, c)
		h.seen[e.Name] = true
	}

	h.clients = slices.SortedFunc(slices.Values(clients), func(a, b *client) int { return cmp.Compare(a.Name, b.Name) })
	return gone
}

// wanted merges the lists and sets the defaults.
func (h *Host) wanted() map[string]Extension {
	wanted := map[string]Extension{}
	for source := range h.opts.Sources {
		for _, e := range h.lists[source] {
			if _, taken := wanted[e.Name]; !taken {
				e.Policy = cmp.Or(e.Policy, Eventually)
				e.Timeout = cmp.Or(e.Timeout, h.opts.Timeout)
				e.Maps = slices.Clone(e.Maps)
				wanted[e.Name] = e
			}
		}
	}
	return wanted
}

func (h *Host) registered() []*client {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.clients
}

// awaitLists fails until all sources have delivered, because a load would remove the hooks of the missing extensions.
func (h *Host) awaitLists(ctx context.Context) error {
	select {
	case <-h.listed:
	case <-ctx.Done():
	case <-time.After(h.opts.Timeout - time.Since(h.started)):
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.lists) < len(h.opts.Sources) {
		return errors.Join(fmt.Errorf("the list of extensions is %w", ErrUnavailable), errors.Join(h.sourceErrs...))
	}
	return nil
}

// wake makes each attachment check whether it is up to date.
func (h *Host) wake() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, a := range h.attachments {
		wait.Notify(a.woken)
	}
}
