package datapathtest

import (
	"errors"
	"syscall"
	"testing"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Load loads a collection and closes it at the end of the test. If the verifier refuses a program, the test fails
// with the whole log. Without the permission to load eBPF programs the test is skipped, or fails if CI=true.
func Load(t testing.TB, spec *ebpf.CollectionSpec) *ebpf.Collection {
	t.Helper()
	collection, err := ebpf.NewCollectionWithOptions(spec, bpf.WithKernelTypes(ebpf.CollectionOptions{}))
	if err != nil {
		var refused *ebpf.VerifierError
		if errors.As(err, &refused) {
			t.Fatalf("load collection: %v\n%+v", err, refused)
		}
		if errors.Is(err, syscall.EPERM) {
			testenv.RealRoot(t)
		}
		t.Fatalf("load collection: %v", err)
	}

	t.Cleanup(collection.Close)
	return collection
}

// Result is the result of a run.
type Result struct {
	Verdict int32
	Packet  []byte // the packet after the run; nil for programs without a packet
}

// Run runs an XDP, TC or cgroup_skb program once on a packet with an Ethernet header.
func Run(t testing.TB, program *ebpf.Program, packet []byte) Result {
	t.Helper()
	verdict, out, err := program.Test(packet)
	if err != nil {
		t.Fatalf("run %v: %v", program, err)
	}
	return Result{Verdict: int32(verdict), Packet: out}
}

// RunContext runs a program without a packet, such as sk_lookup, once. The context is a struct of fixed
// size or its bytes.
func RunContext(t testing.TB, program *ebpf.Program, context any) Result {
	t.Helper()
	verdict, err := program.Run(&ebpf.RunOptions{Context: context, Repeat: 1})
	if err != nil {
		t.Fatalf("run %v: %v", program, err)
	}
	return Result{Verdict: int32(verdict)}
}

// LookupContext is the context of an sk_lookup program (struct bpf_sk_lookup in include/uapi/linux/bpf.h),
// for [RunContext].
type LookupContext struct {
	Cookie     uint64 // output: the cookie of the socket that the program selected
	Family     uint32
	Protocol   uint32
	RemoteIP4  [4]byte
	RemoteIP6  [16]byte
	RemotePort [2]byte // in network order
	_          [2]byte
	LocalIP4   [4]byte
	LocalIP6   [16]byte
	LocalPort  uint32
	Ifindex    uint32
	_          [4]byte
}
