package datapath

import (
	"fmt"
	"math/rand/v2"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/internal/random"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// kernelFrames loads the program and returns the stack sizes of its functions from the verifier's log.
func kernelFrames(t *testing.T, c *ebpf.CollectionSpec, program string) []int {
	t.Helper()
	collection, err := ebpf.NewCollectionWithOptions(c,
		ebpf.CollectionOptions{Programs: ebpf.ProgramOptions{LogLevel: ebpf.LogLevelStats}})
	require.NoError(t, err)
	t.Cleanup(collection.Close)
	log := collection.Programs[program].VerifierLog
	var texts []string
	// since Linux 7.3 or a little earlier
	for _, match := range regexp.MustCompile(`(?m)^subprog .* stack ([0-9]+)$`).FindAllStringSubmatch(log, -1) {
		texts = append(texts, match[1])
	}
	if texts == nil {
		match := regexp.MustCompile(`stack depth ([0-9+]+)`).FindStringSubmatch(log)
		require.NotNil(t, match, "no stack in the verifier's statistics")
		texts = strings.Split(match[1], "+")
	}
	var frames []int
	for _, text := range texts {
		frame, err := strconv.Atoi(text)
		require.NoError(t, err)
		frames = append(frames, frame)
	}
	return frames
}

// Estimated frames are at least as large as the kernel's, however programs use their stack.
func TestFramesMatchTheKernel(t *testing.T) {
	testenv.BPF(t)
	equal, all := 0, 0
	seeds := 15
	if testenv.Everything(t) {
		seeds = testenv.Scale(t, 60)
	}
	for seed := range seeds {
		rng := rand.New(rand.NewPCG(uint64(seed), 3))
		h := hosts()[seed%2]
		h.random.Statements = 1 + rng.IntN(30)
		spec := random.Collection(rng, h.random)
		t.Run(strconv.Itoa(seed), func(t *testing.T) {
			f, err := inspect(spec.Programs[random.Program])
			require.NoError(t, err)
			for n, frame := range kernelFrames(t, spec, random.Program) {
				all++
				if loops(f, spec, n) {
					frame -= 24 // bpf_loop is inlined and saves three registers (optimize_bpf_loop), after the kernel's check
				}
				if f.graph[n].frame == frame {
					equal++
				}
				assert.GreaterOrEqual(t, f.graph[n].frame, frame, "function %q", f.graph[n].name)
			}
		})
	}
	assert.Greater(t, equal, all*9/10, "frames are overestimated")
}

// Estimated frames of compiled code are exactly as large as the kernel's.
func TestCompiledFrames(t *testing.T) {
	testenv.BPF(t)
	testenv.Since(t, 6, 2, "bpf_rcu_read_lock")
	spec := datapathtest.Compile(t, "testdata/fragment.c")
	for name := range spec.Programs {
		if name != "all_tc" && !testenv.Everything(t) {
			continue
		}
		f, err := inspect(spec.Programs[name])
		require.NoError(t, err)
		for n, frame := range kernelFrames(t, spec, name) {
			if f.graph[n].frame != frame {
				frame -= 24 // bpf_loop was inlined
			}
			assert.Equal(t, frame, f.graph[n].frame, "%s, function %d", name, n)
		}
	}
}

// The expected values of the cases are the kernel's values.
func TestFrameCasesMatchTheKernel(t *testing.T) {
	testenv.BPF(t)
	for _, c := range stackCases() {
		if c.loads {
			t.Run(c.name, func(t *testing.T) {
				spec := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"stack": c.program()}}
				frame := kernelFrames(t, spec, "stack")[0]
				if testenv.Before(6, 8) { // these kernels report the lowest byte, and round later
					frame = (frame + 7) &^ 7
				}
				assert.Equal(t, c.frame, frame)
			})
		}
	}
}

// loops reports whether the kernel inlines a call of bpf_loop in function n.
func loops(f facts, c *ebpf.CollectionSpec, n int) bool {
	functions, err := splitFunctions(c.Programs[random.Program].Instructions)
	if err != nil || len(functions) != len(f.graph) {
		return false
	}
	for _, ins := range functions[n].code {
		if ins.IsBuiltinCall() && asm.BuiltinFunc(ins.Constant) == asm.FnLoop {
			return true
		}
	}
	return false
}

// The list of helpers that need a GPL-compatible licence is the same as the kernel's.
func TestGPLOnlyHelpersMatchTheKernel(t *testing.T) {
	testenv.BPF(t)
	const helpers = 212 // of the newest kernel tried, 6.18
	found := 0
	for _, h := range []ebpf.ProgramSpec{
		{Type: ebpf.XDP}, {Type: ebpf.SchedCLS}, {Type: ebpf.CGroupSKB, AttachType: ebpf.AttachCGroupInetIngress},
		{Type: ebpf.CGroupSockAddr, AttachType: ebpf.AttachCGroupUDP4Sendmsg},
		{Type: ebpf.CGroupSock, AttachType: ebpf.AttachCGroupInetSockCreate},
		{Type: ebpf.SockOps, AttachType: ebpf.AttachCGroupSockOps}, {Type: ebpf.SkLookup, AttachType: ebpf.AttachSkLookup},
	} {
		if h.Type != ebpf.SchedCLS && h.Type != ebpf.XDP && !testenv.Everything(t) {
			continue
		}
		for id := asm.BuiltinFunc(1); id < helpers; id++ {
			h.License, h.Instructions = "MIT", asm.Instructions{id.Call(), asm.Mov.Imm(asm.R0, 1), asm.Return()}
			program, err := ebpf.NewProgram(&h)
			if err == nil {
				_ = program.Close()
			}
			refused := strings.Contains(fmt.Sprintf("%+v", err), "GPL-restricted")
			if refused {
				found++
			}
			if known := !strings.Contains(fmt.Sprintf("%+v", err), "unknown func") &&
				!strings.Contains(fmt.Sprintf("%+v", err), "cannot use helper"); known || refused {
				assert.Equal(t, refused, gplOnlyHelper(id), "%s in %s", helperName(id), h.Type)
			}
		}
	}
	assert.Greater(t, found, 20)
}
