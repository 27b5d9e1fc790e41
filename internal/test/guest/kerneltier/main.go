// Command kerneltier runs the kernel tier of a package on another kernel, in a guest that has the files of
// this machine. It is for the flag -exec of go test:
//
//	CNIKIT_KERNEL=6.1 CGO_ENABLED=0 go test -exec kerneltier -p 1 ./cni/...
//
// The kernel tier is the tests that -short skips, at least in part, with all their cases.
// They run on this machine first, with the same flags. That builds the programs which they need, and shows that
// a failure in the guest is caused by the guest.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func main() {
	// go test sends SIGQUIT at its time limit.
	//nolint:forbidigo // a command
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGQUIT)
	err := run(ctx, os.Getenv(testenv.KernelVariable), os.Args[1:])
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "kerneltier:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, kernel string, command []string) error {
	if kernel == "" || len(command) == 0 {
		return fmt.Errorf("usage: %s=6.1 go test -exec kerneltier PACKAGES", testenv.KernelVariable)
	}
	// The log for go test's cache would stay in the guest.
	args := slices.DeleteFunc(command[1:], func(arg string) bool { return strings.HasPrefix(arg, "-test.testlogfile=") })
	short, err := runHere(ctx, command[0], slices.Concat(args, []string{"-test.short", "-test.v"}))
	if err != nil {
		return err
	}
	unit, others := unitTests(short)
	if !others {
		fmt.Fprintln(os.Stdout, "PASS")
		return nil
	}
	args = append(args, skipping(args, unit))
	if _, err := runHere(ctx, command[0], args); err != nil {
		return err
	}
	return runInGuest(ctx, kernel, command[0], args)
}

func runHere(ctx context.Context, program string, args []string) (string, error) {
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Env = append(cmd.Environ(), "CI=true")
	out, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("on the kernel of this machine: %w\n%s", err, out)
	}
	return string(out), nil
}

// unitTests returns the tests that ran completely with -test.short, and whether the output has other tests.
func unitTests(output string) (unit []string, others bool) {
	skipped := map[string]bool{}
	for _, match := range regexp.MustCompile(`(?m)^ *--- SKIP: ([^/ ]+)`).FindAllStringSubmatch(output, -1) {
		skipped[match[1]] = true
	}
	for _, match := range regexp.MustCompile(`(?m)^--- PASS: (\S+)`).FindAllStringSubmatch(output, -1) {
		if !skipped[match[1]] {
			unit = append(unit, match[1])
		}
	}
	return unit, len(skipped) > 0
}

// skipping returns a flag that skips tests in addition to those that the arguments skip.
func skipping(args, tests []string) string {
	patterns := []string{"^(" + strings.Join(tests, "|") + ")$"}
	for _, arg := range args {
		if pattern, ok := strings.CutPrefix(arg, "-test.skip="); ok && pattern != "" {
			patterns = append(patterns, pattern)
		}
	}
	return "-test.skip=" + strings.Join(patterns, "|")
}

func runInGuest(ctx context.Context, kernel, program string, args []string) error {
	dir, err := os.MkdirTemp("", "cnikit-guest-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	result, err := guest.Boot(ctx, dir, guest.Options{
		Kernel: kernel, Program: program, Args: args, Env: []string{testenv.KernelVariable + "=" + kernel},
		Modules: []string{"br_netfilter"}, // the kernel does not load it on demand
		Host:    true, Memory: 3072, Timeout: time.Hour,
	})
	if failed := (*guest.Error)(nil); errors.As(err, &failed) {
		_, _ = os.Stdout.Write(failed.Output)
	}
	if err != nil {
		return err
	}
	_, _ = os.Stdout.Write(result.Output)
	if result.Status != 0 {
		return fmt.Errorf("exit status %d on kernel %s", result.Status, result.Release)
	}
	return nil
}
