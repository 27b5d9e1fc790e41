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
	shape   string
	before  use

	// bareShape is the shape without sections, as in the cache of a host that has added them since, such as cnikit-agent.
	bareShape string

	asked   bool
	session *session // hides the client's, which may change during the load
	answer  *prepareResult
	cached  *entry
	entry   *entry // of the result, once its kernel objects exist
	fault   error  // the first failure
	held    []*entry

	lostAnswer bool   // it has just given up its new answer for good
	restore    func() // undoes yield
}

func newLoadState(c *client, want *Attachment, before use) *loadState {
	st := &loadState{
		client: c, before: before, session: before.session, cached: before.entry, entry: before.entry, fault: before.fault,
		aliases: want.Aliases,
	}
	st.request = &wire.PrepareRequest{
		Collection: encodeSpec(want.Spec, c.Extension), Config: want.Config,
		Features: &wire.Features{Slots: c.host.features.Freplace, Objects: c.Link},
	}
	bare := proto.Clone(st.request).(*wire.PrepareRequest)
	for _, program := range bare.Collection.Programs {
		program.SectionName = ""
	}
	sectionless, _ := wire.Codec{}.Marshal(bare)
	st.bareShape = digest(want.Context.Kind, sectionless)
	nameless, _ := wire.Codec{}.Marshal(st.request) // the call reports an error
	st.request.Features.Changes = true              // not in the shape, which the cache of an earlier version has
	st.shape, st.request.AttachmentContext = digest(want.Context.Kind, nameless), want.Context.encode()
	return st
}

// result returns the answer that applies, or nil.
func (st *loadState) result() *prepareResult {
	if st.answer != nil {
		return st.answer
	}
	return st.cached.result()
}

func (st *loadState) changed() bool {
	return st.result().effect() != st.before.entry.result().effect() ||
		st.result().linked() && st.entry != nil && st.entry.Set != st.before.entry.Set
}

// hold keeps an entry until the end of the load.
func (st *loadState) hold(e *entry) *entry {
	st.held = append(st.held, e)
	return e
}

func (st *loadState) recordFault(err error) {
	err = &Error{st.Name, err}
	st.record(st.session, err)
	st.fault = cmp.Or(st.fault, err)
}

// fail gives up the result.
func (st *loadState) fail(err error) {
	st.switchNames()
	st.recordFault(err)
	if st.answer == nil {
		st.cached = nil
	}
	st.lostAnswer = st.answer != nil
	st.answer, st.entry = nil, st.cached
}

// yield is fail in a conflict between extensions. An optional extension gets another try if a second one loses its
// answer, which may end the conflict.
func (st *loadState) yield(err error) {
	answer, cached, entry, fault := st.answer, st.cached, st.entry, st.fault
	st.fail(err)
	if st.required() {
		return
	}
	st.lostAnswer = false
	if st.restore == nil {
		st.restore = func() { st.answer, st.cached, st.entry, st.fault, st.restore = answer, cached, entry, fault, nil }
	}
}

// ask is the first phase, Prepare. It reuses a uniform result of the same session.
func (st *loadState) ask(ctx context.Context) {
	st.asked, st.fault = true, nil
	uniform := st.hold(st.host.cache.findUniform(st.Name, st.shape))
	if st.cached == nil {
		st.cached = cmp.Or(uniform, st.hold(st.host.cache.findUniform(st.Name, st.bareShape)))
		st.entry = st.cached
	}
	var err error
	st.session, err = st.latest(ctx)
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
		return known.Result, nil // its object is parsed
	}
	return r, nil
}

// validate checks the result, also a cached one, because collection and registration may have changed.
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
		e, err := st.host.cache.ensure(r, st.session)
		st.entry = st.hold(e)
		if err != nil {
			return err
		}
	}
	return st.checkGrants()
}

// sendMaps is the second phase for a linked object. It follows the verifier, so the extension gets maps only for code
// that loads.
func (st *loadState) sendMaps(ctx context.Context) error {
	if !st.answer.linked() || st.entry.mapsSent.Load() == st.session {
		return nil
	}
	if err := st.operate(func(op *operation) error { return op.sendMaps(ctx) }); err != nil {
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
	if err := st.findPrograms(ctx, st.visible(g.Collection), slots); err != nil {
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

// visible returns the collection without the maps of other extensions.
func (st *loadState) visible(c *ebpf.Collection) *ebpf.Collection {
	own := maps.Clone(c.Maps)
	maps.DeleteFunc(own, func(name string, _ *ebpf.Map) bool { return st.request.Collection.Maps[name] == nil })
	return &ebpf.Collection{Programs: c.Programs, Maps: own}
}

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
		return st.operate(func(op *operation) (err error) {
			e.HostMaps, err = op.instrument(ctx, c, slots, e)
			return err
		})
	})
	st.entry = st.hold(e)
	return err
}
