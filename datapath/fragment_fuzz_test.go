package datapath

import (
	"bytes"
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/internal/random"
)

// FuzzFragment makes fragments of arbitrary programs: a program is refused, or its fragment is valid.
// The fuzzer supplies triples of bytes, each of which changes one byte of a random program. With whole programs as
// input, the fuzzer would spend its time on making them shorter.
func FuzzFragment(f *testing.F) {
	f.Add(uint64(0), []byte{}, int16(0))
	f.Add(uint64(1), []byte{0, 1, 0xff, 0, 8, 0x85}, int16(16))
	f.Fuzz(func(t *testing.T, seed uint64, changes []byte, shift int16) {
		code := encoded(t, sample())
		if seed%8 > 0 {
			code = encoded(t, random.Collection(rand.New(rand.NewPCG(seed, 0)),
				hosts()[seed%2].random).Programs[random.Program].Instructions)
		}
		for change := range slices.Chunk(changes, 3) {
			if len(change) == 3 {
				code[int(binary.LittleEndian.Uint16(change))%len(code)] = change[2]
			}
		}
		program, err := asm.AppendInstructions(nil, bytes.NewReader(code), binary.LittleEndian, "linux")
		if err != nil {
			return
		}
		fragment, err := newFragment(program, "dp_")
		if err != nil {
			requireRefusal(t, err)
			return
		}
		entry, err := fragment.called("dp_entry", hosts()[0].proto())
		require.NoError(t, err)
		encodes := append(asm.Instructions{}, program...).Marshal(&bytes.Buffer{}, binary.LittleEndian) == nil
		requireWhole(t, append(entry, fragment.subs...), encodes)
		if fragment.unpastable != "" {
			return
		}
		keep := []asm.Register{asm.R6, asm.R7, asm.R8, asm.R9}[:4-fragment.savedRegisters]
		body, err := fragment.inlined(shift&0x1f8, keep...)
		if err != nil {
			requireRefusal(t, err)
			return
		}
		requireWhole(t, append(append(body, asm.Return()), fragment.subs...), encodes)
	})
}

func encoded(t testing.TB, code asm.Instructions) []byte {
	t.Helper()
	var b bytes.Buffer
	require.NoError(t, append(asm.Instructions{}, code...).Marshal(&b, binary.LittleEndian))
	return b.Bytes()
}

func requireRefusal(t *testing.T, err error) {
	t.Helper()
	var r *refusal
	require.True(t, errors.As(err, &r), "an error without a fix: %v", err)
}

// requireWhole checks that code can be split again, and that it can be encoded if its source could be.
func requireWhole(t *testing.T, code asm.Instructions, encodes bool) {
	t.Helper()
	_, err := splitFunctions(code)
	require.NoError(t, err)
	f, err := inspect(&ebpf.ProgramSpec{Instructions: code})
	require.NoError(t, err)
	require.NotEmpty(t, f.graph)
	if encodes {
		require.NoError(t, append(asm.Instructions{}, code...).Marshal(&bytes.Buffer{}, binary.LittleEndian))
	}
}

// host is a program type with the properties that a program around a hook depends on.
type host struct {
	random  random.Options
	context string
}

func hosts() []host {
	return []host{
		{random.Options{Type: ebpf.XDP, Verdicts: []int32{-1, 1, 2, 3}, Writes: true}, "xdp_md"},
		{random.Options{Type: ebpf.SchedCLS, Verdicts: []int32{-1, 0, 2, 7}, Writes: true}, "__sk_buff"},
	}
}

func (h host) proto() *btf.FuncProto {
	return &btf.FuncProto{
		Return: &btf.Int{Name: "int", Size: 4, Encoding: btf.Signed},
		Params: []btf.FuncParam{{Name: "ctx", Type: &btf.Pointer{Target: &btf.Struct{Name: h.context}}}},
	}
}
