// Command kerneltier runs the kernel tier of a package on another kernel, in a guest that has the files of
// this machine. It is for the flag -exec of go test:
//
//	CNIKIT_KERNEL=6.1 CGO_ENABLED=0 go test -exec kerneltier -p 1 ./cni/...
//
// The kernel tier is the tests that -short skips, at least in part. They run on this machine first, with the same
// flags. That builds the programs which they need, and shows that a failure in the guest is caused by the guest. For
// a kernel such as 6.12-arm64, tests and programs are also built for that architecture. CNIKIT_PREBUILT=1 saves this
// run when you repeat the same tests on another kernel.
//
// The guest does not tell the tests that it is one. It has the settings of a machine with systemd and Docker, or with
// CNIKIT_MACHINE=bare of one without Docker and br_netfilter. With CNIKIT_MACHINE=laptop, it also has the modules
// wireguard, ipip and sit loaded, and an ordinary user runs the tests. CI and CNIKIT_SCALE apply as on this machine.
package main

import (
	"cmp"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/guest/kernels"
	"github.com/cnikit/cnikit/internal/test/guest/wire"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const (
	kernelVariable  = "CNIKIT_KERNEL"
	machineVariable = "CNIKIT_MACHINE"

	skipsFile = "skips" // among the files that the guest returns

	testsPerGuest = 80 // a guest uses one core, on which more tests can take over an hour
)

//go:embed machine.sh
var machineScript []byte

func main() {
	// go test sends SIGQUIT at its time limit.
	//nolint:forbidigo // a command
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGQUIT)
	err := run(ctx, os.Getenv(kernelVariable), os.Args[1:])
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "kerneltier:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, line string, command []string) error {
	if line == "" || len(command) == 0 {
		return fmt.Errorf("usage: %s=6.1 go test -exec kerneltier PACKAGES", kernelVariable)
	}
	machine := cmp.Or(os.Getenv(machineVariable), "docker")
	if !slices.Contains([]string{"docker", "bare", "laptop"}, machine) {
		return fmt.Errorf("%s=%s: use docker, bare or laptop", machineVariable, machine)
	}
	kernel, err := kernels.Find(line)
	if err != nil {
		return err
	}

	// The log for go test's cache would stay in the guest.
	program := command[0]
	args := slices.DeleteFunc(command[1:], func(arg string) bool { return strings.HasPrefix(arg, "-test.testlogfile=") })
	short, err := runHere(ctx, runtime.GOARCH, program, slices.Concat(args, []string{"-test.short", "-test.v"}))
	if err != nil {
		return err
	}
	unit, others := splitTiers(short)
	if len(others) == 0 {
		fmt.Fprintln(os.Stdout, "PASS")
		return nil
	}

	args = skipping(args, unit)
	if os.Getenv(testenv.PrebuiltVariable) == "" {
		if _, err := runHere(ctx, kernel.Arch, program, args); err != nil {
			return err
		}
	}

	if kernel.Arch != runtime.GOARCH {
		program += "." + kernel.Arch // go test removes the directory
		if err := buildTests(ctx, kernel.Arch, program); err != nil {
			return err
		}
	}
	return runInGuests(ctx, line, append([]string{machine, program}, args...), others)
}

// runHere runs tests on this machine, and lets them build their programs for an architecture too.
func runHere(ctx context.Context, arch, program string, args []string) (string, error) {
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Env = append(cmd.Environ(),
		testenv.NoGuestsVariable+"=1", testenv.AlsoBuildVariable+"="+arch, testenv.SkipsVariable+"=")
	out, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("on the kernel of this machine: %w\n%s", err, out)
	}
	return string(out), nil
}

// buildTests builds the tests of the working directory's package.
func buildTests(ctx context.Context, arch, program string) error {
	cmd := exec.CommandContext(ctx, "go", "test", "-c", "-vet=off", "-ldflags=-w", "-o", program)
	cmd.Env = append(cmd.Environ(), "CGO_ENABLED=0", "GOARCH="+arch)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build the tests for %s: %w\n%s", arch, err, out)
	}
	return nil
}

// splitTiers returns the tests that ran completely with -test.short, and the others.
func splitTiers(output string) (unit, others []string) {
	skipped := map[string]bool{}
	for _, match := range regexp.MustCompile(`(?m)^ *--- SKIP: ([^/ ]+)`).FindAllStringSubmatch(output, -1) {
		skipped[match[1]] = true
	}
	for _, match := range regexp.MustCompile(`(?m)^--- PASS: (\S+)`).FindAllStringSubmatch(output, -1) {
		if !skipped[match[1]] {
			unit = append(unit, match[1])
		}
	}
	return unit, slices.Sorted(maps.Keys(skipped))
}

// skipping returns the arguments with a flag that also skips these tests.
func skipping(args, tests []string) []string {
	patterns := []string{"^(" + strings.Join(tests, "|") + ")$"}
	for _, arg := range args {
		if pattern, ok := strings.CutPrefix(arg, "-test.skip="); ok && pattern != "" {
			patterns = append(patterns, pattern)
		}
	}
	return append(slices.Clone(args), "-test.skip="+strings.Join(patterns, "|"))
}

// share returns the arguments for one or more guests, which together run each test once.
func share(args, tests []string) [][]string {
	guests := make([][]string, 1+len(tests)/testsPerGuest)
	for g := range guests {
		var elsewhere []string
		for i, test := range tests {
			if i%len(guests) != g {
				elsewhere = append(elsewhere, test)
			}
		}
		guests[g] = skipping(args, elsewhere)
	}
	return guests
}

// runInGuests runs the tests in as many guests as they need, side by side.
func runInGuests(ctx context.Context, kernel string, args, tests []string) error {
	guests := share(append(args, "-test.parallel=2"), tests) // one test computes while another waits
	errs := make([]error, len(guests))

	var running sync.WaitGroup
	for i, args := range guests {
		running.Go(func() { errs[i] = runInGuest(ctx, kernel, args) })
	}
	running.Wait()
	return errors.Join(errs...)
}

// runInGuest passes the arguments to machine.sh in a guest.
func runInGuest(ctx context.Context, kernel string, args []string) error {
	dir, err := os.MkdirTemp("", "cnikit-guest-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	script := filepath.Join(dir, "machine.sh")
	if err := os.WriteFile(script, machineScript, 0o600); err != nil {
		return err
	}

	result, err := guest.Boot(ctx, dir, guest.Options{
		Kernel: kernel, Program: script, Args: args, Host: true, Memory: 3072, Timeout: time.Hour,
		Env: []string{
			"CI=" + os.Getenv("CI"), testenv.NoGuestsVariable + "=1", testenv.SkipsVariable + "=" + wire.Out + "/" + skipsFile,
		},
		// Each of these saves the emulator work. mitigations=off would also make the eBPF verifier less strict.
		Cmdline: []string{
			"nospectre_v2", "norandmaps", "init_on_alloc=0", "cryptomgr.notests", "nowatchdog",
			"initcall_blacklist=tracer_init_tracefs,ftrace_check_for_weak_functions,trace_eval_init",
		},
	})
	if failed := (*guest.Error)(nil); errors.As(err, &failed) {
		_, _ = os.Stdout.Write(failed.Output)
	}
	if err != nil {
		return err
	}
	_, _ = os.Stdout.Write(result.Output)
	printSkips(string(result.Files[skipsFile]))
	if result.Status != 0 {
		return fmt.Errorf("exit status %d on kernel %s", result.Status, result.Release)
	}
	return nil
}

// printSkips counts the tests that the guest could not run, by reason.
func printSkips(records string) {
	counts := map[string]int{}
	for record := range strings.Lines(records) {
		reason, _, _ := strings.Cut(record, "\t")
		counts[reason]++
	}
	for _, reason := range slices.Sorted(maps.Keys(counts)) {
		fmt.Fprintf(os.Stdout, "skipped %d that need %s\n", counts[reason], reason)
	}
}
