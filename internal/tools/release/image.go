package main

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"

	"golang.org/x/mod/modfile"
	"golang.org/x/mod/semver"
)

const (
	module  = "github.com/cnikit/cnikit"
	pinsDir = "internal/tools/release/pins"

	agentPackage   = module + "/examples/bridge-vxlan/" + agentName
	pluginPackage  = module + "/examples/bridge-vxlan/" + pluginName
	sanityPackage  = module + "/cni/cnitest/cnisanity"
	kubectlPackage = module + "/examples/bridge-vxlan/kubectl-cnikit"

	architectures = "amd64,arm64" // of a release
)

// platform is the target of a build, in Go's names.
type platform struct{ os, arch string }

func (p platform) String() string { return p.os + "/" + p.arch }

// environ returns the go command's environment. It overrides the user's settings that would change a build.
func (p platform) environ(toolchain string) []string {
	return append(os.Environ(), "GOTOOLCHAIN="+toolchain, "GOFLAGS=-trimpath -buildvcs=false -mod=readonly",
		"GOOS="+p.os, "GOARCH="+p.arch, "GOAMD64=v1", "GOARM64=v8.0", "CGO_ENABLED=0",
		"GOWORK=off", "GOEXPERIMENT=", "GOFIPS140=off")
}

// builtImage is an image in a file.
type builtImage struct{ file, repository, tag string }

func (b builtImage) name() string { return b.repository + ":" + b.tag }

// image writes cnikit.tar and its chart, and pushes the image if a registry is named.
func (j *job) image(ctx context.Context) error {
	j.arch = cmp.Or(j.arch, j.defaultArch())
	image, err := j.buildImage(ctx)
	if err != nil {
		return err
	}

	if err := os.Rename(image.file, j.path("cnikit.tar")); err != nil {
		return err
	}
	image.file = j.path("cnikit.tar")
	fmt.Fprintf(j.stdout, "wrote cnikit.tar with the image %s\n", image.name())
	if err := j.writeChart(image); err != nil {
		return err
	}

	if j.registry == "" {
		return nil
	}
	return j.push(ctx, image)
}

func (j *job) defaultArch() string {
	if j.programs != "" {
		return runtime.GOARCH
	}
	return architectures
}

func (j *job) push(ctx context.Context, image builtImage) error {
	digest, err := push(ctx, image.file, image.name())
	if err == nil {
		fmt.Fprintf(j.stdout, "pushed %s@%s\n", image.name(), digest)
	}
	return err
}

// buildImage builds the programs of the image, and writes the image. Without a version, the tag follows the content,
// because a node does not pull a tag that it already has.
func (j *job) buildImage(ctx context.Context) (builtImage, error) {
	image := builtImage{
		file: filepath.Join(j.work, "image.tar"), repository: cmp.Or(j.registry, "localhost") + "/cnikit", tag: j.version,
	}
	if j.version != "" {
		if err := j.checkRelease(ctx); err != nil {
			return builtImage{}, err
		}
	}

	if slices.Contains(strings.Split(j.arch, ","), "") {
		return builtImage{}, fmt.Errorf("ARCH=%q: has an empty name; write it as %s", j.arch, architectures)
	}

	version := j.version
	if j.programs == "" {
		version = j.versionStamp(ctx)
		if err := j.buildPrograms(ctx); err != nil {
			return builtImage{}, err
		}
	}

	if image.tag == "" {
		sum, err := j.sumOfPrograms()
		if err != nil {
			return builtImage{}, err
		}
		image.tag = fmt.Sprintf("dev-%.12s", sum)
	}

	return image, j.writeImage(image.file, image.name(), version)
}

// buildPrograms builds the programs of the image. A release also gets the licenses of their dependencies.
func (j *job) buildPrograms(ctx context.Context) error {
	j.programs = filepath.Join(j.work, "bin")
	for arch := range strings.SplitSeq(j.arch, ",") {
		if err := j.compile(ctx, platform{"linux", arch}, j.bin(arch), agentPackage, pluginPackage); err != nil {
			return err
		}
	}

	if j.version == "" {
		return nil
	}
	return j.writeLicenses(ctx)
}

// checkRelease returns an error unless the clone can be released as j.version. A second call also fails if the clone
// has another commit by then.
func (j *job) checkRelease(ctx context.Context) error {
	switch major := semver.Major(j.version); {
	case semver.Canonical(j.version) != j.version || len(j.version) > 128: // the limit of an image's tag
		return fmt.Errorf("VERSION=%q: is not a version of a Go module; write it as v0.1.0 or v0.1.0-rc.1", j.version)
	case major != "v0" && major != "v1":
		return fmt.Errorf("VERSION=%s: Go accepts it only for a module path that ends in /%s; use v0 or v1",
			j.version, major)
	}

	head, err := j.output(ctx, "git", "rev-parse", "HEAD")
	if err != nil {
		return fmt.Errorf("VERSION=%s: needs a commit; build in a clone of the repository: %w", j.version, err)
	}
	j.commit = cmp.Or(j.commit, head)
	if j.commit != head {
		return fmt.Errorf("VERSION=%s: the commit has changed during the build; run it again", j.version)
	}

	changes, err := j.uncommittedChanges(ctx)
	if err != nil {
		return err
	}
	if changes != "" {
		return fmt.Errorf("VERSION=%s: the work tree has changes, so the release would not be reproducible; "+
			"commit them, or run \"git stash -u\":\n%s", j.version, changes)
	}

	tagged, err := j.output(ctx, "git", "rev-parse", "--verify", "--quiet", "refs/tags/"+j.version+"^{commit}")
	if err == nil && tagged != head {
		return fmt.Errorf("VERSION=%s: is the tag of commit %.12s, not of this one; check it out, or use a new version",
			j.version, tagged)
	}
	return nil
}

func (j *job) uncommittedChanges(ctx context.Context) (string, error) {
	return j.output(ctx, "git", "status", "--porcelain", "--untracked-files=normal")
}

// versionStamp returns the version that the programs print.
func (j *job) versionStamp(ctx context.Context) string {
	if j.version != "" {
		return j.version
	}

	commit, err := j.output(ctx, "git", "rev-parse", "HEAD")
	if err != nil {
		return "v0.0.0-dev" // sources without their history
	}

	stamp := fmt.Sprintf("v0.0.0-dev.g%.12s", commit)
	if changes, _ := j.uncommittedChanges(ctx); changes != "" {
		stamp += ".dirty"
	}
	return stamp
}

// bin returns the directory with the programs of an architecture. Several architectures each have a subdirectory.
func (j *job) bin(arch string) string {
	dir := j.programs
	if !filepath.IsAbs(dir) {
		dir = j.path(dir)
	}

	if arch == j.arch { // the only architecture
		return dir
	}
	return filepath.Join(dir, arch)
}

// compile builds packages into dir with the pinned Go and the pinned dependencies.
func (j *job) compile(ctx context.Context, p platform, dir string, packages ...string) error {
	stamp := j.versionStamp(ctx)
	modFile, toolchain, err := j.writeModule(ctx, stamp)
	if err != nil {
		return err
	}

	var names []string
	for _, name := range packages {
		names = append(names, filepath.Base(name))
	}
	fmt.Fprintf(j.stdout, "building %s %s for %s with %s\n", strings.Join(names, ", "), stamp, p, toolchain)

	args := []string{"build", "-C", pinsDir, "-modfile", modFile, "-ldflags=-s -w", "-o", dir + "/"}
	cmd := j.command(ctx, "go", append(args, packages...)...)
	cmd.Env = p.environ(toolchain)
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("build for %s: %w; if the messages above say that go.mod needs updating, run \"make tidy\"",
			p, err)
	}
	return nil
}

// writeModule writes a copy of the pins that requires the SDK at a version. Go records that version in each program,
// where the program itself, the agent's installer and image scanners read it.
func (j *job) writeModule(ctx context.Context, version string) (file, toolchain string, err error) {
	text, err := os.ReadFile(j.path(pinsDir + "/go.mod"))
	if err != nil {
		return "", "", err
	}
	pins, err := modfile.Parse(pinsDir+"/go.mod", text, nil)
	if err != nil {
		return "", "", err
	}

	toolchain, err = j.toolchain(ctx, pins)
	if err != nil {
		return "", "", err
	}

	if err := pins.AddRequire(module, version); err != nil {
		return "", "", err
	}
	file = filepath.Join(j.work, "pins.mod")
	if err := os.WriteFile(file, modfile.Format(pins.Syntax), 0o600); err != nil {
		return "", "", err
	}

	sums, err := os.ReadFile(j.path(pinsDir + "/go.sum"))
	if err != nil {
		return "", "", err
	}
	return file, toolchain, os.WriteFile(filepath.Join(j.work, "pins.sum"), sums, 0o600)
}

// toolchain returns the name of the Go that builds the programs: the pinned one, unless the user's GOTOOLCHAIN names a
// version, as in scripts/toolchain.sh.
func (j *job) toolchain(ctx context.Context, pins *modfile.File) (string, error) {
	setting, err := j.output(ctx, "go", "env", "GOTOOLCHAIN")
	if err != nil {
		return "", err
	}

	switch {
	case strings.HasPrefix(setting, "go"):
		version, err := j.output(ctx, "go", "-C", pinsDir, "env", "GOVERSION") // resolves a suffix such as +auto
		name, _, _ := strings.Cut(version, " ")
		return name, err
	case pins.Toolchain != nil:
		return pins.Toolchain.Name, nil
	}
	return "go" + pins.Go.Version, nil // Go omits an equal toolchain
}

// sumOfPrograms returns one checksum of the programs in the image.
func (j *job) sumOfPrograms() (string, error) {
	sum := sha256.New()
	for arch := range strings.SplitSeq(j.arch, ",") {
		programs, err := j.nodePrograms(arch)
		if err != nil {
			return "", err
		}
		sum.Write(programs[agentName].content)
		sum.Write(programs[pluginName].content)
	}
	return fmt.Sprintf("%x", sum.Sum(nil)), nil
}
