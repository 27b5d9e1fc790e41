package main

import (
	"context"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

const (
	licensesFile = "THIRD_PARTY_LICENSES" // beside the programs

	licensesIntro = "cnikit's programs contain code from these modules, and from Go's standard library,\n" +
		"which has the same license as golang.org/x/sys.\n"
)

var licenseName = regexp.MustCompile(`(?i)^(licen[cs]e|copying|notice|patents)([.-].*)?$`)

// dependency is a package of another module that is linked into a program.
type dependency struct{ module, pkg, dir string }

// writeLicenses writes the dependencies' licenses and notices beside the programs of each architecture, because most
// licenses must accompany a binary. One text covers all programs, so that several archives can share a directory.
func (j *job) writeLicenses(ctx context.Context) error {
	var linked []dependency
	for _, e := range j.executables() {
		dependencies, err := j.dependenciesOf(ctx, e)
		if err != nil {
			return err
		}
		linked = append(linked, dependencies...)
	}

	all, err := joinLicenses(linked)
	if err != nil {
		return err
	}

	for arch := range strings.SplitSeq(j.arch, ",") {
		if err := os.WriteFile(filepath.Join(j.bin(arch), licensesFile), all, 0o600); err != nil {
			return err
		}
	}
	return nil
}

// printLicenses prints that text for packages of the module in the current directory.
func (j *job) printLicenses(ctx context.Context, packages []string) error {
	linked, err := listDependencies(j.command(ctx, "go", "list"), packages...)
	if err != nil {
		return err
	}
	all, err := joinLicenses(linked)
	if err != nil {
		return err
	}

	_, err = j.stdout.Write(all)
	return err
}

func joinLicenses(dependencies []dependency) ([]byte, error) {
	texts := map[string][]byte{}
	for _, d := range dependencies {
		found, err := d.licenses()
		if err != nil {
			return nil, err
		}
		maps.Copy(texts, found)
	}

	all := []byte(licensesIntro)
	for _, name := range slices.Sorted(maps.Keys(texts)) {
		all = fmt.Appendf(all, "\n==> %s <==\n\n%s", name, texts[name])
	}
	return all, nil
}

func (j *job) dependenciesOf(ctx context.Context, e executable) ([]dependency, error) {
	modFile, toolchain, err := j.writeModule(ctx, j.version)
	if err != nil {
		return nil, err
	}

	cmd := j.command(ctx, "go", "list", "-C", pinsDir, "-modfile", modFile)
	cmd.Env = e.platform.environ(toolchain)
	return listDependencies(cmd, e.pkg)
}

// listDependencies completes and runs a "go list" command.
func listDependencies(cmd *exec.Cmd, packages ...string) ([]dependency, error) {
	const format = "{{if .Module}}{{.Module.Path}} {{.ImportPath}} {{.Dir}}{{end}}"
	cmd.Args = slices.Concat(cmd.Args, []string{"-deps", "-f", format}, packages)
	cmd.Stdout = nil
	list, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("list the dependencies of %s: %w", strings.Join(packages, ", "), err)
	}

	var dependencies []dependency
	for line := range strings.Lines(string(list)) {
		fields := strings.SplitN(strings.TrimSpace(line), " ", 3)
		if fields[0] != module {
			dependencies = append(dependencies, dependency{module: fields[0], pkg: fields[1], dir: fields[2]})
		}
	}
	return dependencies, nil
}

// licenses returns the license files from the package's directory up to the module's root, by import path and name.
// Code that a module has forked keeps its own license in a subdirectory.
func (d dependency) licenses() (map[string][]byte, error) {
	texts := map[string][]byte{}
	for pkg, dir := d.pkg, d.dir; strings.HasPrefix(pkg, d.module); pkg, dir = path.Dir(pkg), filepath.Dir(dir) {
		entries, err := os.ReadDir(dir)
		if err != nil {
			return nil, err
		}

		for _, entry := range entries {
			name := entry.Name()
			if entry.IsDir() || path.Ext(name) == ".go" || !licenseName.MatchString(name) {
				continue
			}
			if texts[path.Join(pkg, name)], err = os.ReadFile(filepath.Join(dir, name)); err != nil {
				return nil, err
			}
		}
	}

	if len(texts) == 0 {
		return nil, fmt.Errorf("module %s: has no license file; pin a version that has one, or replace it", d.module)
	}
	return texts, nil
}
