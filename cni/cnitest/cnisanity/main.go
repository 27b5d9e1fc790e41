// Command cnisanity checks a CNI plugin, in any language, against the specification, and
// checks its cleanup after faults of its environment.
//
//	cnisanity -plugin PATH [-conf FILE] [flags]
//
// Well-known types need no configuration. The command prints each broken rule, the
// observation, and the fix. The exit status is 0 if the plugin meets all "must" rules, 1
// if it does not, 2 if it could not be examined.
//
// The plugin runs in network namespaces that are created for it. It sees empty directories
// /run, /tmp, /var/lib, /var/log and /var/tmp, a /sys with only the devices of that
// network, and only its own processes; its mounts are private, and its processes are ended.
// (If a sandbox covers parts of /proc, the plugin sees the processes of the machine, and
// only the processes in its network namespaces are ended.) The plugin shares everything
// else with the machine: other directories (/etc, /opt), kernel modules, and settings
// outside net. Root is not needed: without root, the command uses a user namespace, and the
// plugin has only the privileges of the user. Examine an untrusted plugin in this way, or on a
// machine of its own.
//
// Package cnitest contains the cases, and runs them in a Go test.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"syscall"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// These are the exit statuses.
const (
	exitKept   = 0
	exitBroken = 1
	exitUnable = 2
)

func main() {
	if builtin(filepath.Base(os.Args[0])) {
		cni.Main(plugin.Plugin().Handler())
		return
	}

	//nolint:forbidigo // the program's own
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	status := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(status)
}

func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	o, err := parseOptions(args, stderr)
	if errors.Is(err, flag.ErrHelp) {
		return exitKept
	}

	status := exitKept
	if err == nil {
		status, err = o.run(ctx, args, stdout, stderr)
	}
	if err != nil {
		fmt.Fprintf(stderr, "cnisanity: %v\n", err)
		return exitUnable
	}
	return status
}

// child is this command, re-executed in new namespaces. It gets the configuration on standard
// input, because the original source may be readable only once.
type child struct {
	args           []string
	config         []byte
	stdout, stderr io.Writer
}

// run does what the flags ask for, and returns the exit status. To examine a plugin it runs in up to three processes:
// the original creates the namespaces, its child is their init process, and the last one runs the cases.
func (o *options) run(ctx context.Context, args []string, stdout, stderr io.Writer) (int, error) {
	if o.version {
		return exitKept, writeVersion(stdout)
	}
	if o.list {
		return exitKept, o.writeList(stdout)
	}

	target, err := o.target()
	if err != nil {
		return exitUnable, err
	}

	again := child{args: args, config: target.Config, stdout: stdout, stderr: stderr}
	switch {
	case !isIsolated():
		return again.enter(ctx)
	case isInit():
		return again.runInit(ctx)
	}
	return o.examine(ctx, target, stdout, stderr)
}

// writeVersion prints the version of the module, which a release and "go install" record.
func writeVersion(w io.Writer) error {
	version := "(devel)"
	if info, ok := debug.ReadBuildInfo(); ok {
		version = info.Main.Version
	}
	_, err := fmt.Fprintf(w, "cnisanity %s %s %s/%s\n", version, runtime.Version(), runtime.GOOS, runtime.GOARCH)
	return err
}
