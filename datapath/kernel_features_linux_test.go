package datapath_test

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// features returns the programs of testdata/features.c, and whether they can be pasted.
func features() map[string]bool {
	return map[string]bool{
		"firewall": true, "bytes": true, "loops": true, "lock": true, "timer": true, "writer": true,
		"text": false, "dynptr": false, // the data that they leave on the stack would prevent writes there
	}
}

// Kernel features beyond maps and helpers work in an original and in hooks around it as in separate programs,
// in every combination.
func TestFeaturesNextToEachOther(t *testing.T) {
	testenv.BPF(t)
	from := datapathtest.Compile(t, filepath.Join("testdata", "features.c"))
	for suffix, k := range map[string]kind{"_xdp": runnable()[0], "_tc": runnable()[2]} {
		for original := range features() {
			for hook, pastable := range features() {
				runSome(t, 11, strings.TrimPrefix(suffix, "_")+"/"+hook+" around "+original, func(t *testing.T) {
					if pair := []string{original, hook}; slices.Contains(pair, "loops") || slices.Contains(pair, "dynptr") {
						testenv.Since(t, 6, 4, "an iterator, or a dynptr of a packet")
					}
					f := featured{kind: k, original: only(from, original+suffix), hook: only(from, hook+suffix), pastable: pastable}
					f.compare(t, datapath.Auto, datapath.Options{})
					if hook == original {
						f.compare(t, datapath.Called, datapath.Options{CallOriginal: true})
					}
				})
			}
		}
	}
}

// Compiled code of all kinds gives the same results in a dispatcher as in separate programs.
func TestCompiledPrograms(t *testing.T) {
	testenv.BPF(t)
	testenv.Since(t, 6, 2, "bpf_rcu_read_lock")
	for version, flags := range map[string][]string{"v1": {"-mcpu=v1"}, "v3": nil, "small": {"-Os"}} {
		if flags != nil && !testenv.Everything(t) {
			continue
		}
		from := datapathtest.Compile(t, filepath.Join("testdata", "fragment.c"), flags...)
		for suffix, k := range map[string]kind{"_xdp": runnable()[0], "_tc": runnable()[2]} {
			for program, pastable := range map[string]bool{"all": true, "kernel": true, "tail": false} {
				runSome(t, 3, version+"/"+program+suffix, func(t *testing.T) {
					f := featured{
						kind: k, original: ofType(from, "all", suffix), hook: ofType(from, program, suffix), pastable: pastable,
					}
					if program == "kernel" {
						f.kinds = []datapath.Kind{datapath.Post} // only one part can read the kernel's configuration
					}
					compareAll(t, f)
				})
			}
		}
	}
}

// ofType returns a collection without programs of other types. The named program becomes "entry".
func ofType(spec *ebpf.CollectionSpec, program, suffix string) *ebpf.CollectionSpec {
	c := spec.Copy()
	maps.DeleteFunc(c.Programs, func(name string, _ *ebpf.ProgramSpec) bool { return !strings.HasSuffix(name, suffix) })
	maps.DeleteFunc(c.Maps, func(name string, _ *ebpf.MapSpec) bool {
		return strings.HasPrefix(name, "leaves") && !strings.HasSuffix(name, suffix)
	})
	c.Programs["entry"] = c.Programs[program+suffix]
	delete(c.Programs, program+suffix)
	return c
}

// compareAll compares in all possible compositions.
func compareAll(t *testing.T, f featured) {
	t.Helper()
	f.compare(t, datapath.Auto, datapath.Options{})
	f.compare(t, datapath.Called, datapath.Options{})
	f.compare(t, datapath.Called, datapath.Options{CallOriginal: true})
}

// These instructions do not occur in compiled code and random programs.
func TestRareInstructions(t *testing.T) {
	testenv.BPF(t)
	k := runnable()[2]
	verdict := func(code ...asm.Instruction) asm.Instructions {
		return append(code, asm.And.Imm(asm.R0, 3), asm.Return())
	}
	number := &btf.FuncProto{Return: &btf.Int{Name: "int", Size: 4, Encoding: btf.Signed}}
	// the kernel refuses loads from the packet in functions without types
	typed := func(name string, ins asm.Instruction) asm.Instruction {
		return btf.WithFuncMetadata(ins.WithSymbol(name), &btf.Func{Name: name, Type: number})
	}
	mayGoto := asm.Instruction{OpCode: asm.OpCode(asm.JumpClass) | 0xe0, Offset: -1}
	ordered := func(ins asm.Instruction) asm.Instruction { // the library encodes the constant
		ins.Constant = int64(ins.OpCode.AtomicOp() >> 8)
		return ins
	}
	since := map[string]int{"fourth instruction set": 6, "may_goto": 9, "ordered loads and stores": 15} // Linux 6.N

	// Only amd64 runs the long jump on kernels from before it became official.
	if runtime.GOARCH != "amd64" {
		since["long jump"] = 6
	}
	for _, c := range []struct {
		name   string
		pasted bool
		code   asm.Instructions
	}{
		{
			"load from the packet, which may be too short", false,
			verdict(asm.Mov.Reg(asm.R6, asm.R1), asm.LoadAbs(90, asm.Byte)),
		},
		{
			"load from the packet by index", false,
			verdict(asm.Mov.Reg(asm.R6, asm.R1), asm.Mov.Imm(asm.R7, 30), asm.LoadInd(asm.R0, asm.R7, 7, asm.Byte)),
		},
		{"load from the packet in a function", false,
			append(verdict(typed("entry", asm.Call.Label("load")), asm.Add.Imm(asm.R0, 1)),
				verdict(typed("load", asm.Mov.Reg(asm.R6, asm.R1)), asm.LoadAbs(37, asm.Byte))...)},
		{"may_goto", false, verdict(
			asm.Mov.Imm(asm.R0, 0),
			mayGoto.WithReference("out").WithSymbol("again"), asm.Add.Imm(asm.R0, 3),
			asm.JGT.Imm(asm.R0, 100, "out"), asm.Ja.Label("again"), asm.Add.Imm(asm.R0, 1).WithSymbol("out"),
		)},
		{"long jump", true, verdict(
			asm.LoadMem(asm.R0, asm.R1, 0, asm.Word), asm.JGT.Imm(asm.R0, 60, "long"), asm.LongJump("out"),
			asm.Add.Imm(asm.R0, 1).WithSymbol("long"), asm.LongJump("out"), asm.Mov.Imm(asm.R0, 0).WithSymbol("out"),
		)},
		{"fourth instruction set", true, verdict(
			asm.LoadMem(asm.R7, asm.R1, 0, asm.Word), asm.MovSX8.Reg(asm.R6, asm.R7),
			asm.BSwap(asm.R6, asm.DWord), asm.SDiv.Imm(asm.R6, -7),
			asm.StoreMem(asm.RFP, -8, asm.R6, asm.DWord), asm.LoadMemSX(asm.R8, asm.RFP, -8, asm.Half),
			asm.SMod.Reg32(asm.R8, asm.R7), asm.Mov.Reg(asm.R0, asm.R8),
		)},
		{"a pointer for a verdict, on a way that no packet takes", true, asm.Instructions{
			asm.LoadMem(asm.R2, asm.R1, 0, asm.Word), asm.Mov.Reg(asm.R0, asm.R1), asm.JEq.Imm(asm.R2, 1<<30, "out"),
			asm.Mov.Imm(asm.R0, 1), asm.Return().WithSymbol("out"),
		}},
		{"a pointer for a verdict, right before the end", true, asm.Instructions{
			asm.LoadMem(asm.R2, asm.R1, 0, asm.Word), asm.Mov.Imm(asm.R0, 1), asm.JNE.Imm(asm.R2, 1<<30, "out"),
			asm.Mov.Reg(asm.R0, asm.R1), asm.Return(), asm.Return().WithSymbol("out"),
		}},
		{"ordered loads and stores", true, verdict(
			asm.LoadMem(asm.R7, asm.R1, 0, asm.Word), ordered(asm.StoreRelease(asm.RFP, asm.R7, asm.DWord, -8)),
			ordered(asm.LoadAcquire(asm.R0, asm.RFP, asm.DWord, -8)),
		)},
	} {
		t.Run(c.name, func(t *testing.T) {
			if minor, isNew := since[c.name]; isNew {
				testenv.Since(t, 6, minor, "the eBPF feature "+strconv.Quote(c.name))
			}
			spec := k.spec(c.code)
			spec.Programs["entry"].License = "GPL"
			compareAll(t, featured{kind: k, original: spec, hook: spec, pastable: c.pasted})
		})
	}
}

// only returns a collection with one program of another collection, named "entry", and the maps that it loads.
func only(spec *ebpf.CollectionSpec, program string) *ebpf.CollectionSpec {
	c := spec.Copy()
	c.Programs = map[string]*ebpf.ProgramSpec{"entry": c.Programs[program]}
	used := map[string]bool{}
	for _, ins := range c.Programs["entry"].Instructions {
		used[ins.Reference()] = true
	}
	maps.DeleteFunc(c.Maps, func(name string, _ *ebpf.MapSpec) bool { return !used[name] })
	maps.DeleteFunc(c.Variables, func(_ string, v *ebpf.VariableSpec) bool { return !used[v.SectionName] })
	return c
}

// featured is a program with another program before and after it.
type featured struct {
	kind           kind
	original, hook *ebpf.CollectionSpec
	pastable       bool            // the hook
	kinds          []datapath.Kind // of hooks; none: one of each
}

// compare runs the programs separately, one after the other, and as one program.
func (f featured) compare(t *testing.T, composition datapath.Composition, o datapath.Options) {
	t.Helper()
	o.Features = hostFeatures(t)
	hook := func(name string, kind datapath.Kind, composition datapath.Composition) datapath.Hook {
		return datapath.Hook{
			Owner: "c", Name: name, Entrypoint: "entry", Kind: kind, Collection: f.hook.Copy(),
			Program: "entry", Composition: composition,
		}
	}
	_, err := datapath.NewPlan(f.original, []datapath.Hook{hook("pre", datapath.Pre, datapath.Pasted)}, o)
	if !f.pastable {
		requireHookErrors(t, err)
	} else {
		require.NoError(t, err)
	}
	if f.kinds == nil {
		f.kinds = []datapath.Kind{datapath.Pre, datapath.Post, datapath.Observer}
	}
	var hooks []datapath.Hook
	for _, k := range f.kinds {
		hooks = append(hooks, hook(k.String(), k, composition))
	}
	plan := mustPlan(t, f.original, hooks, o)
	together := datapathtest.Load(t, plan.Build())
	original := datapathtest.Load(t, f.original)
	alone := map[string]*ebpf.Collection{}
	var rules []rule
	for _, h := range hooks {
		alone[h.Name] = datapathtest.Load(t, f.hook)
	}
	for i := range 6 {
		packet := somePacket()
		packet[37] = byte(i * 3) // the port
		got := datapathtest.Run(t, together.Programs["entry"], packet)
		run := func(c *ebpf.Collection) int32 {
			result := datapathtest.Run(t, c.Programs["entry"], packet)
			packet = result.Packet
			return result.Verdict
		}
		rules = rules[:0]
		for _, h := range hooks {
			rules = append(rules, rule{kind: h.Kind, run: func(int32) int32 { return run(alone[h.Name]) }})
		}
		want := f.kind.outcome(func() int32 { return run(original) }, rules)
		require.Equal(t, datapathtest.Result{Verdict: want, Packet: packet}, got, "%s", plan)
	}
	for name, m := range original.Maps {
		assert.Equal(t, contents(t, m), contents(t, together.Maps[name]), "the original's map %s", name)
	}
	for _, h := range hooks {
		for name, merged := range plan.Maps("entry", h.Owner, h.Name) {
			assert.Equal(t, contents(t, alone[h.Name].Maps[name]), contents(t, together.Maps[merged]),
				"the %s hook's map %s", h.Name, name)
		}
	}
}

// contents returns the contents of a map, for a per-CPU map the sum over all processors. It returns nothing for maps
// that cannot be compared.
func contents(t *testing.T, m *ebpf.Map) map[string]string {
	t.Helper()
	require.NotNil(t, m)
	all := map[string]string{}
	switch m.Type() {
	case ebpf.RingBuf, ebpf.ProgramArray, ebpf.ArrayOfMaps: // the numbers of programs and maps differ between collections
	case ebpf.PerCPUHash:
		var key uint32
		var values []uint64
		for it := m.Iterate(); it.Next(&key, &values); {
			sum := uint64(0)
			for _, v := range values {
				sum += v
			}
			all[fmt.Sprint(key)] = fmt.Sprint(sum)
		}
	default:
		for key, value := range entries(t, m) {
			all[fmt.Sprintf("%x", key)] = fmt.Sprintf("%x", value)
		}
	}
	return all
}

// shownInC returns the block of a language in the document's section about hooks in C.
func shownInC(t *testing.T, language string) string {
	t.Helper()
	return shownIn(t, "../docs/sdk/add-an-ebpf-hook.md", "\n## A hook in C\n", "\n## Order\n", language)
}

// shownIn returns the first block in a language between two headings of a document.
func shownIn(t *testing.T, document, begin, end, language string) string {
	t.Helper()
	section, _ := testenv.Section(t, document, begin, end)
	_, block, found := strings.Cut(section, "\n```"+language+"\n")
	require.True(t, found, "the section has a block of %s", language)
	block, _, found = strings.Cut(block, "```\n")
	require.True(t, found)
	return block
}

// compileLikeDocument compiles a source with the document's command. The directory with a stand-in for libbpf's header
// is searched last.
func compileLikeDocument(t *testing.T, source string) (object string) {
	t.Helper()
	testenv.Tool(t, "clang")
	headers, err := filepath.Abs(filepath.Join("testdata", "include"))
	require.NoError(t, err)
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "hooks.c"), []byte(source), 0o644))
	command := exec.CommandContext(t.Context(), "sh", "-c",
		strings.TrimSpace(shownInC(t, "sh"))+` "$@"`, "sh", "-Werror", "-idirafter", headers)
	command.Dir = dir
	out, err := command.CombinedOutput()
	require.NoError(t, err, string(out))
	return filepath.Join(dir, "hooks.o")
}

// The hooks in the document compile with its command and behave as described, and their maps have the names that
// the plan returns.
func TestDocumentedHooks(t *testing.T) {
	testenv.BPF(t)
	spec := program(ebpf.XDP, 0, 2)
	spec.Programs = map[string]*ebpf.ProgramSpec{"xdp": spec.Programs["entry"]}
	plan, err := instrument(spec, compileLikeDocument(t, shownInC(t, "c")), 100)
	require.NoError(t, err)
	loaded := datapathtest.Load(t, plan.Build())
	for length, verdict := range map[int]int32{60: 3, 100: 3, 101: 1} {
		assert.Equal(t, verdict, datapathtest.Run(t, loaded.Programs["xdp"], make([]byte, length)).Verdict,
			"%d bytes", length)
	}
	count := func(hook, name string, key uint32) (n uint64) {
		require.NoError(t, loaded.Maps[plan.Maps("xdp", "acme", hook)[name]].Lookup(key, &n))
		return n
	}
	assert.Equal(t, uint64(1), count("long", "dropped", 0))
	for verdict, n := range []uint64{0, 1, 0, 2, 0} {
		assert.Equal(t, n, count("account", "verdicts", uint32(verdict)), "verdict %d", verdict)
	}
}

// The kernel refuses a program with a verdict argument if it is loaded alone.
func TestDocumentedHooksAlone(t *testing.T) {
	testenv.BPF(t)
	object := compileLikeDocument(t, shownInC(t, "c"))
	for name, refused := range map[string]bool{"drop_long": false, "reflect": true, "account": true} {
		spec, err := ebpf.LoadCollectionSpec(object)
		require.NoError(t, err)
		spec.Programs = map[string]*ebpf.ProgramSpec{name: spec.Programs[name]}
		collection, err := ebpf.NewCollection(spec)
		if !refused {
			require.NoError(t, err)
			collection.Close()
			continue
		}

		var verifier *ebpf.VerifierError
		require.ErrorAs(t, err, &verifier, name)
		require.Contains(t, verifier.Log, "R2 !read_ok", name)
	}
}
