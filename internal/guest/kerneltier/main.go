// Command kerneltier runs the unit and kernel tiers of a package on another kernel, in a guest that has the files of
// this machine. It is for the flag -exec of go test:
//
//	CNIKIT_KERNEL=6.1 CGO_ENABLED=0 go test -exec kerneltier -p 1 ./cni/...
//
// The tests run on this machine first, with the same flags. That builds the programs which they need, and shows that
// a failure in the guest is caused by the guest.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/internal/guest"
	"github.com/cnikit/cnikit/internal/testenv"
)

func main() {
	// go test sends SIGQUIT at its time limit.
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
	here := exec.CommandContext(ctx, command[0], args...) //nolint:gosec // the test binary
	here.Env = append(here.Environ(), "CI=true")
	if out, err := here.CombinedOutput(); err != nil {
		return fmt.Errorf("on the kernel of this machine: %w\n%s", err, out)
	}

	dir, err := os.MkdirTemp("", "cnikit-guest-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	result, err := guest.Boot(ctx, dir, guest.Options{
		Kernel: kernel, Program: command[0], Args: args, Env: []string{testenv.KernelVariable + "=" + kernel},
		Host: true, Memory: 3072, Timeout: time.Hour,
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
