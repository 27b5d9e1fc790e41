package extension

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/datapath/internal/bpf"
)

// Loaded is a collection that a host has loaded with empty slots. It is valid during the call of Server.Instrument,
// which has to fill all slots: with [Loaded.Load], or one by one with [Slot.Fill].
type Loaded struct {
	Context Context
	Config  *anypb.Any
	Slots   []*Slot
	Pins    string // a directory in bpffs whose pins the host keeps as long as the hooks

	maps map[string]*wire.Object
}

// Slot is the place of a hook in a loaded program.
type Slot struct {
	Hook     Hook
	Target   *ebpf.Program // for ProgramSpec.AttachTarget
	Function string        // for ProgramSpec.AttachTo

	request *wire.Slot
	receipt *wire.Receipt
}

// openSlots fills in l.Slots: it matches each of the host's slots to the hook that asked for it, and opens its target.
func (l *Loaded) openSlots(slots []*wire.Slot, hooks []Hook) (err error) {
	for _, w := range slots {
		i := slices.IndexFunc(hooks, func(h Hook) bool {
			return h.Entrypoint == w.Target && encodeKind(h.Kind) == w.Type && (w.Name == "" || w.Name == h.Name)
		})
		if i < 0 {
			return fmt.Errorf("the host has a %v slot in %q that the extension did not ask for", w.Type, w.Target)
		}

		s := &Slot{Hook: hooks[i], Function: w.AttachTarget.GetSubprogName(), request: w}
		if path := w.AttachTarget.GetPinPath(); path != "" {
			s.Target, err = bpf.OpenProgram(path)
		} else {
			s.Target, err = ebpf.NewProgramFromID(ebpf.ProgramID(w.AttachTarget.GetProgramId()))
		}
		if err != nil {
			return fmt.Errorf("open program %q: %w", w.Target, addOpenHint(err, w.AttachTarget.GetPinPath()))
		}
		l.Slots = append(l.Slots, s)
	}
	return nil
}

// addOpenHint adds what the extension needs to an error from opening one of the host's programs or maps.
func addOpenHint(err error, pin string) error {
	switch {
	case err != nil && pin != "":
		return fmt.Errorf("%w: the extension needs the host's bpffs at %s", err, pin)
	case errors.Is(err, fs.ErrPermission):
		return fmt.Errorf("%w: the host sent only an ID, which needs CAP_SYS_ADMIN", err)
	}
	return err
}

func (l *Loaded) close() {
	for _, s := range l.Slots {
		_ = s.Target.Close()
	}
}

// Map opens a map of the host. The caller closes it.
func (l *Loaded) Map(name string) (*ebpf.Map, error) {
	m, err := openMap(l.maps[name])
	if err != nil {
		return nil, fmt.Errorf("open the host's map %q: %w", name, err)
	}
	return m, nil
}

func openMap(o *wire.Object) (m *ebpf.Map, err error) {
	switch {
	case o == nil:
		return nil, errors.New("the host does not have it")
	case o.PinPath != "":
		m, err = bpf.OpenMap(o.PinPath)
	default:
		m, err = ebpf.NewMapFromID(ebpf.MapID(o.Id))
	}
	return m, addOpenHint(err, o.PinPath)
}

// Load fills each slot with the program of spec that its hook names. It creates the maps that are not in replacements,
// and pins PROG_ARRAYs, which the kernel would empty otherwise.
func (l *Loaded) Load(spec *ebpf.CollectionSpec, replacements map[string]*ebpf.Map) error {
	rest := withoutVariables(spec)
	rest.Programs = tailCalled(spec)
	options := bpf.WithKernelTypes(ebpf.CollectionOptions{MapReplacements: replacements})
	c, err := ebpf.NewCollectionWithOptions(rest, options)
	if err != nil {
		return bpf.WithReason(err)
	}
	defer c.Close()

	for name, m := range c.Maps {
		if m.Type() == ebpf.ProgramArray {
			if err := bpf.Pin(m, filepath.Join(l.Pins, digest(name))); err != nil {
				return err
			}
		}
	}

	for _, s := range l.Slots {
		if err := s.load(spec.Programs[s.Hook.Program].Copy(), c.Maps); err != nil {
			return fmt.Errorf("load program %q for %q: %w", s.Hook.Program, s.Hook.Entrypoint, err)
		}
	}
	return nil
}

// tailCalled returns the programs that the PROG_ARRAYs of spec refer to.
func tailCalled(spec *ebpf.CollectionSpec) map[string]*ebpf.ProgramSpec {
	programs := map[string]*ebpf.ProgramSpec{}
	for _, m := range spec.Maps {
		for _, kv := range m.Contents {
			if name, _ := kv.Value.(string); m.Type == ebpf.ProgramArray && spec.Programs[name] != nil {
				programs[name] = spec.Programs[name]
			}
		}
	}
	return programs
}

// load loads a program as an Extension for the slot's function, with the given maps, and fills the slot. It modifies
// spec.
func (s *Slot) load(spec *ebpf.ProgramSpec, maps map[string]*ebpf.Map) error {
	if spec == nil {
		return errors.New("the collection does not have it")
	}

	spec.Type, spec.AttachType = ebpf.Extension, ebpf.AttachNone
	spec.AttachTarget, spec.AttachTo = s.Target, s.Function
	defineContext(spec.Instructions)
	for i := range spec.Instructions {
		if ins := &spec.Instructions[i]; ins.IsLoadFromMap() && maps[ins.Reference()] != nil {
			if err := ins.AssociateMap(maps[ins.Reference()]); err != nil {
				return err
			}
		}
	}

	program, err := s.newProgram(spec)
	if err != nil {
		return err
	}
	defer func() { _ = program.Close() }()
	return s.Fill(program)
}

// defineContext turns a context that is only declared, as in "struct __sk_buff;", into an empty struct. The kernel
// accepts the declaration in other programs, but not in an extension.
func defineContext(code asm.Instructions) {
	if len(code) == 0 || btf.FuncMetadata(&code[0]) == nil {
		return
	}

	main := *btf.FuncMetadata(&code[0])
	proto, ok := main.Type.(*btf.FuncProto)
	if !ok || len(proto.Params) == 0 {
		return
	}
	pointer, ok := btf.As[*btf.Pointer](proto.Params[0].Type)
	if !ok {
		return
	}

	if declared, ok := btf.As[*btf.Fwd](pointer.Target); ok {
		params := slices.Clone(proto.Params)
		params[0].Type = &btf.Pointer{Target: &btf.Struct{Name: declared.Name}}
		main.Type = &btf.FuncProto{Return: proto.Return, Params: params}
		code[0] = btf.WithFuncMetadata(code[0], &main)
	}
}

// newProgram prefers cilium/ebpf, which looks the function up in the target's BTF and needs CAP_SYS_ADMIN for that.
func (s *Slot) newProgram(spec *ebpf.ProgramSpec) (*ebpf.Program, error) {
	types, err := s.Target.Handle()
	_ = types.Close()
	if function := s.request.AttachTarget.GetBtfId(); function != 0 && errors.Is(err, fs.ErrPermission) {
		return loadForFunction(spec, function)
	}
	return bpf.NewProgram(spec)
}

// Fill hands a program of the type Extension to the host. The caller can close it afterwards.
func (s *Slot) Fill(program *ebpf.Program) error {
	info, err := program.Info()
	if err == nil {
		err = bpf.Pin(program, s.request.PinPath)
	}
	if err != nil {
		return fmt.Errorf("fill slot: %w", err)
	}

	s.receipt = &wire.Receipt{Name: info.Name, Tag: info.Tag}
	return nil
}

func (l *Loaded) receipts() (*wire.InstrumentResponse, error) {
	response := &wire.InstrumentResponse{}
	for _, s := range l.Slots {
		if s.receipt == nil {
			return nil, fmt.Errorf("the slot %q of %q is empty: call Fill", s.Hook.Name, s.Hook.Entrypoint)
		}
		response.Receipts = append(response.Receipts, s.receipt)
	}
	return response, nil
}
