package datapathtest

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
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
	collection, err := ebpf.NewCollectionWithOptions(spec, ebpf.CollectionOptions{Cache: bpf.KernelTypes()})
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

// Compile compiles a C file with clang, with BTF, and reads the object. The flags are added to clang's arguments.
// If clang is not installed, the test is skipped. An edit of the file or its headers invalidates a cached result.
func Compile(t testing.TB, source string, flags ...string) *ebpf.CollectionSpec {
	t.Helper()

	object := filepath.Join(t.TempDir(), filepath.Base(source)+".o")
	args := append([]string{"-target", "bpf", "-mcpu=v3", "-O2", "-g", "-Wall", "-Werror", "-c", source, "-o", object},
		flags...)
	args = append(args, "-MD", "-MF", object+".d")
	if out, err := exec.CommandContext(t.Context(), testenv.Tool(t, "clang"), args...).CombinedOutput(); err != nil {
		t.Fatalf("compile %s: %v\n%s", source, err, out)
	}

	if err := statInputs(object + ".d"); err != nil {
		t.Fatalf("compile %s: %v", source, err)
	}

	spec, err := ebpf.LoadCollectionSpec(object)
	if err != nil {
		t.Fatalf("compile %s: read object: %v", source, err)
	}
	return spec
}

// statInputs shows the files in clang's dependency list to Go's test cache, which sees only what this process accesses.
func statInputs(list string) error {
	rule, err := os.ReadFile(list)
	unescape := strings.NewReplacer(`\ `, " ", `\#`, "#", "$$", "$")
	for _, word := range regexp.MustCompile(`(\\ |\S)+`).FindAllString(string(rule), -1) {
		_, _ = os.Stat(unescape.Replace(word)) // the rule's target and line continuations are not files
	}
	return err
}
