// Command release builds, pushes and installs the bridge + VXLAN network. "make release" and "make deploy" run it.
//
//	release push FILE IMAGE    pushes an image file of mkimage or of a release, and prints the digest
//	release registry ADDRESS   serves an empty registry on loopback for tests, and prints its address
//
// It reads the credentials of registries from the files of "docker login" and "podman login".
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
)

func main() {
	//nolint:forbidigo // the program's own
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Args[1:], os.Stdout)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "release:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string, stdout io.Writer) error {
	switch {
	case len(args) == 3 && args[0] == "push":
		digest, err := push(ctx, args[1], args[2])
		if err == nil {
			fmt.Fprintln(stdout, digest)
		}
		return err
	case len(args) == 2 && args[0] == "registry":
		return serve(ctx, args[1], stdout)
	}
	return errors.New("usage: release push FILE IMAGE | registry ADDRESS")
}
