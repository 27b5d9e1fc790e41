package cli

import (
	"context"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/internal/wait"
)

const (
	// signalEcho is the time in which a repeated signal counts as the same one. timeout(1) sends its signal to the
	// command and then to the process group.
	signalEcho = 100 * time.Millisecond

	// exitGrace is the time that a read-only command gets to stop its plugins and report the interruption.
	exitGrace = 250 * time.Millisecond
)

// UntilSignal returns a context that ends on SIGINT or SIGTERM. A second signal kills the process.
func UntilSignal(parent context.Context) context.Context {
	ctx, stop := signal.NotifyContext(parent, os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, func() {
		wait.Sleep(parent, signalEcho)
		stop()
	})
	return ctx
}

// exitIfBusy calls p.Exit unless done is called within exitGrace of the end of ctx. It prints nothing, because the
// command may be blocked on its output.
func (p Program) exitIfBusy(ctx context.Context) (done func()) {
	busy, done := context.WithCancel(context.WithoutCancel(ctx))
	context.AfterFunc(ctx, func() {
		if wait.Sleep(busy, exitGrace) {
			p.Exit(ExitFailed)
		}
	})
	return done
}
