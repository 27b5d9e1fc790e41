// Package dropin lets a chained plugin install itself behind any pod network. Call [Main] instead of [cni.Main], and
// run the same executable in a DaemonSet; "cnikit-init plugin" generates such a project.
//
// The installer never edits a conflist. It writes a drop-in, a file in the directory that is named after the network,
// which containerd 2.1 and CRI-O 1.33 append to the network's plugins. It needs Linux and write access to the runtime's
// two directories, but no capability, RBAC permission or socket. See [Ship a plugin] for the limits.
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

  install    add this CNI plugin to the node's pod network, and keep it there until stopped
  ready      fail with the reason unless the runtime has loaded the plugin
  uninstall  take the plugin out of the pod network

Run a command with -h to see its flags.
`

// Main is [cni.Main] for a plugin that is also its own installer. name is the plugin's type, and so the name of its
// executable on the node. A runtime passes no arguments; with arguments, Main runs one of these commands and exits:
//
//	install [-config JSON] [-conf-dir DIR] [-bin-dir DIR] [-status-file FILE]
//	ready [-status-file FILE]
//	uninstall [-wait] [-conf-dir DIR] [-status-file FILE]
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
// The exit code is 1 after a failure, and 2 for a wrong command line.
func Main(name string, h cni.Handler) {
	if len(os.Args) < 2 {
		cni.Main(h)
	}

	//nolint:forbidigo // a process starts here
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	code := newInstaller(name, h).execute(ctx, os.Args[1:], os.Stderr)
	stop()
	os.Exit(code)
}

// execute runs a command, and returns its exit code.
func (in *installer) execute(ctx context.Context, args []string, stderr io.Writer) int {
	flags := flag.NewFlagSet(in.name+" "+args[0], flag.ContinueOnError)
	flags.SetOutput(stderr)
	in.log = slog.New(slog.NewTextHandler(stderr, nil))

	// All commands accept the paths, so that a script can pass the same ones to each.
	flags.StringVar(&in.confDir, "conf-dir", "/etc/cni/net.d", "the runtime's `directory` of conflists")
	flags.StringVar(&in.binDir, "bin-dir", "/opt/cni/bin", "the runtime's `directory` of plugins")
	flags.StringVar(&in.statusFile, "status-file", "/run/"+in.name+".status", "the `file` that the command ready reads")

	var run func() error
	switch args[0] {
	case "install":
		config := flags.String("config", "{}", "the plugin's configuration, as a `JSON` object")
		run = func() error { return in.install(ctx, *config) }
	case "ready":
		run = in.checkReady
	case "uninstall":
		stay := flags.Bool("wait", false, "afterwards be ready and wait for SIGTERM, as a DaemonSet's pod must")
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
		if path := flags.Lookup(name).Value.String(); !filepath.IsAbs(path) {
			fmt.Fprintf(stderr, "-%s=%q: is not an absolute path; start it with a slash\n", name, path)
			return 2
		}
	}

	if err := run(); err != nil {
		fmt.Fprintln(stderr, err)
		return 1
	}
	return 0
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
