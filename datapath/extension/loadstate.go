package extension

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/cilium/ebpf"
	"google.golang.org/protobuf/proto"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

// loadState is the state of one extension during one load. Each failure makes it fall back one step: from its new
// answer to a cached one, and from there to none.
type loadState struct {
	*client
	request *wire.PrepareRequest
	aliases aliases
	shape   string // cache key of the request; see prepareResult
	before  use    // the outcome of the previous load

	// legacyShape is the shape without section names. It finds the entries that a host, such as cnikit-agent, cached
	// before its programs had section names.
	legacyShape string

	asked    bool
	session  *session       // shadows client.session, which may change during the load
	answer   *prepareResult // the new answer; nil if the extension wasn't asked, or has failed
	fallback *entry         // the earlier answer that applies while answer is nil
	entry    *entry         // the programs or maps for whichever answer applies; nil until they exist
	fault    error          // the first failure
	held     []*entry       // to release at the end of the load

	lostAnswer bool   // it has just given up its new answer for good
	restore    func() // undoes yield
}

// newLoadState builds an extension's Prepare request and its cache keys. The state starts out with the outcome of the
// previous load, which stands unless the extension is asked again.
func newLoadState(c *client, want *Attachment, before use) *loadState {
	st := &loadState{
		client: c, before: before, session: before.session, fallback: before.entry, entry: before.entry, fault: before.fault,
		aliases: want.Aliases,
	}
	st.request = &wire.PrepareRequest{
		Collection: encodeSpec(want.Spec, c.Extension), Config: want.Config,
		Features: &wire.Features{Slots: c.host.features.Freplace, Objects: c.Link},
	}

	// Compute the keys before adding the pod and interface names, so that similar attachments share cache entries.
	bare := proto.Clone(st.request).(*wire.PrepareRequest)
	for _, program := range bare.Collection.Programs {
		program.SectionName = ""
	}
	sectionless, _ := wire.Codec{}.Marshal(bare)
	st.legacyShape = digest(want.Context.Kind, sectionless)

	withoutContext, _ := wire.Codec{}.Marshal(st.request) // the gRPC call reports any error
	st.shape = digest(want.Context.Kind, withoutContext)

	// Changes stays out of the shape, so that entries that a host cached without it still match.
	st.request.Features.Changes = true
	st.request.AttachmentContext = want.Context.encode()
	return st
}

// result returns the answer that applies, or nil.
func (st *loadState) result() *prepareResult {
	if st.answer != nil {
		return st.answer
	}
	return st.fallback.result()
}

// changed reports whether the extension's programs or map set differ from those that run.
func (st *loadState) changed() bool {
	if st.result().programsKey() != st.before.entry.result().programsKey() {
		return true
	}
	return st.result().linked() && st.entry != nil && st.entry.Set != st.before.entry.Set
}

// hold keeps an entry until the end of the load.
func (st *loadState) hold(e *entry) *entry {
	st.held = append(st.held, e)
	return e
}

func (st *loadState) recordFault(err error) {
	err = &Error{st.Name, err}
	st.recordOutcome(st.session, err)
	st.fault = cmp.Or(st.fault, err)
}

// fail records err and falls back one step: from the new answer to the cached one, or from that to none.
func (st *loadState) fail(err error) {
	st.switchNames()
	st.recordFault(err)

	if st.answer == nil {
		st.fallback = nil
	}
	st.lostAnswer = st.answer != nil
	st.answer, st.entry = nil, st.fallback
}

// yield is like fail, for a conflict between extensions. An optional extension gets another try if a second one loses
// its answer, which may end the conflict.
func (st *loadState) yield(err error) {
	answer, fault := st.answer, st.fault
	cached, entry := st.fallback, st.entry
	st.fail(err)
	if st.required() {
		return
	}

	st.lostAnswer = false
	if st.restore == nil {
		st.restore = func() {
			st.answer, st.fault = answer, fault
			st.fallback, st.entry = cached, entry
			st.restore = nil
		}
	}
}

// ask is the first phase, Prepare. It reuses a uniform result of the same session.
func (st *loadState) ask(ctx context.Context) {
	st.asked, st.fault = true, nil
	uniform := st.hold(st.host.cache.findUniform(st.Name, st.shape))
	if st.fallback == nil {
		st.fallback = cmp.Or(uniform, st.hold(st.host.cache.findUniform(st.Name, st.legacyShape)))
		st.entry = st.fallback
	}

	var err error
	st.session, err = st.latestSession(ctx)
	switch {
	case err != nil:
	case uniform != nil && uniform.answered.Load() == st.session:
		st.answer = uniform.Result
	default:
		st.answer, err = st.prepare(ctx)
	}

	if err != nil {
		st.recordFault(err)
	} else if st.entry != nil && (st.entry.Result.Key != st.answer.Key || st.answer.linked()) { // its maps may be outdated
		st.entry = nil
	}
}

// prepare asks the extension for its hooks. If the cache has an identical answer, it returns that one.
func (st *loadState) prepare(ctx context.Context) (*prepareResult, error) {
	response, err := st.callPrepare(ctx)
	if err != nil {
		return nil, err
	}

	r, err := newPrepareResult(st.Name, st.shape, response, st.host.opts.Limits)
	if err != nil {
		return nil, err
	}
	r.Programs = sortedKeys(st.request.Collection.Programs)

	if known := st.hold(st.host.cache.find(func(e *entry) bool { return e.Result.Key == r.Key })); known != nil {
		return known.Result, nil // its object is already parsed
	}
	return r, nil
}

// validate checks the result, even a cached one, because the collection or the registration may have changed.
func (st *loadState) validate() error {
	r := st.result()
	if err := r.check(st.request, st.host.opts.Limits); err != nil {
		return fmt.Errorf("the answer is refused: %w", err)
	}
	for name := range st.request.Collection.Programs {
		if st.required() && !slices.Contains(r.Programs, name) {
			return fmt.Errorf("its cached answer is for a collection without the program %q", name)
		}
	}

	if st.entry == nil && !r.hasSlots() {
		e, err := st.host.cache.ensureEntry(r, st.session)
		st.entry = st.hold(e)
		if err != nil {
			return err
		}
	}
	return st.checkGrants()
}

// sendMaps is the second phase for a linked object. It runs after the verifier, so the extension gets maps only for
// code that loads.
func (st *loadState) sendMaps(ctx context.Context) error {
	if !st.answer.linked() || st.entry.mapsSent.Load() == st.session {
		return nil
	}

	if err := st.withOperation(func(op *operation) error { return op.sendMaps(ctx) }); err != nil {
		return err
	}
	st.entry.mapsSent.Store(st.session)
	return nil
}

func (st *loadState) checkGrants() (err error) {
	if st.entry != nil {
		for _, name := range sortedKeys(st.entry.HostMaps) {
			if !st.granted(name) {
				err = errors.Join(err, errWithheld(name))
			}
		}
	}
	return err
}

// fill is the second phase. For slots, it calls the extension only if the cache does not have the programs.
func (st *loadState) fill(ctx context.Context, g *attach.Generation, slots []datapath.SlotInfo) error {
	if !st.result().hasSlots() {
		return st.sendMaps(ctx)
	}

	slots = slices.DeleteFunc(slices.Clone(slots), func(s datapath.SlotInfo) bool {
		return s.Hook.Owner != st.Name || g.Collection.Programs[s.Entrypoint] == nil // a Loader may omit programs
	})
	if err := st.findPrograms(ctx, st.visibleCollection(g.Collection), slots); err != nil {
		return err
	}

	for _, s := range slots {
		program, err := ebpf.LoadPinnedProgram(st.entry.programPin(s.Hook.Entrypoint, s.Hook.Name), nil)
		if err == nil {
			err = errors.Join(g.Fill(s, program), program.Close())
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// visibleCollection returns the collection without the maps of other extensions.
func (st *loadState) visibleCollection(c *ebpf.Collection) *ebpf.Collection {
	own := maps.Clone(c.Maps)
	maps.DeleteFunc(own, func(name string, _ *ebpf.Map) bool { return st.request.Collection.Maps[name] == nil })
	return &ebpf.Collection{Programs: c.Programs, Maps: own}
}

// findPrograms sets st.entry to an entry with programs for the slots, from the cache or else by calling Instrument.
func (st *loadState) findPrograms(ctx context.Context, c *ebpf.Collection, slots []datapath.SlotInfo) error {
	ids, err := mapIDs(c.Maps)
	if err != nil {
		return err
	}
	st.entry = st.hold(st.host.cache.findFor(st.result(), slots, ids))
	if st.entry != nil {
		return nil
	}

	if st.answer == nil {
		return errors.New("its cached programs do not fill all slots of this collection, " +
			"or use maps of the host that it does not have")
	}

	e, err := st.host.cache.add(st.answer, func(e *entry) error {
		if len(slots) == 0 {
			return nil
		}
		return st.withOperation(func(op *operation) (err error) {
			e.HostMaps, err = op.instrument(ctx, c, slots, e)
			return err
		})
	})
	st.entry = st.hold(e)
	return err
}
