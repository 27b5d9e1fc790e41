package extension

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cilium/ebpf"
	"google.golang.org/protobuf/proto"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

// party is an extension in one load. Each failure moves it one step down: from its new answer to a cached one,
// and from there to none.
type party struct {
	*member
	request *wire.PrepareRequest
	aliases aliases
	shape   string
	before  use

	// bareShape is the shape without sections, as in the cache of a host that has added them since, such as cnikit-agent.
	bareShape string

	asked   bool
	session *session // hides the member's, which may change during the load
	answer  *offer
	cached  *entry
	entry   *entry // of the offer, once its kernel objects exist
	fault   error  // the first failure
	held    []*entry

	withdrew bool   // it has just given up its new answer for good
	restore  func() // undoes yield
}

func newParty(m *member, want *Attachment, before use) *party {
	p := &party{
		member: m, before: before, session: before.session, cached: before.entry, entry: before.entry, fault: before.fault,
		aliases: want.Aliases,
	}
	p.request = &wire.PrepareRequest{
		Collection: encodeSpec(want.Spec, m.Extension), Config: want.Config,
		Features: &wire.Features{Slots: m.host.features.Freplace, Objects: m.Link},
	}
	bare := proto.Clone(p.request).(*wire.PrepareRequest)
	for _, program := range bare.Collection.Programs {
		program.SectionName = ""
	}
	sectionless, _ := wire.Codec{}.Marshal(bare)
	p.bareShape = digest(want.Context.Kind, sectionless)
	nameless, _ := wire.Codec{}.Marshal(p.request) // the call reports an error
	p.request.Features.Changes = true              // not in the shape, which the cache of an earlier version has
	p.shape, p.request.AttachmentContext = digest(want.Context.Kind, nameless), want.Context.encode()
	return p
}

// offer returns the answer that applies, or nil.
func (p *party) offer() *offer {
	if p.answer != nil {
		return p.answer
	}
	return p.cached.offer()
}

func (p *party) changed() bool {
	return p.offer().effect() != p.before.entry.offer().effect() ||
		p.offer().linked() && p.entry != nil && p.entry.Set != p.before.entry.Set
}

// hold keeps an entry until the end of the load.
func (p *party) hold(e *entry) *entry {
	p.held = append(p.held, e)
	return e
}

// note records a failure.
func (p *party) note(err error) {
	err = &Error{p.Name, err}
	p.record(p.session, err)
	if p.fault == nil {
		p.fault = err
	}
}

// fail gives up the offer.
func (p *party) fail(err error) {
	p.switchNames()
	p.note(err)
	if p.answer == nil {
		p.cached = nil
	}
	p.withdrew = p.answer != nil
	p.answer, p.entry = nil, p.cached
}

// yield is fail in a conflict. An optional party returns if another one withdraws, which may end the conflict.
func (p *party) yield(err error) {
	answer, cached, entry, fault := p.answer, p.cached, p.entry, p.fault
	p.fail(err)
	if p.required() {
		return
	}
	p.withdrew = false
	if p.restore == nil {
		p.restore = func() { p.answer, p.cached, p.entry, p.fault, p.restore = answer, cached, entry, fault, nil }
	}
}

// ask is the first phase.
func (p *party) ask(ctx context.Context) {
	p.asked, p.fault = true, nil
	uniform := p.hold(p.host.cache.findUniform(p.Name, p.shape))
	if p.cached == nil {
		p.cached = cmp.Or(uniform, p.hold(p.host.cache.findUniform(p.Name, p.bareShape)))
		p.entry = p.cached
	}
	var err error
	p.session, err = p.latest(ctx)
	switch {
	case err != nil:
	case uniform != nil && uniform.answered.Load() == p.session:
		p.answer = uniform.Offer
	default:
		p.answer, err = p.prepare(ctx)
	}
	if err != nil {
		p.note(err)
	} else if p.entry != nil && (p.entry.Offer.Key != p.answer.Key || p.answer.linked()) { // its maps may be outdated
		p.entry = nil
	}
}

func (p *party) prepare(ctx context.Context) (*offer, error) {
	response, err := p.callPrepare(ctx)
	if err != nil {
		return nil, err
	}
	o, err := newOffer(p.Name, p.shape, response, p.host.opts.Limits)
	if err != nil {
		return nil, err
	}
	o.Programs = sortedKeys(p.request.Collection.Programs)
	if known := p.hold(p.host.cache.find(func(e *entry) bool { return e.Offer.Key == o.Key })); known != nil {
		return known.Offer, nil // its object is parsed
	}
	return o, nil
}

// admit checks the offer, also a cached one, because collection and registration may have changed.
func (p *party) admit() error {
	o := p.offer()
	if err := o.check(p.request, p.host.opts.Limits); err != nil {
		return fmt.Errorf("the answer is refused: %w", err)
	}
	for name := range p.request.Collection.Programs {
		if p.required() && !slices.Contains(o.Programs, name) {
			return fmt.Errorf("its cached answer is for a collection without the program %q", name)
		}
	}
	if p.entry == nil && !o.hasSlots() {
		e, err := p.host.cache.ensure(o, p.session)
		p.entry = p.hold(e)
		if err != nil {
			return err
		}
	}
	return p.checkGrants()
}

// introduce is the second phase for a linked object. It follows the verifier, so the extension gets maps only for code
// that loads.
func (p *party) introduce(ctx context.Context) error {
	if !p.answer.linked() || p.entry.introduced.Load() == p.session {
		return nil
	}
	if err := p.operate(func(op *operation) error { return op.introduce(ctx) }); err != nil {
		return err
	}
	p.entry.introduced.Store(p.session)
	return nil
}

func (p *party) checkGrants() (err error) {
	if p.entry != nil {
		for _, name := range sortedKeys(p.entry.HostMaps) {
			if !p.granted(name) {
				err = errors.Join(err, errWithheld(name))
			}
		}
	}
	return err
}

// fill is the second phase. For slots, it calls the extension only if the cache does not have the programs.
func (p *party) fill(ctx context.Context, g *attach.Generation, slots []datapath.SlotInfo) error {
	if !p.offer().hasSlots() {
		return p.introduce(ctx)
	}
	slots = slices.DeleteFunc(slices.Clone(slots), func(s datapath.SlotInfo) bool {
		return s.Hook.Owner != p.Name || g.Collection.Programs[s.Entrypoint] == nil // a Loader may omit programs
	})
	if err := p.findPrograms(ctx, p.visible(g.Collection), slots); err != nil {
		return err
	}
	for _, s := range slots {
		program, err := ebpf.LoadPinnedProgram(p.entry.programPin(s.Hook.Entrypoint, s.Hook.Name), nil)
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
func (p *party) visible(c *ebpf.Collection) *ebpf.Collection {
	own := &ebpf.Collection{Programs: c.Programs, Maps: map[string]*ebpf.Map{}}
	for name, m := range c.Maps {
		if p.request.Collection.Maps[name] != nil {
			own.Maps[name] = m
		}
	}
	return own
}

func (p *party) findPrograms(ctx context.Context, c *ebpf.Collection, slots []datapath.SlotInfo) error {
	ids, err := mapIDs(c.Maps)
	if err != nil {
		return err
	}
	p.entry = p.hold(p.host.cache.findFor(p.offer(), slots, ids))
	if p.entry != nil {
		return nil
	}
	if p.answer == nil {
		return errors.New("its cached programs do not fill all slots of this collection, " +
			"or use maps of the host that it does not have")
	}
	e, err := p.host.cache.add(p.answer, func(e *entry) error {
		if len(slots) == 0 {
			return nil
		}
		return p.operate(func(op *operation) (err error) {
			e.HostMaps, err = op.instrument(ctx, c, slots, e)
			return err
		})
	})
	p.entry = p.hold(e)
	return err
}
