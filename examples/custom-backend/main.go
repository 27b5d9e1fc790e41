// Command custom-backend is a node agent with its own backend, package gateways, for nodes on
// one link. It reads the nodes from a file (see package overlay/file) and routes their Pod CIDRs:
//
//	custom-backend NAME FILE
//	custom-backend cleanup
package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	"github.com/cnikit/cnikit/examples/custom-backend/gateways"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/reconcile"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	if err := run(ctx, os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string) error {
	backend := gateways.New()
	switch {
	case len(args) == 1 && args[0] == "cleanup":
		return backend.Cleanup(ctx)
	case len(args) != 2:
		return errors.New("usage: custom-backend NAME FILE, or custom-backend cleanup")
	}

	log := slog.Default()
	return overlay.Run(ctx, file.New(args[1], file.Options{Log: log}), backend, overlay.RunOptions{
		Tracker: overlay.TrackerOptions{
			Local:      overlay.Local{NodeName: args[0]},
			OnProblems: func(problems []overlay.Problem) { log.Warn("problems changed", "now", problems) },
		},
		Engine: reconcile.Options{Log: log},
	})
}
