package random_test

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/internal/random"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// randomKinds are the types of random programs, each with all options that the type allows.
var randomKinds = []random.Options{
	{Type: ebpf.XDP, AttachType: ebpf.AttachXDP, Verdicts: []int32{-1, 1, 2, 3}, TailCalls: true, Writes: true},
	{Type: ebpf.SchedCLS, Verdicts: []int32{-1, 0, 2, 7}, TailCalls: true, Writes: true},
	{Type: ebpf.CGroupSKB, AttachType: ebpf.AttachCGroupInetIngress, Verdicts: []int32{0, 1}, TailCalls: true},
	{Type: ebpf.SkLookup, AttachType: ebpf.AttachSkLookup, Verdicts: []int32{0, 1}, TailCalls: true},
	{Type: ebpf.CGroupSockAddr, AttachType: ebpf.AttachCGroupInet4Connect, Verdicts: []int32{0, 1}, TailCalls: true},
	{Type: ebpf.CGroupSock, AttachType: ebpf.AttachCGroupInetSockCreate, Verdicts: []int32{0, 1}, TailCalls: true},
	{Type: ebpf.SockOps, AttachType: ebpf.AttachCGroupSockOps, Verdicts: []int32{0, 1}, TailCalls: true},
}

// The verifier accepts each random program. Programs with a verdict argument are loaded after Alone.
func TestRandomProgramsLoad(t *testing.T) {
	testenv.BPF(t)
	for _, o := range randomKinds {
		t.Run(o.Type.String(), func(t *testing.T) {
			for seed := range testenv.Scale(t, 40) {
				rng := rand.New(rand.NewPCG(uint64(seed), 1))
				o.Post = seed%2 == 1
				o.Statements = 1 + rng.IntN(30)
				spec := random.Collection(rng, o)
				if o.Post {
					spec = random.Alone(spec, random.Program)
				}
				collection, err := ebpf.NewCollection(spec)
				require.NoError(t, err, "seed %d, %d statements, post %v", seed, o.Statements, o.Post)
				collection.Close()
			}
		})
	}
}

// A random program has the same result in each run on the same packet, and returns only the given verdicts.
func TestRandomProgramsAreDeterministic(t *testing.T) {
	testenv.BPF(t)
	packet := datapathtest.Packet(datapathtest.Ethernet{}, datapathtest.Payload(fmt.Sprintf("%200d", 7)))
	verdicts := map[int32]bool{}
	for seed := range testenv.Scale(t, 40) {
		o := randomKinds[seed%2]
		run := func() datapathtest.Result {
			collection := datapathtest.Load(t, random.Collection(rand.New(rand.NewPCG(uint64(seed), 2)), o))
			return datapathtest.Run(t, collection.Programs[random.Program], packet)
		}
		first := run()
		assert.Equal(t, first, run(), "seed %d", seed)
		assert.Contains(t, o.Verdicts, first.Verdict)
		verdicts[first.Verdict] = true
	}
	assert.Greater(t, len(verdicts), 4, "the programs return nearly always the same")
}

// Alone passes the verdict in its map to the program, also in a collection that had no maps.
func TestAloneHandsOnTheVerdict(t *testing.T) {
	testenv.BPF(t)
	spec := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"post": {
		Name: "post", Type: ebpf.XDP, License: "MIT",
		Instructions: asm.Instructions{asm.Mov.Reg(asm.R0, asm.R2), asm.Return()},
	}}}

	collection := datapathtest.Load(t, random.Alone(spec, "post"))
	assert.Len(t, spec.Programs["post"].Instructions, 2, "the input was changed")

	for _, verdict := range []int32{0, 2, 7} {
		require.NoError(t, collection.Maps[random.AloneVerdict].Put(uint32(0), verdict))
		assert.Equal(t, verdict, datapathtest.Run(t, collection.Programs["post"], make([]byte, 14)).Verdict)
	}
}
