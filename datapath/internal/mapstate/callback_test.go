package mapstate_test

import (
	"fmt"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/datapath/internal/mapstate"
)

// define returns the definition of a map in an object whose only callback returns a number.
func define(m *ebpf.MapSpec, result int32) mapstate.Definition {
	pointer := asm.LoadImm(asm.R2, -1, asm.DWord).WithReference("callback")
	pointer.Src = asm.PseudoFunc
	return mapstate.Define(&ebpf.CollectionSpec{
		Maps: map[string]*ebpf.MapSpec{"state": m},
		Programs: map[string]*ebpf.ProgramSpec{"p": {Instructions: asm.Instructions{
			asm.LoadMapPtr(asm.R1, 0).WithReference("state"), pointer, asm.FnTimerSetCallback.Call(), asm.Return(),
			asm.Mov.Imm(asm.R0, result).WithSymbol("callback"), asm.Return(),
		}}},
	}, "state")
}

func TestCallbacksAreFoundAtAnyDepth(t *testing.T) {
	kept := func(string) bool { return true }
	for name, holds := range map[string]bool{
		"bpf_timer": true, "bpf_wq": true, "bpf_task_work": true, "bpf_list_head": false, "bpf_spin_lock": false,
	} {
		field := &btf.Typedef{Name: "field_t", Type: &btf.Struct{Name: name}}
		long := &btf.Struct{} // its layout is abbreviated
		for i := range 100 {
			long.Members = append(long.Members, btf.Member{Name: fmt.Sprint("counter", i), Type: &btf.Int{Size: 8}})
		}
		long.Members = append(long.Members, btf.Member{Type: &btf.Array{Type: field, Nelems: 2}})
		nested := &btf.Struct{Members: []btf.Member{{Type: long}}}
		for _, m := range []*ebpf.MapSpec{
			{Value: &btf.Struct{Members: []btf.Member{{Type: field}}}}, {Value: nested},
			{InnerMap: &ebpf.MapSpec{Value: nested}},
		} {
			assert.NoError(t, mapstate.CheckTimers(define(m, 0), define(m, 0), kept), name)
			assert.Equal(t, holds, mapstate.CheckTimers(define(m, 0), define(m, 1), kept) != nil, name)
		}
	}
}
