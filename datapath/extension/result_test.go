package extension

import (
	"bytes"
	"debug/elf"
	"encoding/binary"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
)

func TestHookSurvivesTheWire(t *testing.T) {
	h := Hook{
		"entry", datapath.Observer, "program", "name", []string{"a", "b/c"}, []string{"d"}, -3, []int32{-1, 2}, true, true,
	}
	require.Equal(t, h, decodeHook(h.encode()))
}

func TestNamelessHooksAtOnePointAreOne(t *testing.T) {
	hook := func(before string) *wire.HookSpec {
		return &wire.HookSpec{
			Type: wire.HookType_PRE, Target: "entry",
			Constraints: []*wire.Constraint{{Order: wire.Order_BEFORE, Plugin: before}},
		}
	}
	r, err := newPrepareResult("e", "", &wire.PrepareResponse{Hooks: []*wire.HookSpec{hook("a"), hook("b")}}, Limits{})
	require.NoError(t, err)
	require.Equal(t, []datapath.Hook{{
		Owner: "e", Name: "pre", Entrypoint: "entry", Kind: datapath.Pre, Before: []string{"a", "b"},
	}}, r.hooks())
}

func TestMapsOfOtherExtensionsAreNotShared(t *testing.T) {
	r, err := newPrepareResult("e",
		"", &wire.PrepareResponse{Hooks: []*wire.HookSpec{{}}, HostMaps: []string{"dp_entry__other__pre__map"}}, Limits{})
	require.NoError(t, err)
	require.ErrorContains(t, r.check(&wire.PrepareRequest{Features: &wire.Features{}, Collection: &wire.CollectionSpec{}},
		Limits{}.withDefaults()), "is reserved")
}

func TestPlainHostDoesNotGetAdditions(t *testing.T) {
	require.NoError(t, Answer{Hooks: []Hook{{Kind: datapath.Pre}, {Kind: datapath.Post}}}.checkPlain())
	for _, a := range []Answer{
		{Requires: []string{"a"}}, {Hooks: []Hook{{Kind: datapath.Observer}}}, {Hooks: []Hook{{Proceed: []int32{0}}}},
		{Hooks: []Hook{{AfterTermination: true}}}, {Hooks: []Hook{{}, {}}},
	} {
		require.ErrorContains(t, a.checkPlain(), "only Cilium's protocol")
	}
}

func TestSmallObjectCannotDeclareLargeSections(t *testing.T) {
	for message, change := range map[string]elf.Section64{
		"more than 4194304 bytes": {Size: 1 << 40}, "compressed": {Flags: uint64(elf.SHF_COMPRESSED)},
	} {
		object, err := os.ReadFile("extensiontest/hooks.o")
		require.NoError(t, err)
		_, err = binary.Encode(object[len(object)-binary.Size(change):], binary.LittleEndian, change)
		require.NoError(t, err)
		_, err = parseObject(object, Limits{}.withDefaults())
		require.ErrorContains(t, err, message)
	}
}

// The parser copies the name of each section and symbol, and all of them can refer to one long string.
func TestSmallObjectCannotRepeatALongName(t *testing.T) {
	const start, long, many, symbolSize = 64, 10_000, 1000, 24
	for what, c := range map[string]struct{ sections, names, symbols uint16 }{
		"sections": {many, 1, 0}, "symbols": {3, 0, many},
	} {
		header := elf.Header64{
			Ident:   [16]byte{0x7f, 'E', 'L', 'F', byte(elf.ELFCLASS64), byte(elf.ELFDATA2LSB), 1},
			Machine: uint16(elf.EM_BPF), Version: 1,
			Shoff: start + long + many*symbolSize, Shentsize: 64, Shnum: c.sections, Shstrndx: c.names,
		}
		sections := make([]elf.Section64, c.sections)
		sections[1] = elf.Section64{Type: uint32(elf.SHT_STRTAB), Off: start, Size: long + 1}
		sections[2] = elf.Section64{
			Type: uint32(elf.SHT_SYMTAB), Off: start + long, Size: uint64(c.symbols) * symbolSize, Link: 1,
		}
		var object bytes.Buffer
		for _, part := range []any{header, bytes.Repeat([]byte("x"), long), make([]elf.Sym64, many), sections} {
			require.NoError(t, binary.Write(&object, binary.LittleEndian, part))
		}
		_, err := parseObject(object.Bytes(), Limits{}.withDefaults())
		require.ErrorContains(t, err, "names exceed 4194304 bytes", what)
	}
}

// An answer that passes the checks has valid hooks.
func FuzzAnswer(f *testing.F) {
	object, err := os.ReadFile("extensiontest/hooks.o")
	require.NoError(f, err)
	seed, err := wire.Codec{}.Marshal(&wire.PrepareResponse{
		Object: object, Hooks: []*wire.HookSpec{Hook{Entrypoint: "e", Kind: datapath.Pre, Before: []string{"a"}}.encode()},
	})
	require.NoError(f, err)
	f.Add(seed)
	request := &wire.PrepareRequest{
		Features:   &wire.Features{Slots: true, Objects: true},
		Collection: &wire.CollectionSpec{Programs: map[string]*wire.ProgramSpec{"e": {}}},
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		response, limits := &wire.PrepareResponse{}, Limits{}.withDefaults()
		if (wire.Codec{}).Unmarshal(data, response) != nil {
			return
		}
		r, err := newPrepareResult("owner", "", response, limits)
		require.NoError(t, err)
		if r.check(request, limits) != nil {
			return
		}
		for _, h := range r.hooks() {
			require.True(t, h.Entrypoint == "e" && h.Kind != 0 && r.linked() == (h.Collection != nil), "%+v", h)
		}
	})
}
