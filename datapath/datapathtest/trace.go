package datapathtest

import (
	"encoding/binary"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/datapath/internal/random"
)

// traceLength is the number of entries of a trace. It is a power of two, so that a mask limits the index.
const traceLength = 256

// traceSize is the size of the map's value in bytes: a count and the entries.
const traceSize = 4 + 4*traceLength

// Trace records which programs ran, and in which order: each program writes a number into a shared map.
type Trace struct {
	buffer *ebpf.Map
}

// NewTrace returns an empty trace, which is closed at the end of the test.
func NewTrace(t testing.TB) *Trace {
	t.Helper()
	m, err := ebpf.NewMap(&ebpf.MapSpec{Name: "trace", Type: ebpf.Array, KeySize: 4, ValueSize: traceSize, MaxEntries: 1})
	if err != nil {
		t.Fatalf("create trace: %v", err)
	}
	t.Cleanup(func() { _ = m.Close() })
	return &Trace{buffer: m}
}

// Record returns instructions that write id into the trace. They clobber registers R3 to R5 and do not use the
// stack, so the arguments of a hook stay in R1 and R2.
func (tr *Trace) Record(id int32) asm.Instructions {
	return append(tr.reserve(), asm.StoreImm(asm.R3, 4, int64(id), asm.Word))
}

// RecordRegister is like [Trace.Record], but records the value of a register, which must not be R3, R4 or R5.
func (tr *Trace) RecordRegister(r asm.Register) asm.Instructions {
	return append(tr.reserve(), asm.StoreMem(asm.R3, 4, r, asm.Word))
}

// reserve reserves an entry and sets R3 to its address minus four.
func (tr *Trace) reserve() asm.Instructions {
	load := asm.LoadMapValue(asm.R3, 0, 0)
	if err := load.AssociateMap(tr.buffer); err != nil {
		panic(err) // unreachable: the instruction is a map load
	}

	return asm.Instructions{
		load,
		asm.Mov.Imm(asm.R4, 1),
		random.FetchAdd(asm.R3, asm.R4, asm.Word, 0),
		asm.And.Imm(asm.R4, traceLength-1),
		asm.LSh.Imm(asm.R4, 2),
		asm.Add.Reg(asm.R3, asm.R4),
	}
}

// Take returns the numbers that were recorded since the last call. Programs that record must not run during the call.
func (tr *Trace) Take(t testing.TB) []int32 {
	t.Helper()
	ids := tr.read(t)
	if err := tr.buffer.Put(uint32(0), make([]byte, traceSize)); err != nil {
		t.Fatalf("clear trace: %v", err)
	}
	return ids
}

// Wait is [Trace.Take] for programs that run asynchronously, such as programs for packets, which may arrive after the
// sender has finished. It waits, for at most a minute, until the trace has at least n entries and stops growing.
func (tr *Trace) Wait(t testing.TB, n int) []int32 {
	t.Helper()

	deadline := time.Now().Add(time.Minute)
	last := -1
	for time.Now().Before(deadline) {
		have := len(tr.read(t))
		if have >= n && have == last {
			break
		}
		last = have
		time.Sleep(time.Millisecond)
	}
	return tr.Take(t)
}

// read returns the recorded numbers without clearing them. It fails the test if the trace has overflowed.
func (tr *Trace) read(t testing.TB) []int32 {
	t.Helper()

	value := make([]byte, traceSize)
	if err := tr.buffer.Lookup(uint32(0), value); err != nil {
		t.Fatalf("read trace: %v", err)
	}

	count := binary.NativeEndian.Uint32(value)
	if count > traceLength {
		t.Fatalf("read trace: %d entries since the last read, but it holds only %d", count, traceLength)
	}

	ids := make([]int32, count)
	for i := range ids {
		ids[i] = int32(binary.NativeEndian.Uint32(value[4+4*i:]))
	}
	return ids
}
