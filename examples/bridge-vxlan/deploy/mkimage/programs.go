package main

import (
	"cmp"
	"context"
	"debug/elf"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
)

const (
	agent    = "cnikit-agent"
	plugin   = "cnikit-bridge" // contains every plugin
	imageDir = "/bin/"         // directory of the programs in the image
	source   = "github.com/cnikit/cnikit/examples/bridge-vxlan/"
)

// programs returns the names of the executables, which are also the names of their folders.
func programs() []string { return []string{agent, plugin} }

// links returns the names of the plugins that are links to the common executable.
func links() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(plugins.All())), func(name string) bool { return name == plugin })
}

// build builds the programs into o.bin, without cgo and without paths of this machine.
func build(ctx context.Context, o options, stderr io.Writer) error {
	args := []string{
		"build", "-trimpath", "-buildvcs=false",
		fmt.Sprintf("-ldflags=-s -w -X 'main.version=%s' -X '%splugins.version=%[1]s'", o.version, source),
	}
	if o.newest {
		if err := upgrade(ctx, o.bin, stderr); err != nil {
			return fmt.Errorf("-newest: %w; if the messages above ask for a newer Go, install it or name it in GOTOOLCHAIN", err)
		}
		args = append(args, "-mod=mod", "-modfile", filepath.Join(o.bin, "go.mod"))
	}

	for _, one := range o.platforms() {
		for _, name := range programs() {
			out := filepath.Join(one.bin, name)
			if _, err := goTool(ctx, one.arch, stderr, append(args, "-o", out, source+name)...); err != nil {
				return fmt.Errorf("build %s: %w; its messages are above, and -bin takes programs that were built elsewhere",
					name, err)
			}
		}
	}
	return nil
}

// upgrade writes copies of go.mod and go.sum to dir, with the newest direct dependencies. Indirect ones follow
// as needed, because their newest versions need not fit together.
func upgrade(ctx context.Context, dir string, stderr io.Writer) error {
	root, err := goTool(ctx, "", stderr, "list", "-m", "-f", "{{.Dir}}")
	if err != nil {
		return err
	}
	for _, name := range []string{"go.mod", "go.sum"} {
		content, err := os.ReadFile(filepath.Join(root, name))
		if err = cmp.Or(err, os.WriteFile(filepath.Join(dir, name), content, 0o600)); err != nil {
			return err
		}
	}

	direct, err := goTool(ctx, "", stderr, "list", "-m", "-f",
		"{{if not (or .Main .Indirect)}}{{.Path}}@latest{{end}}", "all")
	if err != nil {
		return err
	}
	modfile := "-modfile=" + filepath.Join(dir, "go.mod")
	if _, err := goTool(ctx, "", stderr, append([]string{"get", modfile}, strings.Fields(direct)...)...); err != nil {
		return err
	}

	// Fail here if Go is too old for the new dependencies, because -modfile doesn't select a toolchain.
	_, err = goTool(ctx, "", stderr, "list", "-m", modfile)
	return err
}

func goTool(ctx context.Context, arch string, stderr io.Writer, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, "go", args...)
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0", "GOOS=linux", "GOARCH="+arch)
	cmd.Stderr = stderr
	out, err := cmd.Output()
	return strings.TrimSpace(string(out)), err
}

// describeCommit names the checked-out commit, by its tag if it has one. Outside a clone it returns "".
func describeCommit(ctx context.Context) string {
	out, _ := exec.CommandContext(ctx, "git", "describe", "--tags", "--always", "--dirty", "--abbrev=12").Output()
	return strings.TrimSpace(string(out))
}

func checkPrograms(dir, arch string) error {
	for _, name := range programs() {
		path := filepath.Join(dir, name)
		if err := checkProgram(path, arch); errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("-bin=%s: lacks %s; build all of %q there", dir, name, programs())
		} else if err != nil {
			return fmt.Errorf("%s: %w", path, err)
		}
	}
	return nil
}

// checkProgram returns an error if a program cannot run in an image without a C library.
func checkProgram(path, arch string) error {
	f, err := elf.Open(path)
	var unread *fs.PathError
	switch {
	case errors.As(err, &unread):
		return err
	case err != nil: // also if the file is too short
		return errors.New("is not a Linux program; build it with GOOS=linux")
	}
	defer f.Close() //nolint:errcheck // nothing was written

	machines := map[string]elf.Machine{"amd64": elf.EM_X86_64, "arm64": elf.EM_AARCH64}
	if want, known := machines[arch]; known && f.Machine != want {
		return fmt.Errorf("is built for %v, not for %s; build it with GOARCH=%s, or name its architecture by -arch",
			f.Machine, arch, arch)
	}

	for _, p := range f.Progs {
		if p.Type == elf.PT_INTERP {
			return errors.New("is linked dynamically, and the image has no libraries; build it with CGO_ENABLED=0")
		}
	}
	return nil
}
