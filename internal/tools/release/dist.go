package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	v1 "github.com/google/go-containerregistry/pkg/v1"
)

// dist writes the files of a release. It replaces the directory only when all of them are complete.
func (j *job) dist(ctx context.Context) error {
	if j.version == "" {
		return errors.New("VERSION is missing; run \"make release VERSION=v0.1.0\"")
	}

	j.arch = architectures
	image, err := j.buildImage(ctx)
	if err != nil {
		return err
	}

	files := map[string][]byte{}
	if files["cnikit-image-"+j.version+".tar"], err = os.ReadFile(image.file); err != nil {
		return err
	}
	if err := j.addArchives(ctx, files, image); err != nil {
		return err
	}
	if err := j.addChart(ctx, files, image); err != nil {
		return err
	}
	if err := j.addDeployFiles(ctx, files); err != nil {
		return err
	}
	if files["cnikit-"+j.version+".cdx.json"], err = j.sbom(); err != nil {
		return err
	}

	if err := j.checkRelease(ctx); err != nil { // again, because the build takes minutes
		return err
	}

	var sums bytes.Buffer
	for _, name := range slices.Sorted(maps.Keys(files)) {
		fmt.Fprintf(&sums, "%x  %s\n", sha256.Sum256(files[name]), name)
	}
	files["SHA256SUMS"] = sums.Bytes()

	if err := j.replaceDist(files); err != nil {
		return err
	}
	fmt.Fprintf(j.stdout, "%swrote dist/; the chart and the manifests use the image %s\n", &sums, image.name())
	return nil
}

// executable is a program of a release, built for one platform.
type executable struct {
	pkg      string
	platform platform
	dir      string
}

func (e executable) name() string { return path.Base(e.pkg) }
func (e executable) file() string { return filepath.Join(e.dir, e.name()) }

// tools lists the programs that are not in the image. Each gets an archive of its own.
func (j *job) tools() (all []executable) {
	for arch := range strings.SplitSeq(j.arch, ",") {
		all = append(all,
			executable{sanityPackage, platform{"linux", arch}, j.bin(arch)},
			executable{kubectlPackage, platform{"linux", arch}, j.bin(arch)},
			executable{kubectlPackage, platform{"darwin", arch}, filepath.Join(j.work, "darwin", arch)})
	}
	return all
}

// executables lists the tools and the programs of the image.
func (j *job) executables() []executable {
	all := j.tools()
	for arch := range strings.SplitSeq(j.arch, ",") {
		for _, p := range []string{agentPackage, pluginPackage} {
			all = append(all, executable{p, platform{"linux", arch}, j.bin(arch)})
		}
	}
	return all
}

// replaceDist replaces the dist directory. It stages the files first, so that a failed write keeps the old ones.
func (j *job) replaceDist(files map[string][]byte) error {
	dir := filepath.Join(j.work, "dist")
	if err := os.Mkdir(dir, 0o755); err != nil {
		return err
	}
	for name, content := range files {
		if err := os.WriteFile(filepath.Join(dir, name), content, 0o644); err != nil {
			return err
		}
	}

	if err := os.RemoveAll(j.path("dist")); err != nil {
		return err
	}
	return os.Rename(dir, j.path("dist"))
}

// addArchives adds the agent, the plugins and the tools of each platform. The plugins are the files of the image
// without the agent. They have no directory, so that tar unpacks them into /opt/cni/bin and keeps its permissions.
func (j *job) addArchives(ctx context.Context, files map[string][]byte, image builtImage) error {
	license, err := os.ReadFile(j.path("LICENSE"))
	if err != nil {
		return err
	}
	add := func(name string, p platform, a archive) error {
		others, err := os.ReadFile(filepath.Join(j.bin(p.arch), licensesFile))
		if err != nil {
			return err
		}

		a["LICENSE"] = member{content: license}
		a[licensesFile] = member{content: others}
		files[fmt.Sprintf("%s-%s-%s-%s.tar.gz", name, j.version, p.os, p.arch)], err = a.pack()
		return err
	}

	content, _, err := openImage(image.file, j.work)
	if err != nil {
		return err
	}
	for arch := range strings.SplitSeq(j.arch, ",") {
		plugins, err := programsOf(content.(v1.ImageIndex), arch) // it has several platforms
		if err != nil {
			return err
		}

		agent := path.Base(agentPackage)
		if err := add(agent, platform{"linux", arch}, archive{agent: plugins[agent]}); err != nil {
			return err
		}

		delete(plugins, agent)
		if err := add("cnikit-plugins", platform{"linux", arch}, plugins); err != nil {
			return err
		}
	}

	for _, tool := range j.tools() {
		if _, err := j.compile(ctx, tool.platform, tool.dir, tool.pkg); err != nil {
			return err
		}
		program, err := os.ReadFile(tool.file())
		if err != nil {
			return err
		}
		if err := add(tool.name(), tool.platform, archive{tool.name(): {content: program, program: true}}); err != nil {
			return err
		}
	}
	return nil
}

// programsOf returns the files and links of one platform, without their directory.
func programsOf(index v1.ImageIndex, arch string) (archive, error) {
	list, err := index.IndexManifest()
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(list.Manifests, func(d v1.Descriptor) bool { return d.Platform.Architecture == arch })
	if i < 0 {
		return nil, fmt.Errorf("the image lacks the architecture %s", arch)
	}

	image, err := index.Image(list.Manifests[i].Digest)
	if err != nil {
		return nil, err
	}
	layers, err := image.Layers()
	if err != nil {
		return nil, err
	}
	layer, err := layers[0].Uncompressed() // mkimage writes one
	if err != nil {
		return nil, err
	}
	defer layer.Close() //nolint:errcheck // nothing was written

	all, err := readArchive(layer)
	programs := archive{}
	for name, m := range all {
		programs[path.Base(name)] = m
	}
	return programs, err
}

// archive is the content of a tar file, by name.
type archive map[string]member

// member is a file, or a symbolic link if link is set.
type member struct {
	content []byte
	program bool
	link    string
}

// setYAMLValue replaces the value of a key that occurs once in a YAML file, and keeps the comments.
func (a archive) setYAMLValue(name, key, value string) error {
	line := regexp.MustCompile(`(?m)^` + key + `: \S+`)
	content := a[name].content
	if n := len(line.FindAll(content, -1)); n != 1 {
		return fmt.Errorf("%s: has the key %q %d times; a release needs it once", name, key, n)
	}

	a[name] = member{content: line.ReplaceAllLiteral(content, fmt.Appendf(nil, "%s: %q", key, value))}
	return nil
}

// pack returns a compressed tar file, without times, owners or permissions of this machine.
func (a archive) pack() ([]byte, error) {
	var packed bytes.Buffer
	compressed := gzip.NewWriter(&packed)
	w := tar.NewWriter(compressed)

	for _, name := range slices.Sorted(maps.Keys(a)) {
		m := a[name]
		header := tar.Header{Typeflag: tar.TypeReg, Name: name, Mode: 0o644, Size: int64(len(m.content))}
		if m.link != "" {
			header.Typeflag = tar.TypeSymlink
			header.Linkname = m.link
			header.Mode = 0o777
		} else if m.program {
			header.Mode = 0o755
		}

		if err := w.WriteHeader(&header); err != nil {
			return nil, err
		}
		if _, err := w.Write(m.content); err != nil {
			return nil, err
		}
	}

	if err := w.Close(); err != nil {
		return nil, err
	}
	err := compressed.Close()
	return packed.Bytes(), err
}

// readArchive returns the files and symbolic links of a tar file that is not compressed.
func readArchive(r io.Reader) (archive, error) {
	a := archive{}
	for files := tar.NewReader(r); ; {
		header, err := files.Next()
		switch {
		case errors.Is(err, io.EOF):
			return a, nil
		case err != nil:
			return nil, err
		case header.Typeflag == tar.TypeSymlink:
			a[header.Name] = member{link: header.Linkname}
		case header.Typeflag == tar.TypeReg:
			content, err := io.ReadAll(files)
			if err != nil {
				return nil, err
			}
			a[header.Name] = member{content: content, program: header.Mode&0o100 != 0}
		}
	}
}
