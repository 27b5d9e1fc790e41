package main

import (
	"bytes"
	"debug/elf"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	"github.com/google/go-containerregistry/pkg/v1/types"
)

const (
	agentName  = "cnikit-agent"
	pluginName = "cnikit-bridge" // contains every plugin
)

// imageConfig returns the settings of the network's image. The Dockerfile repeats them.
func imageConfig(version string) v1.Config {
	return v1.Config{
		Entrypoint: []string{"/bin/" + agentName},
		Env:        []string{"PATH=/bin"},
		Labels: map[string]string{
			"org.opencontainers.image.title":       "cnikit",
			"org.opencontainers.image.description": "The node agent and CNI plugins of the bridge + VXLAN network",
			"org.opencontainers.image.source":      "https://" + module,
			"org.opencontainers.image.licenses":    "Apache-2.0",
			"org.opencontainers.image.version":     version,
		},
	}
}

// writeImage writes the network's image for all architectures, from the programs that are built.
func (j *job) writeImage(file, name, version string) error {
	var images []platformImage
	for arch := range strings.SplitSeq(j.arch, ",") {
		files, err := j.imageFiles(arch)
		if err != nil {
			return err
		}
		layer, err := compressedLayer(files)
		if err != nil {
			return err
		}
		images = append(images, platformImage{name: name, arch: arch, config: imageConfig(version), layer: layer})
	}

	if err := writeImages(file, images); err != nil {
		return fmt.Errorf("write the image: %w", err)
	}
	return nil
}

// compressedLayer returns a layer whose digest also depends on the version of Go, which has the compressor.
func compressedLayer(files archive) (v1.Layer, error) {
	content, err := layerOf(files)
	if err != nil {
		return nil, err
	}

	open := func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(content)), nil }
	return tarball.LayerFromOpener(open, tarball.WithMediaType(types.OCILayer), tarball.WithCompressedCaching)
}

// imageFiles returns all that the image has: the agent, the plugins and the licenses.
func (j *job) imageFiles(arch string) (archive, error) {
	programs, err := j.nodePrograms(arch)
	if err != nil {
		return nil, err
	}
	licenses, err := j.licenseFiles(arch)
	if err != nil {
		return nil, err
	}

	files := archive{}
	for name, m := range programs {
		files["bin/"+name] = m
	}
	for name, m := range licenses {
		files["licenses/"+name] = m
	}
	return files, nil
}

// nodePrograms returns the agent, the executable of all plugins, and a link for each other plugin.
func (j *job) nodePrograms(arch string) (archive, error) {
	plugins, err := j.pluginNames()
	if err != nil {
		return nil, err
	}

	files := archive{}
	for _, name := range plugins {
		files[name] = member{link: pluginName}
	}

	for _, name := range []string{agentName, pluginName} {
		file := filepath.Join(j.bin(arch), name)
		content, err := os.ReadFile(file)
		if errors.Is(err, fs.ErrNotExist) {
			return nil, fmt.Errorf("PROGRAMS=%s: %w; build it there, or leave PROGRAMS out", j.programs, err)
		} else if err != nil {
			return nil, err
		}

		if err := checkProgram(content, arch); err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
		files[name] = member{content: content, mode: executableMode}
	}
	return files, nil
}

// pluginNames returns the types of the plugins. Each has a folder beside the agent's, so this module need not import
// the SDK to learn them.
func (j *job) pluginNames() ([]string, error) {
	folders, err := fs.Glob(os.DirFS(j.path(path.Dir(deployDir))), "cnikit-*")
	isOther := func(name string) bool { return name == agentName || name == "cnikit-lab" }
	return slices.DeleteFunc(folders, isOther), err
}

// licenseFiles returns our license, and those of the dependencies if they are beside the programs.
func (j *job) licenseFiles(arch string) (archive, error) {
	own, err := os.ReadFile(j.path("LICENSE"))
	if err != nil {
		return nil, err
	}
	files := archive{"LICENSE": {content: own}}

	others, err := os.ReadFile(filepath.Join(j.bin(arch), licensesFile))
	if errors.Is(err, fs.ErrNotExist) {
		return files, nil
	}
	files[licensesFile] = member{content: others}
	return files, err
}

// checkProgram returns an error if a program cannot run in an image without a C library.
func checkProgram(content []byte, arch string) error {
	f, err := elf.NewFile(bytes.NewReader(content))
	if err != nil {
		return errors.New("is not a Linux program; build it with GOOS=linux")
	}

	machines := map[string]elf.Machine{"amd64": elf.EM_X86_64, "arm64": elf.EM_AARCH64}
	if want, known := machines[arch]; known && f.Machine != want {
		return fmt.Errorf("is built for %v, not for %s; build it with GOARCH=%[2]s, or set ARCH", f.Machine, arch)
	}

	if slices.ContainsFunc(f.Progs, func(p *elf.Prog) bool { return p.Type == elf.PT_INTERP }) {
		return errors.New("is linked dynamically, and the image has no libraries; build it with CGO_ENABLED=0")
	}
	return nil
}
