// Command build builds the programs of the end-to-end tests, or waits for the process
// that builds them; see package binaries. The tests do this themselves: use the command
// to start early, in the background, and to see the progress.
//
//	go run -C internal/test/e2e ./cmd/build
//
// It prints its progress to stderr and exits with 0 when all programs exist, else with
// 1. An interrupt or SIGTERM ends it and its compilers.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/cnikit/cnikit/internal/test/e2e/binaries"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal ends the process
	if _, err := binaries.Ensure(ctx, binaries.Options{Log: os.Stderr}); err != nil {
		fmt.Fprintln(os.Stderr, "build:", err)
		os.Exit(1)
	}
}
