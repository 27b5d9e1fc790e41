// Command release builds, pushes and installs the bridge + VXLAN network. The targets release, image and deploy of the
// Makefile run it at the root of a clone. Its flags are their variables, and errors use the names of the variables.
//
//	release dist FLAGS                 writes the files of a release to dist/
//	release image FLAGS                writes cnikit.tar, and pushes it if a registry is named
//	release deploy FLAGS [-- HELM...]  installs the network into the cluster of the current kubeconfig, and tests it
//	release push FILE IMAGE            pushes an image file, and prints the digest
//	release licenses PACKAGE...        prints the licenses of their dependencies, for the Dockerfile
//
// docs/run/install.md lists the variables. dist needs VERSION. Without REGISTRY, the image is localhost/cnikit, and is
// not pushed. Without ARCH, image builds for amd64 and arm64, or with PROGRAMS for this machine. deploy keeps the
// earlier Helm values except uninstall, and skips its test after an uninstall or during an OnDelete rollout.
//
// It reads the credentials of registries from the files of "docker login" and "podman login".
//
// The e2e tier uses three more commands:
//
//	release registry ADDRESS                serves an empty registry on loopback, and prints its address
//	release pack CLONE PROGRAMS IMAGE FILE  writes the image under any name, from programs that are built
//	release assemble LIST FILE              writes the images that a JSON file describes
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
)

func main() {
	//nolint:forbidigo // the program's own
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, ".", os.Args[1:], os.Stdout, os.Stderr)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "release:", err)
		os.Exit(1)
	}
}

// job is one run of a command that builds.
type job struct {
	root           string // of the clone
	work           string // a directory for this run
	commit         string // set by checkRelease
	stdout, stderr io.Writer

	version   string
	registry  string
	arch      string // comma-separated
	programs  string // a directory with built programs
	namespace string
	values    string // a file for helm
	helmFlags []string
	skipTest  bool
}

func run(ctx context.Context, root string, args []string, stdout, stderr io.Writer) error {
	j := &job{stdout: stdout, stderr: stderr}
	builds := map[string]func(context.Context) error{"dist": j.dist, "image": j.image, "deploy": j.deploy}
	switch {
	case len(args) == 3 && args[0] == "push":
		digest, err := push(ctx, args[1], args[2])
		if err == nil {
			fmt.Fprintln(stdout, digest)
		}
		return err
	case len(args) == 2 && args[0] == "registry":
		return serve(ctx, args[1], stdout)
	case len(args) == 5 && args[0] == "pack":
		built := &job{root: args[1], programs: args[2], arch: runtime.GOARCH}
		return built.writeImage(args[4], args[3], "")
	case len(args) == 3 && args[0] == "assemble":
		return assemble(args[1], args[2])
	case len(args) > 1 && args[0] == "licenses":
		return j.printLicenses(ctx, args[1:])
	case len(args) == 0 || builds[args[0]] == nil:
		return errors.New("usage: release dist|image|deploy FLAGS, release push FILE IMAGE, " +
			"release licenses PACKAGE...; the package comment has the commands for tests")
	}

	if err := j.parseFlags(args[0], args[1:]); err != nil {
		return err
	}
	if err := j.createWorkDir(root); err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(j.work) }()

	return builds[args[0]](ctx)
}

func (j *job) parseFlags(command string, args []string) error {
	f := flag.NewFlagSet(command, flag.ContinueOnError)
	f.SetOutput(j.stderr)
	f.StringVar(&j.version, "version", "", "VERSION of the programs, and tag of the image")
	f.StringVar(&j.registry, "registry", "", "REGISTRY and path; the image is REGISTRY/cnikit")
	if command != "dist" {
		f.StringVar(&j.arch, "arch", "", "ARCH of the nodes, comma-separated")
		f.StringVar(&j.programs, "programs", "", "directory with built PROGRAMS; with several ARCH, a subdirectory for each")
	}
	if command == "deploy" {
		f.StringVar(&j.namespace, "namespace", "kube-system", "NAMESPACE of the agents")
		f.StringVar(&j.values, "values", "", "file with VALUES of the chart")
		f.Func("skip-test", "SKIP_TEST: yes skips the network test", func(value string) error {
			j.skipTest = value == "yes"
			if !j.skipTest && value != "" && value != "no" {
				return errors.New("set SKIP_TEST to yes or no")
			}
			return nil
		})
	}

	if err := f.Parse(args); err != nil {
		return err
	}
	j.helmFlags = f.Args()
	if command != "deploy" && f.NArg() > 0 {
		return fmt.Errorf("argument %q: is not a flag; see -help", f.Arg(0))
	}

	j.registry = strings.TrimRight(j.registry, "/")
	return checkRegistry(j.registry)
}

// createWorkDir creates the directory for this run. It is in the clone, so that a rename can move the results
// into place.
func (j *job) createWorkDir(root string) (err error) {
	if j.root, err = filepath.Abs(root); err != nil {
		return err
	}
	if _, err := os.Stat(j.path(pinsDir)); err != nil {
		return fmt.Errorf("%w; run the command at the root of the repository", err)
	}

	if err := os.MkdirAll(j.path(".cache"), 0o755); err != nil {
		return err
	}
	j.work, err = os.MkdirTemp(j.path(".cache"), "release-")
	return err
}

// path returns the absolute path of a file of the clone.
func (j *job) path(name string) string { return filepath.Join(j.root, name) }

// command prepares a program that runs at the root of the clone, and whose output the user sees.
func (j *job) command(ctx context.Context, program string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Dir = j.root
	cmd.Stdout, cmd.Stderr = j.stdout, j.stderr
	return cmd
}

// output runs a program, and returns its standard output without the last line break. An error includes its stderr.
func (j *job) output(ctx context.Context, program string, args ...string) (string, error) {
	var messages strings.Builder
	cmd := j.command(ctx, program, args...)
	cmd.Stdout, cmd.Stderr = nil, &messages

	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s %s: %s", filepath.Base(program), strings.Join(args, " "),
			strings.TrimSpace(err.Error()+"\n"+messages.String()))
	}
	return strings.TrimRight(string(out), "\n"), nil
}
