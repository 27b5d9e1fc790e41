package datapath

import (
	"errors"
	"fmt"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// ExitHandler is the second program of an entrypoint in [Options.ExitHandlers].
//
// The entrypoint runs its pre hooks and the original, stores the verdict, and returns TCX_NEXT.
// Later programs in the same list can read and change the stored verdict. The handler takes it, runs the post hooks and
// observers, and returns the result.
//
// The entrypoint's verdicts have no effect without the handler. So attach the handler first, later in the list, and
// detach it last. Keep the map when you replace the programs: a packet can pass through one old and one new program.
type ExitHandler struct {
	Entrypoint string
	Program    string // key of the handler in the built collection
	Map        string // key of the map with the stored verdicts; see docs/reference/stored-formats.md
}

// ExitHandlers returns the exit handlers, sorted by entrypoint. Their names depend only on the entrypoint.
func (p *Plan) ExitHandlers() []ExitHandler {
	var handlers []ExitHandler
	for _, e := range p.entrypoints {
		if e.role == takesVerdict {
			handlers = append(handlers, ExitHandler{Entrypoint: e.name, Program: e.key, Map: e.exitMap()})
		}
	}
	return handlers
}

// role says which portion of an entrypoint's run a program performs.
type role int

const (
	runsAll       role = iota // the entrypoint has no exit handler
	storesVerdict             // pre hooks and the original
	takesVerdict              // post hooks and observers
)

// The map holds a stack of records for each CPU, because runs nest: a program between entrypoint and handler can send
// a clone of its packet through both. Such a program can also cut the list short, which abandons a record. So each
// record holds its packet's address, and the stack is a ring in which new records overwrite abandoned ones.
//
// Programs of other projects and of earlier versions read this layout.
const (
	exitDepth      = 0  // u64: the number of records that were stored and not taken
	exitPacket     = 8  // u64, of the first record: the address of the context
	exitVerdict    = 16 // s32
	exitTerminated = 20 // u32: 1 if a pre hook ended the run
	exitRecordSize = 16
	exitRecords    = 64
)

func (e *entrypoint) exitProgram() string { return reserved + "exit_" + naming.Unambiguous(e.name) }
func (e *entrypoint) exitMap() string     { return e.exitProgram() + "__verdicts" }

func (e *entrypoint) exitSpec() *ebpf.MapSpec {
	return &ebpf.MapSpec{
		Name: reserved + "exit_" + naming.Digest(e.name), Type: ebpf.PerCPUArray,
		KeySize: 4, ValueSize: exitPacket + exitRecords*exitRecordSize, MaxEntries: 1,
	}
}

// addExitHandler moves the post hooks and observers of an entrypoint to a second program.
func (p *Plan) addExitHandler(e *entrypoint, o Options) error {
	if p.linked.Programs[e.exitProgram()] != nil {
		return fmt.Errorf("the collection has a program %q: rename it, or unset Options.ExitHandlers", e.exitProgram())
	}

	e.role = storesVerdict
	e.skips = true

	handler, program := *e, *e.program
	handler.role = takesVerdict
	handler.key = e.exitProgram()
	handler.index = len(p.entrypoints)
	handler.program = &program
	handler.bypassed = listed(o.TailCalled, e.name) || progArrayWith(p.linked, e.name) != ""

	// The handler's original is only a placeholder for takeVerdict among the parts.
	program.Name = handler.key
	program.Instructions = asm.Instructions{asm.Mov.Imm(asm.R0, e.typ.proceed), asm.Return()}

	pre := e.count(Pre)
	e.hooks, handler.hooks = e.hooks[:pre], e.hooks[pre:]
	for i, h := range handler.hooks {
		h.index = i
	}

	p.entrypoints = append(p.entrypoints, &handler)
	return p.addMap(e.exitMap(), e.exitSpec(), "ExitHandlers")
}

// checkCallers refuses entrypoints that need the verdict of a program with an exit handler: a tail call of such a
// program returns TCX_NEXT.
func (p *Plan) checkCallers(spec *ebpf.CollectionSpec) error {
	var errs []error
	for _, handler := range p.ExitHandlers() {
		for _, e := range p.entrypoints {
			hasLaterHooks := e.role == runsAll && e.count(Pre) < len(e.hooks)
			needsVerdict := e.role == storesVerdict || hasLaterHooks
			if needsVerdict && e.name != handler.Entrypoint && tailCalls(spec, e.name, handler.Entrypoint) {
				errs = append(errs, e.error(&refusal{
					fmt.Sprintf("needs the verdict of its tail call of %q, which goes to an exit handler", handler.Entrypoint),
					fmt.Sprintf("remove %q from ExitHandlers, or give the caller only pre hooks", handler.Entrypoint),
				}))
			}
		}
	}
	return errors.Join(errs...)
}

// tailCalls reports whether the initial contents of PROG_ARRAYs lead from one program to another.
func tailCalls(spec *ebpf.CollectionSpec, from, to string) bool {
	reached := []string{from}
	for i := 0; i < len(reached); i++ {
		for _, ins := range spec.Programs[reached[i]].Instructions {
			array := spec.Maps[ins.Reference()]
			if !ins.IsLoadFromMap() || array == nil || array.Type != ebpf.ProgramArray {
				continue
			}
			for _, kv := range array.Contents {
				if name, _ := kv.Value.(string); spec.Programs[name] != nil && !slices.Contains(reached, name) {
					reached = append(reached, name)
				}
			}
		}
	}
	return slices.Contains(reached, to)
}

// findRecords points r0 at this CPU's records, and sets r1 to their count.
func (m *mainCode) findRecords() {
	m.findElement(m.exitMap(), 0)
	m.emit(asm.LoadMem(asm.R1, asm.R0, exitDepth, asm.DWord))
}

// findRecord sets r3 to the base address for the fields of record r1 + distance.
func (m *mainCode) findRecord(distance int32) {
	m.emit(
		asm.Mov.Reg(asm.R3, asm.R1),
		asm.Add.Imm(asm.R3, distance),
		asm.And.Imm(asm.R3, exitRecords-1),
		asm.Mul.Imm(asm.R3, exitRecordSize),
		asm.Add.Reg(asm.R3, asm.R0),
	)
}

// noteDepth keeps the number of records at the start of the run for storeVerdict.
func (m *mainCode) noteDepth() {
	m.findRecords()
	m.emit(asm.StoreMem(asm.RFP, stackDepth, asm.R1, asm.DWord))
}

// storeVerdict adds a record, and sets the verdict to TCX_NEXT. If tail calls led back to the entrypoint, the inner run
// has added the record of the packet and returned TCX_NEXT, and that record stays.
func (m *mainCode) storeVerdict() {
	const store, stored = "dp_store", "dp_stored"
	m.findRecords()
	m.emit(
		asm.JNE.Imm32(regVerdict, m.typ.proceed, store),
		asm.LoadMem(asm.R2, asm.RFP, stackDepth, asm.DWord),
		asm.JEq.Reg(asm.R1, asm.R2, store),
	)
	m.findRecord(-1)
	m.emit(asm.LoadMem(asm.R4, asm.R3, exitPacket, asm.DWord), asm.JEq.Reg(asm.R4, regContext, stored))

	m.setLabel(store)
	m.findRecord(0)
	m.emit(
		asm.StoreMem(asm.R3, exitPacket, regContext, asm.DWord),
		asm.StoreMem(asm.R3, exitVerdict, regVerdict, asm.Word),
		asm.StoreMem(asm.R3, exitTerminated, regTerminated, asm.Word),
		asm.Add.Imm(asm.R1, 1),
		asm.StoreMem(asm.R0, exitDepth, asm.R1, asm.DWord),
	)

	m.setLabel(stored)
	m.emit(asm.Mov.Imm(regVerdict, m.typ.proceed))
}

// takeVerdict loads the newest record of the packet, and removes it together with the abandoned records above it.
//
// If there are no records, the packet never passed the entrypoint, and continues. If only other packets have records,
// its own may have been overwritten, so it is dropped, unless packets are expected to bypass the entrypoint.
func (m *mainCode) takeVerdict() {
	const search, absent, found = "dp_search", "dp_absent", "dp_found"
	missing := labelBroken
	if m.bypassed {
		missing = absent
	}

	m.findRecords()
	m.emit(asm.JEq.Imm(asm.R1, 0, absent), asm.Mov.Imm(asm.R2, exitRecords))

	m.setLabel(search)
	m.findRecord(-1)
	m.emit(
		asm.Sub.Imm(asm.R1, 1),
		asm.LoadMem(asm.R4, asm.R3, exitPacket, asm.DWord),
		asm.JEq.Reg(asm.R4, regContext, found),
		asm.Sub.Imm(asm.R2, 1),
		asm.JEq.Imm(asm.R1, 0, missing),
		asm.JEq.Imm(asm.R2, 0, missing),
		asm.Ja.Label(search),
	)

	m.setLabel(absent)
	m.emit(asm.Mov.Imm(asm.R0, m.typ.proceed), asm.Return())

	m.setLabel(found)
	m.emit(
		asm.StoreMem(asm.R0, exitDepth, asm.R1, asm.DWord),
		asm.LoadMem(regVerdict, asm.R3, exitVerdict, asm.Word),
		asm.LoadMem(regTerminated, asm.R3, exitTerminated, asm.Word),
	)
}
