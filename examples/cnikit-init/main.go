// Command cnikit-init starts a project: a Go module with code, tests, a README, a Makefile and a CI workflow, and with
// a Dockerfile and a manifest if it runs on a cluster.
//
//	go run github.com/cnikit/cnikit/examples/cnikit-init@main KIND MODULE [DIR]
//
// KIND is plugin, main-plugin, network, secondary-network or extension. MODULE is the path of the new module, such as
// example.com/acme/mynet. Its last element gives the project its name, which is the default of DIR. That folder may
// have the files of a new repository, such as a license and a README. None of them is changed.
//
// The code is a copy of an example from the same version of cnikit, and the project requires that version. If the
// command is built in a clone, the project uses the clone through a replace directive. The other dependencies start
// at the versions in cnikit's released programs, as far as the installed Go can build them.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
)

const usage = `usage: cnikit-init KIND MODULE [DIR]

KIND    plugin             a chained CNI plugin that installs itself behind any pod network
        main-plugin        a CNI plugin that creates the pod's interface
        network            a pod network for Kubernetes, with its own backend and NetworkPolicy
        secondary-network  isolated layer 2 networks for Multus, beside any pod network
        extension          an eBPF hook for the pods of a running network
MODULE  the path of the new Go module, such as example.com/acme/mynet; its last element names the project
DIR     a new or empty folder, or a new repository; default: the name
`

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := execute(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

// execute returns the exit code.
func execute(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	has := func(words ...string) bool {
		return slices.ContainsFunc(args, func(arg string) bool { return slices.Contains(words, arg) })
	}
	if has("-h", "-help", "--help") {
		fmt.Fprint(stdout, usage)
		return 0
	}
	if len(args) < 2 || len(args) > 3 || has("") {
		fmt.Fprint(stderr, usage)
		return 2
	}

	if err := generate(ctx, args, stdout); err != nil {
		fmt.Fprintln(stderr, "cnikit-init:", err)
		return 1
	}
	return 0
}

// generate writes a new project and prints the next steps. args are the kind, the module path and, optionally, the
// folder.
func generate(ctx context.Context, args []string, stdout io.Writer) error {
	p, err := newProject(args[0], args[1])
	if err != nil {
		return err
	}

	p.Dir = p.Name
	if len(args) == 3 {
		p.Dir = args[2]
	}
	if err := p.inspectDir(); err != nil {
		return err
	}

	if p.Source, err = findSource(ctx); err != nil {
		return err
	}

	// The go command may fail or be interrupted, so assemble the project in a temporary folder.
	stage, err := os.MkdirTemp("", "cnikit-init-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(stage) }()

	fmt.Fprintf(stdout, "Creating %s and downloading its dependencies...\n", p.Module)
	if err := p.write(ctx, stage); err != nil {
		return fmt.Errorf("%w\nnothing was written to %s", err, p.Dir)
	}
	if err := publish(stage, p.Dir); err != nil {
		return err
	}

	return p.render(stdout, "next-steps.tmpl")
}

// inspectDir accepts a missing folder, an empty one and a new repository, to whose files the project's give way.
func (p *project) inspectDir() error {
	dir := p.Dir
	if strings.HasPrefix(dir, "-") {
		return fmt.Errorf("folder %q: looks like a flag, and there are none; write ./%s if you mean a folder", dir, dir)
	}
	if info, err := os.Stat(dir); err == nil && !info.IsDir() {
		return fmt.Errorf("folder %q: is a file; name a new or empty folder as the third argument", dir)
	}

	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w; name a new or empty folder as the third argument", err)
	}

	ofRepository := regexp.MustCompile(`^(\.git.*|\.idea|\.vscode|\.editorconfig|\.ds_store|.*\.md|` +
		`(readme|(un)?licen[cs]e|copying|notice|authors|(code)?owners)([.-].*)?)$`)
	for _, entry := range entries {
		switch name := strings.ToLower(entry.Name()); {
		case !ofRepository.MatchString(name), filepath.Ext(name) == ".go":
			return fmt.Errorf("folder %q: already has %s; name a new or empty folder as the third argument",
				dir, entry.Name())
		case strings.HasPrefix(name, "readme"):
			p.Readme = "GETTING-STARTED.md"
		case name == ".gitignore":
			p.HasGitignore = true
		}
	}
	return nil
}

// publish copies all of the project to dir, or none of it. A rename would not do, because dir may be the working
// directory, have a repository, or be on another file system.
func publish(stage, dir string) error {
	var added []string
	err := fs.WalkDir(os.DirFS(stage), ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}

		path := filepath.Join(dir, name)
		_, err = os.Lstat(path)
		if errors.Is(err, fs.ErrNotExist) {
			added = append(added, path)
			return nil
		}
		if err == nil && !entry.IsDir() {
			return fmt.Errorf("folder %q: already has %s; move it away, or name a new or empty folder", dir, name)
		}
		return err
	})
	if err != nil {
		return err
	}

	if err := os.CopyFS(dir, os.DirFS(stage)); err != nil {
		for _, path := range slices.Backward(added) {
			_ = os.Remove(path)
		}
		return fmt.Errorf("write folder %q: %w", dir, err)
	}
	return nil
}
