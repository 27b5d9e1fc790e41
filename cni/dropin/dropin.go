// Package dropin lets a plugin install itself: a chained plugin behind any pod network, and a main or IPAM plugin as an
// executable alone. Call [Main] instead of [cni.Main], and run the same executable in a DaemonSet; cnikit-init
// generates such projects.
//
// The installer never edits a conflist. It writes a drop-in, a file in the directory that is named after the network,
// which containerd 2.1 and CRI-O 1.33 append to the network's plugins. It needs Linux and write access to the runtime's
// two directories, but no RBAC permission or socket. See [Ship a plugin] for the limits.
//
// The generated DaemonSet's only capability is DAC_OVERRIDE, because another user may own those directories, as on
// Kubespray's nodes. The installer repairs its files, waits for a missing network, and follows a renamed one.
//
// The alternative to a drop-in is a plugin for the runtime's Node Resource Interface (NRI). It can reach running pods,
// but by default the runtime starts pods without one that is down or takes over two seconds. A drop-in runs for every
// pod, and gets the network's result.
//
// [Ship a plugin]: https://github.com/cnikit/cnikit/blob/main/docs/sdk/ship-a-plugin.md
package dropin

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/install"
)

const usage = `usage: %s COMMAND [FLAGS]

  install    install this CNI plugin on the node, and repair its files until stopped
  ready      check that the plugin is installed and usable, and print the reason if not
  uninstall  remove the plugin from the pod network

Run a command with -h to see its flags.
`

// Main is [cni.Main] for a plugin that is also its own installer. name is the plugin's type, and so the name of its
// executable on the node. A runtime passes no arguments; with arguments, Main runs one of these commands and exits:
//
//	install [-config JSON | -executable-only] [-conf-dir DIR] [-bin-dir DIR] [-status-file FILE]
//	ready [-status-file FILE]
//	uninstall [-wait] [-executable-only] [-conf-dir DIR] [-bin-dir DIR] [-status-file FILE]
//
// install first passes the configuration to the handler's STATUS, so the plugin must support CNI 1.1.0. If the
// configuration is invalid, it exits without a change; a plugin that is merely unavailable is installed. It then keeps
// the executable and the drop-in in place until SIGTERM, and leaves both behind.
//
// ready is the readiness probe. It fails with the cause until the runtime has read the drop-in.
//
// uninstall removes the drop-in, and refuses while an installer runs. The executable stays, because the runtime may be
// about to call it.
//
// -executable-only is for plugins that a conflist or a NetworkAttachmentDefinition names. It writes no drop-in, ignores
// -conf-dir, and works with any runtime and CNI version.
//
// The exit code is 1 after a failure, and 2 for a wrong command line.
func Main(name string, h cni.Handler) { MainWith(name, h, noPrerequisite{}) }

// A Prerequisite is something that a plugin needs on the node, such as the credentials of
// [github.com/cnikit/cnikit/cni/kubepod]. Its methods are called from one goroutine, and get the path at which the
// installer sees the node's copy of the executable.
type Prerequisite interface {
	// AddFlags adds flags to the command install.
	AddFlags(*flag.FlagSet)

	// Ensure is called every few seconds. Nothing is installed before its first success. Later errors make the
	// installer unready, but it still repairs its files.
	Ensure(ctx context.Context, executable string) error

	// Remove is called by uninstall, after the drop-in is gone. It succeeds if there is nothing to remove.
	Remove(executable string) error
}

type noPrerequisite struct{}

func (noPrerequisite) AddFlags(*flag.FlagSet)               {}
func (noPrerequisite) Ensure(context.Context, string) error { return nil }
func (noPrerequisite) Remove(string) error                  { return nil }

// MainWith is [Main] for a plugin with a prerequisite, which must not be nil.
func MainWith(name string, h cni.Handler, p Prerequisite) {
	if len(os.Args) < 2 {
		cni.Main(h)
	}

	in := newInstaller(name, h)
	in.prerequisite = p

	//nolint:forbidigo // a process starts here
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	code := in.execute(ctx, os.Args[1:], os.Stderr)
	stop()
	os.Exit(code)
}

// execute runs a command, and returns its exit code.
func (in *installer) execute(ctx context.Context, args []string, stderr io.Writer) int {
	flags := flag.NewFlagSet(in.name+" "+args[0], flag.ContinueOnError)
	flags.SetOutput(stderr)
	in.log = slog.New(slog.NewTextHandler(stderr, nil))

	// All commands accept these flags, so that a script can pass the same ones to each.
	flags.StringVar(&in.confDir, "conf-dir", "/etc/cni/net.d", "the runtime's `directory` of conflists")
	flags.StringVar(&in.binDir, "bin-dir", "/opt/cni/bin", "the runtime's `directory` of plugins")
	flags.StringVar(&in.statusFile, "status-file", "/run/"+in.name+".status", "the `file` that the command ready reads")
	flags.BoolVar(&in.executableOnly, "executable-only", false, "manage no drop-in, as for a main or IPAM plugin")

	var run func() error
	switch args[0] {
	case "install":
		config := flags.String("config", noConfig, "the plugin's configuration, as a `JSON` object")
		in.prerequisite.AddFlags(flags)
		run = func() error { return in.install(ctx, *config) }
	case "ready":
		run = in.checkReady
	case "uninstall":
		stay := flags.Bool("wait", false, "keep running until SIGTERM afterward, for use in a DaemonSet")
		run = func() error { return in.uninstall(ctx, *stay) }
	case "help", "-h", "-help", "--help":
		fmt.Fprintf(stderr, usage, in.name)
		return 0
	default:
		fmt.Fprintf(stderr, "unknown command %q\n"+usage, args[0], in.name)
		return 2
	}

	switch err := flags.Parse(args[1:]); {
	case errors.Is(err, flag.ErrHelp):
		return 0
	case err != nil:
		return 2
	case flags.NArg() > 0:
		fmt.Fprintf(stderr, "argument %q: is not a flag; quote a value that has spaces\n", flags.Arg(0))
		return 2
	}
	for _, name := range []string{"conf-dir", "bin-dir", "status-file"} {
		if err := resolvePath(flags.Lookup(name).Value); err != nil {
			fmt.Fprintf(stderr, "-%s: %v\n", name, err)
			return 2
		}
	}

	if err := run(); err != nil {
		fmt.Fprintln(stderr, err)
		return 1
	}
	return 0
}

// resolvePath makes the value of a flag absolute.
func resolvePath(value flag.Value) error {
	if value.String() == "" {
		return errors.New("is empty; set a path, or omit the flag")
	}

	path, err := filepath.Abs(value.String())
	if err != nil {
		return err
	}
	return value.Set(path)
}

// A status is the content of the status file.
type status struct {
	Ready  bool   `json:"ready"`
	Reason string `json:"reason,omitempty"`
}

// report logs and stores the status if it has changed. A nil cause means ready.
func (in *installer) report(cause error) error {
	now := status{Ready: true}
	if cause != nil {
		now = status{Reason: cause.Error()}
	}

	// The file decides, because a second installer may have replaced or removed it.
	content, _ := json.Marshal(now) // a boolean and a string always encode
	if present, _ := os.ReadFile(in.statusFile); bytes.Equal(present, content) {
		return nil
	}

	if now.Ready {
		in.log.Info("ready")
	} else {
		in.log.Info("not ready", "reason", cause)
	}

	if err := install.WriteFile(in.statusFile, install.File{Content: content}); err != nil {
		return fmt.Errorf("%w; set -status-file to a path in a writable directory", err)
	}
	return nil
}

// clearStatus keeps the next process from inheriting this one's readiness.
func (in *installer) clearStatus() { _ = os.Remove(in.statusFile) }

func (in *installer) checkReady() error {
	var last status
	content, err := os.ReadFile(in.statusFile)
	if err == nil {
		err = json.Unmarshal(content, &last)
	}
	if err != nil {
		return fmt.Errorf("the installer has not reported yet, or uses another -status-file: %w", err)
	}

	if !last.Ready {
		return errors.New(last.Reason)
	}
	return nil
}
