package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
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
	if err := j.addArchives(ctx, files); err != nil {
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

// addArchives adds the agent, the plugins and the tools of each platform. The plugins are the programs of the image
// without the agent. They have no directory, so that tar unpacks them into /opt/cni/bin and keeps its permissions.
func (j *job) addArchives(ctx context.Context, files map[string][]byte) error {
	add := func(name string, p platform, a archive) error {
		licenses, err := j.licenseFiles(p.arch)
		if err != nil {
			return err
		}

		maps.Copy(a, licenses)
		files[fmt.Sprintf("%s-%s-%s-%s.tar.gz", name, j.version, p.os, p.arch)], err = a.pack()
		return err
	}

	for arch := range strings.SplitSeq(j.arch, ",") {
		plugins, err := j.nodePrograms(arch)
		if err != nil {
			return err
		}

		if err := add(agentName, platform{"linux", arch}, archive{agentName: plugins[agentName]}); err != nil {
			return err
		}

		delete(plugins, agentName)

		// A rollback unpacks an older archive over this one. Its program may not know the combined types, which CRI-O
		// still calls for running pods, so they must keep the program of this release.
		for name, m := range plugins {
			m.hard = strings.HasPrefix(name, "cnikit-portmap-")
			plugins[name] = m
		}
		if err := add("cnikit-plugins", platform{"linux", arch}, plugins); err != nil {
			return err
		}
	}

	for _, tool := range j.tools() {
		if err := j.compile(ctx, tool.platform, tool.dir, tool.pkg); err != nil {
			return err
		}
		program, err := os.ReadFile(tool.file())
		if err != nil {
			return err
		}

		a := archive{tool.name(): {content: program, mode: executableMode}}
		if err := add(tool.name(), tool.platform, a); err != nil {
			return err
		}
	}
	return nil
}
