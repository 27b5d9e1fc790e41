package guest

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/cnikit/cnikit/internal/test/guest/kernels"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Oldest is the oldest kernel on which the overlay, policies, masquerading and host ports are tested.
// [Kernels] omits it, because the datapath needs a newer one.
const Oldest = "5.10"

// Usual is the only kernel that CI boots: the long-term kernel of Debian's stable release.
const Usual = "6.12"

// Kernels returns the kernels for tests on several kernels: only [Usual], unless CNIKIT_SCALE is above 1 ("make soak").
// Then it adds the long-term kernels before and after it, and the newest available kernel.
func Kernels(t testing.TB) []string {
	t.Helper()
	if testenv.Scale(t, 1) > 1 {
		return []string{"6.1", Usual, "6.18", kernels.Newest}
	}
	return []string{Usual}
}

// ScaledDown returns the [Options.Env] for tests whose full size would take hours in an emulator.
// [Usual] gets a tenth of CNIKIT_SCALE, and the other kernels get the sizes of CI.
func ScaledDown(t testing.TB, kernel string) []string {
	t.Helper()
	scale := 1
	if kernel == Usual {
		scale = max(1, testenv.Scale(t, 1)/10)
	}
	return []string{fmt.Sprint("CNIKIT_SCALE=", scale)}
}

// Run boots a kernel, runs the program to its end and returns the result. A failed program
// is not an error: see [Result.Status]. A guest without a report is an [Error]. If this
// machine does not meet a requirement, the test is skipped, or fails in CI.
func Run(t testing.TB, o Options) (*Result, error) {
	t.Helper()
	qemu := testenv.Guest(t)
	if o.Kernel == "" {
		t.Fatal("boot a guest: no kernel: set Options.Kernel to a line or a version, such as 6.12")
	}
	kernel, err := kernels.Find(o.Kernel)
	testenv.Need(t, "another kernel", err)
	m := &machine{qemu: qemu, kernel: kernel, dir: t.TempDir(), options: o}
	return m.run(t.Context(), testenv.Build(t, initPackage))
}

const initPackage = "github.com/cnikit/cnikit/internal/test/guest/init"

// Boot is [Run] for a command, which runs in a directory of this module. The machine's files are in dir.
// Unlike Run, it also boots kernels for arm64.
func Boot(ctx context.Context, dir string, o Options) (*Result, error) {
	kernel, err := kernels.Find(o.Kernel)
	if err != nil {
		return nil, err
	}
	m := &machine{qemu: "qemu-system-x86_64", kernel: kernel, dir: dir, options: o}
	if kernel.Arch == "arm64" {
		m.qemu = "qemu-system-aarch64"
	}

	build := exec.CommandContext(ctx, "go", "build", "-ldflags=-w", "-o", m.path("init"), initPackage)
	build.Env = append(build.Environ(), "CGO_ENABLED=0", "GOARCH="+kernel.Arch)
	if out, err := build.CombinedOutput(); err != nil {
		return nil, fmt.Errorf("build %s: %w\n%s", initPackage, err, out)
	}
	return m.run(ctx, m.path("init"))
}

// Test runs tests of the package under test in a guest. It fails if one of them fails, or
// if none matches the pattern, which is the same as for go test -run. Without
// [Options.Program] it builds the package's test binary. [Options.Args] may have more flags
// for it.
func Test(t *testing.T, pattern string, o Options) *Result {
	t.Helper()
	testenv.Guest(t)
	if o.Kernel != Usual {
		testenv.Soak(t, "cni, -datapath, -extension, -overlay or -rest")
	}
	if o.Program == "" {
		o.Program = testenv.BuildTest(t)
	}
	// A test that ends the process with status 0 has not passed, as in go test.
	o.Args = append([]string{"-test.v", "-test.paniconexit0", "-test.run=" + pattern}, o.Args...)
	result, err := Run(t, o)
	if err != nil {
		t.Fatal(err)
	}
	if result.Status != 0 {
		t.Fatalf("exit status %d on kernel %s\n%s\nthe console's last lines:\n%s",
			result.Status, result.Release, withoutPassed(result.Output), lastLines(result.Console))
	}
	if bytes.Contains(result.Output, []byte("testing: warning: no tests to run\nPASS\n")) {
		t.Fatalf("no test of %s matches %q", filepath.Base(o.Program), pattern)
	}
	t.Logf("on kernel %s:\n%s", result.Release, result.Output)
	return result
}

// withoutPassed removes the progress lines from the output of go test -v, so that a failure fits in a shortened log.
func withoutPassed(output []byte) []byte {
	return regexp.MustCompile(`(?m)^ *(=== (RUN|PAUSE|CONT)|--- PASS:) .*\n`).ReplaceAll(output, nil)
}

// Options configure a guest and its program.
type Options struct {
	Kernel  string            // a line of kernels or a version: "6.1", "6.12", "newest"
	Program string            // path of a static executable
	Args    []string          // without the program's name
	Env     []string          // NAME=value, in addition to the variables of every guest
	Files   map[string][]byte // files for the program, by absolute path; all are executable
	Modules []string          // kernel modules; their dependencies are loaded with them
	Cmdline []string          // further parameters of the kernel
	Memory  int               // MiB; 0 is 512
	CPUs    int               // 0 is 1, which is the fastest
	// from the start of the machine to its end; 0 is 8 minutes, as busy machines take ten times as long
	Timeout time.Duration

	// Host gives the guest the files of this machine, with its programs, and this process's working directory. Changes
	// stay in the guest's memory. The kernel loads modules on demand. The guest's clock counts instructions while it
	// works, so that time limits of ordinary tests hold on a busy machine. [testenv.Build] returns the executables
	// of the host's cache there: build them before the boot.
	Host bool
}

// Result is the report of a guest.
type Result struct {
	Release string            // of the kernel, as in uname -r
	Status  int               // the program's exit status; 128 plus the number of the signal that ended it
	Output  []byte            // the program's standard output and error
	Console []byte            // the messages of the kernel
	Files   map[string][]byte // the program's files in $CNIKIT_GUEST_OUT, by path in it
}

// Error reports a guest that ended without a report: the kernel did not boot or panicked, a
// module could not be loaded, or the time limit was reached. It has the available output.
type Error struct {
	Release string // of the kernel
	Err     error  // the reason
	Output  []byte // the program's output until then
	Console []byte // the kernel's messages until then
}

func (e *Error) Error() string {
	return fmt.Sprintf("guest with kernel %s: %v\nthe console's last lines:\n%s\nthe program's last lines:\n%s",
		e.Release, e.Err, lastLines(e.Console), lastLines(e.Output))
}

func (e *Error) Unwrap() error { return e.Err }

// lastLines returns the last lines of a text, enough to find the cause of a failure at its
// end.
func lastLines(text []byte) string {
	const (
		maxLines = 80       // a panic of the kernel has up to 60
		maxBytes = 16 << 10 // of a text without lines
	)
	text = bytes.TrimRight(text, "\r\n")
	if len(text) == 0 {
		return "\t(none)"
	}
	if len(text) > maxBytes {
		text = bytes.ToValidUTF8(text[len(text)-maxBytes:], nil)
	}
	lines := strings.Split(strings.ReplaceAll(string(text), "\r\n", "\n"), "\n")
	lines = lines[max(len(lines)-maxLines, 0):]
	return "\t" + strings.Join(lines, "\n\t")
}
