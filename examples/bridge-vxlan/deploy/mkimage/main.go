// Command mkimage builds the image of the example's DaemonSet as a tar file for `ctr images
// import`, `docker load` and `podman load`. The image has only the node agent, the executable of
// all plugins, a link for each plugin, and the license. mkimage needs Go, but no container engine.
//
//	go run ./examples/bridge-vxlan/deploy/mkimage -o cnikit.tar
//
// The same sources and the same Go version give the same bytes, unless -newest finds newer
// dependencies. With -bin it uses programs that are already built, and adds a file THIRD_PARTY_LICENSES
// that is beside them. "make image" builds them with the pinned dependencies of a release, and then runs mkimage.
package main

import (
	"cmp"
	"context"
	_ "embed"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/signal"
	"path"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"

	"github.com/cnikit/cnikit/examples/bridge-vxlan/deploy/image"
)

// license is a copy of the repository's file, which "make manifests" updates.
//
//go:embed LICENSE
var license string

// otherLicenses is the optional file with the licenses of the programs' dependencies.
const otherLicenses = "THIRD_PARTY_LICENSES"

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := command(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

// command is the whole program; it returns the exit code.
func command(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	err := run(ctx, args, stdout, stderr)
	if err == nil || errors.Is(err, flag.ErrHelp) {
		return 0
	}
	fmt.Fprintln(stderr, "mkimage:", err)
	return 1
}

// options are the flags.
type options struct {
	out     string
	ref     string
	arch    string
	bin     string
	version string
	newest  bool
}

func run(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	o, err := parse(args, stdout)
	if err != nil {
		return err
	}

	if o.bin == "" {
		o.version = cmp.Or(o.version, describeCommit(ctx))
		if o.bin, err = os.MkdirTemp("", "cnikit-image-"); err != nil {
			return err
		}
		defer func() { _ = os.RemoveAll(o.bin) }()
		if err := build(ctx, o, stderr); err != nil {
			return err
		}
	}

	var images []image.Image
	for _, one := range o.platforms() {
		if err := checkPrograms(one.bin, one.arch); err != nil {
			return err
		}
		images = append(images, imageOf(one))
	}

	if o.out == "-" {
		return image.WriteAll(stdout, images...)
	}
	return writeFile(o.out, images...)
}

// platforms returns the options for each architecture.
func (o options) platforms() (all []options) {
	for arch := range strings.SplitSeq(o.arch, ",") {
		one := o
		one.arch = arch
		if arch != o.arch { // with several architectures, each has a subdirectory
			one.bin = filepath.Join(o.bin, arch)
		}
		all = append(all, one)
	}
	return all
}

// parse returns the options. If the arguments ask for help, it writes the help to help and returns
// [flag.ErrHelp].
func parse(args []string, help io.Writer) (options, error) {
	var o options
	f := flag.NewFlagSet("mkimage", flag.ContinueOnError)
	f.SetOutput(io.Discard)
	f.StringVar(&o.out, "o", "cnikit.tar", "`file` to write; -: standard output")
	f.StringVar(&o.ref, "ref", "localhost/cnikit:dev", "`name` of the image: registry, path and tag")
	f.StringVar(&o.arch, "arch", runtime.GOARCH, "`architecture` of the nodes, as Go names it; several with commas")
	f.StringVar(&o.bin, "bin", "",
		"`directory` with built programs, for several architectures in a subdirectory for each; empty: build them")
	f.StringVar(&o.version, "version", "",
		"`text` that the programs print as their version (default: the commit of the clone)")
	f.BoolVar(&o.newest, "newest", false, "build with the newest dependencies, not with the lowest ones that go.mod names")

	switch err := f.Parse(args); {
	case errors.Is(err, flag.ErrHelp):
		fmt.Fprintln(help, "Usage: mkimage [flags]")
		f.SetOutput(help)
		f.PrintDefaults()
		return o, err
	case err != nil:
		return o, fmt.Errorf("%w; see -help", err)
	case f.NArg() > 0:
		return o, fmt.Errorf("argument %q: is not a flag; see -help", f.Arg(0))
	case o.newest && o.bin != "":
		return o, errors.New("-newest: has no meaning with -bin; leave out one of the two")
	case o.arch != "" && slices.Contains(strings.Split(o.arch, ","), ""):
		return o, fmt.Errorf("-arch=%q: has an empty name; write it as amd64,arm64", o.arch)
	}
	return o, nil
}

// imageOf lays out the image for one architecture: the programs in o.bin, their symlinks and the licenses.
func imageOf(o options) image.Image {
	i := image.Image{
		Ref: o.ref, Architecture: o.arch, Compress: true,
		Entrypoint: []string{imageDir + agent}, Env: []string{"PATH=" + path.Dir(imageDir)}, Links: map[string]string{},
		Files: []image.File{{Path: "/licenses/LICENSE", Mode: 0o644, Content: []byte(license)}},
		Labels: map[string]string{
			"org.opencontainers.image.title":       "cnikit",
			"org.opencontainers.image.description": "The node agent and CNI plugins of the bridge + VXLAN network",
			"org.opencontainers.image.source":      "https://github.com/cnikit/cnikit",
			"org.opencontainers.image.licenses":    "Apache-2.0",
			"org.opencontainers.image.version":     o.version,
		},
	}

	for _, name := range links() {
		i.Links[imageDir+name] = plugin
	}
	for _, name := range programs() {
		i.Files = append(i.Files, image.File{Path: imageDir + name, From: filepath.Join(o.bin, name)})
	}

	others := filepath.Join(o.bin, otherLicenses)
	if _, err := os.Stat(others); !errors.Is(err, fs.ErrNotExist) {
		i.Files = append(i.Files, image.File{Path: "/licenses/" + otherLicenses, Mode: 0o644, From: others})
	}
	return i
}

// writeFile replaces the file only if the new content is complete.
func writeFile(name string, images ...image.Image) (err error) {
	f, err := os.CreateTemp(filepath.Dir(name), ".mkimage-")
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			_ = f.Close()
			_ = os.Remove(f.Name())
		}
	}()

	if err := image.WriteAll(f, images...); err != nil {
		return err
	}
	if err := errors.Join(f.Chmod(0o644), f.Sync(), f.Close()); err != nil {
		return err
	}
	return os.Rename(f.Name(), name)
}
