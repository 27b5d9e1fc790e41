// Command janitor waits for the end of its standard input, which ends with the process
// that runs a cluster. Then it removes the traces of ended clusters, below a directory and
// in the cgroup hierarchies:
//
//	janitor DIR
package main

import (
	"context"
	"fmt"
	"io"
	"os"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster/home"
)

func main() {
	_, _ = io.Copy(io.Discard, os.Stdin) // an error is an end, too
	if err := home.Sweep(context.Background(), os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "janitor:", err)
		os.Exit(1)
	}
}
