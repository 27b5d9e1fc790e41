package main

import (
	"crypto/sha256"
	"debug/buildinfo"
	"debug/elf"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"runtime/debug"
	"strings"
	"syscall"
	"testing"
	"time"

	cdx "github.com/CycloneDX/cyclonedx-go"
	"github.com/stretchr/testify/require"
)

func names(t *testing.T, dir string) (all []string) {
	t.Helper()
	entries, err := os.ReadDir(dir)
	require.NoError(t, err)
	for _, e := range entries {
		all = append(all, e.Name())
	}
	return all
}

// extract unpacks the agent, the plugins and cnisanity into a new directory.
func extract(t *testing.T, dist, arch string) string {
	t.Helper()
	dir := t.TempDir()
	for _, name := range []string{"cnikit-agent", "cnikit-plugins", "cnisanity"} {
		execute(t, dir, "tar", "-xzf", filepath.Join(dist, name+"-v0.1.0-linux-"+arch+".tar.gz"))
	}
	return dir
}

func TestDist(t *testing.T) {
	c := newClone(t)
	args := []string{"dist", "-version=v0.1.0", "-registry=registry.example/team/"}
	c.write("dist/of-an-earlier-run", "")
	c.must(args...)
	dist := filepath.Join(c.root, "dist")

	t.Run("files", func(t *testing.T) {
		require.Equal(t, []string{
			"SHA256SUMS", "cnikit-0.1.0.tgz",
			"cnikit-agent-v0.1.0-linux-amd64.tar.gz", "cnikit-agent-v0.1.0-linux-arm64.tar.gz",
			"cnikit-deploy-v0.1.0.tar.gz", "cnikit-image-v0.1.0.tar",
			"cnikit-plugins-v0.1.0-linux-amd64.tar.gz", "cnikit-plugins-v0.1.0-linux-arm64.tar.gz",
			"cnikit-v0.1.0.cdx.json", "cnikit.yaml",
			"cnisanity-v0.1.0-linux-amd64.tar.gz", "cnisanity-v0.1.0-linux-arm64.tar.gz",
			"from-flannel.yaml",
			"kubectl-cnikit-v0.1.0-darwin-amd64.tar.gz", "kubectl-cnikit-v0.1.0-darwin-arm64.tar.gz",
			"kubectl-cnikit-v0.1.0-linux-amd64.tar.gz", "kubectl-cnikit-v0.1.0-linux-arm64.tar.gz",
			"uninstall.yaml",
		}, names(t, dist))
		require.Equal(t, 17, strings.Count(execute(t, dist, "sha256sum", "--check", "SHA256SUMS"), ": OK"))
		require.Empty(t, c.git("status", "--porcelain"))
		require.Empty(t, names(t, filepath.Join(c.root, ".cache")))
	})
	t.Run("programs have the version, the architecture and the pins", func(t *testing.T) {
		for arch, machine := range map[string]elf.Machine{"amd64": elf.EM_X86_64, "arm64": elf.EM_AARCH64} {
			dir := extract(t, dist, arch)
			require.Equal(t, []string{
				"LICENSE", licensesFile, "cnikit-agent", "cnikit-bridge", "cnikit-portmap-ptp", "cnikit-ptp", "cnisanity",
			}, names(t, dir))
			for _, name := range names(t, dir)[2:] {
				file := filepath.Join(dir, name)
				f, err := elf.Open(file)
				require.NoError(t, err)
				require.NoError(t, f.Close())
				require.Equal(t, machine, f.Machine)
				info, err := buildinfo.ReadFile(file)
				require.NoError(t, err)
				require.Equal(t, "v1.2.0", info.Deps[0].Version)
				if arch == runtime.GOARCH {
					require.Equal(t, "v0.1.0", execute(t, dir, file))
				}
			}
		}
	})
	t.Run("a combined plugin outlasts an older archive", func(t *testing.T) {
		dir := extract(t, dist, "amd64")
		program := read(t, dir, "cnikit-bridge")

		older, err := archive{"cnikit-bridge": {content: []byte("older")}}.pack()
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(dir, "older.tar.gz"), older, 0o600))
		execute(t, dir, "tar", "-xzf", "older.tar.gz")

		require.Equal(t, "older", read(t, dir, "cnikit-ptp"))
		require.True(t, program == read(t, dir, "cnikit-portmap-ptp"))
	})
	t.Run("the kubectl plugin is built for each platform", func(t *testing.T) {
		for _, p := range []platform{{"linux", "amd64"}, {"linux", "arm64"}, {"darwin", "amd64"}, {"darwin", "arm64"}} {
			dir := t.TempDir()
			execute(t, dir, "tar", "-xzf", filepath.Join(dist, "kubectl-cnikit-v0.1.0-"+p.os+"-"+p.arch+".tar.gz"))
			require.Equal(t, []string{"LICENSE", licensesFile, "kubectl-cnikit"}, names(t, dir))
			execute(t, dir, "test", "-x", "kubectl-cnikit")
			info, err := buildinfo.ReadFile(filepath.Join(dir, "kubectl-cnikit"))
			require.NoError(t, err)
			require.Equal(t, "v0.1.0", info.Main.Version)
			require.Equal(t, "v1.2.0", info.Deps[0].Version)
			require.Subset(t, info.Settings, []debug.BuildSetting{{Key: "GOOS", Value: p.os}, {Key: "GOARCH", Value: p.arch}})
		}
	})
	t.Run("archives and image have the licenses of linked packages", func(t *testing.T) {
		want := licensesIntro +
			"\n==> example.com/dependency/LICENSE.md <==\n\ntext of LICENSE.md\n" +
			"\n==> example.com/dependency/NOTICE <==\n\ntext of NOTICE\n" +
			"\n==> example.com/dependency/forked/COPYING <==\n\ntext of forked/COPYING\n"
		require.Equal(t, want, read(t, extract(t, dist, "arm64"), licensesFile))

		image := imageFor(t, filepath.Join(dist, "cnikit-image-v0.1.0.tar"), "amd64")
		require.Equal(t, want, string(filesOf(t, image)["licenses/"+licensesFile].content))
	})
	t.Run("chart and manifest name the image", func(t *testing.T) {
		helm := execute(t, c.root, "scripts/helm.sh")
		helm = helm[strings.LastIndexByte(helm, '\n')+1:]
		chart := execute(t, dist, helm, "show", "chart", "cnikit-0.1.0.tgz") + "\n"
		require.Contains(t, chart, "\nversion: 0.1.0\n")
		require.Contains(t, chart, "\nappVersion: v0.1.0\n")
		execute(t, dist, helm, "lint", "--strict", "cnikit-0.1.0.tgz")

		manifest := read(t, dist, "cnikit.yaml")
		require.Equal(t, 2, strings.Count(manifest, " image: "))
		require.Equal(t, 2, strings.Count(manifest, " image: registry.example/team/cnikit:v0.1.0\n"))
		require.NotContains(t, manifest, "helm.sh/hook")

		uninstall := read(t, dist, "uninstall.yaml")
		require.Contains(t, uninstall, "\nkind: Job\n")
		require.Contains(t, uninstall, " image: registry.example/team/cnikit:v0.1.0\n")
		require.NotContains(t, uninstall, "localhost/cnikit")
	})
	t.Run("the files that the manual uses are the repository's", func(t *testing.T) {
		dir := t.TempDir()
		execute(t, dist, "tar", "-C", dir, "-xzf", "cnikit-deploy-v0.1.0.tar.gz")
		execute(t, dir, "diff", "-r", "-x", "chart", "-x", "*.go", "-x", "Dockerfile", "-x", "README.md",
			"cnikit-deploy", filepath.Join(c.root, deployDir))
		require.NoDirExists(t, filepath.Join(dir, "cnikit-deploy/chart"), "it would not name the release's image")
		require.Equal(t, read(t, c.root, deployDir, "from-flannel.yaml"), read(t, dist, "from-flannel.yaml"))
	})
	t.Run("the SBOM describes the programs", func(t *testing.T) {
		var bom cdx.BOM
		document := strings.NewReader(read(t, dist, "cnikit-v0.1.0.cdx.json"))
		require.NoError(t, cdx.NewBOMDecoder(document, cdx.BOMFileFormatJSON).Decode(&bom))
		require.Equal(t, "pkg:golang/"+module+"@v0.1.0", bom.Metadata.Component.PackageURL)
		components := map[string]cdx.Component{}
		for _, component := range *bom.Components {
			components[component.BOMRef] = component
		}
		require.Len(t, components, 2*5+2)
		require.Contains(t, components, "pkg:golang/example.com/dependency@v1.2.0")
		sum := sha256.Sum256([]byte(read(t, extract(t, dist, "arm64"), "cnikit-bridge")))
		require.Equal(t, fmt.Sprintf("%x", sum), (*components["linux/arm64/cnikit-bridge"].Hashes)[0].Value)
		require.Len(t, *bom.Dependencies, 2*5+1)
		for _, d := range *bom.Dependencies {
			require.NotEmpty(t, *d.Dependencies)
			for _, ref := range *d.Dependencies {
				require.Contains(t, components, ref)
			}
		}
	})
	t.Run("another directory, time and environment give the same files", func(t *testing.T) {
		defer syscall.Umask(syscall.Umask(0o077))
		other := clone{t, filepath.Join(t.TempDir(), "elsewhere")}
		c.git("clone", "--quiet", ".", other.root)
		require.NoError(t, filepath.WalkDir(other.root, func(path string, _ fs.DirEntry, _ error) error {
			return os.Chtimes(path, time.Time{}, time.Date(2001, 2, 3, 4, 5, 6, 0, time.UTC))
		}))
		t.Setenv("TZ", "Asia/Tokyo")
		t.Setenv("GOARM64", "v9.0")
		t.Setenv("GOFLAGS", "-buildvcs=false -tags=other")
		other.must(args...)
		require.Equal(t, read(t, dist, "SHA256SUMS"), read(t, other.root, "dist/SHA256SUMS"))
	})
	t.Run("a failed run keeps the earlier files", func(t *testing.T) {
		c := clone{t, c.root}
		before := read(t, dist, "SHA256SUMS")
		c.write("scripts/helm.sh", "#!/bin/sh\necho true\n"+
			"git -c user.name=t -c user.email=t@example.com commit --quiet --allow-empty --message=meanwhile\n")
		c.commit()
		_, err := c.run(args...)
		require.ErrorContains(t, err, "the commit has changed during the build")
		require.Equal(t, before, read(t, dist, "SHA256SUMS"))
		execute(t, dist, "sha256sum", "--check", "SHA256SUMS")
	})
}

func TestImageComesWithItsChart(t *testing.T) {
	c := newClone(t)
	c.write(chartDir+"/templates/new.yaml", "kind: Uncommitted\n")
	out := c.must("image", "-arch", runtime.GOARCH, "-registry", startRegistry(t))
	printed := regexp.MustCompile(`with the image (\S+)\n.* CHART=(.+)`).FindStringSubmatch(out)
	require.NotNil(t, printed, out)

	manifest := execute(t, c.root, "sh", "-c", `"$(scripts/helm.sh)" template cnikit "$0"`, printed[2])
	require.Equal(t, 2, strings.Count(manifest, " image: "+printed[1]+"\n"))
	require.Contains(t, manifest, "kind: Uncommitted")
}

func TestAGoVersionThatTheUserNamesReplacesThePinnedOne(t *testing.T) {
	c := newClone(t)
	installed := strings.Fields(runtime.Version())[0]
	pins := read(t, c.root, pinsDir+"/go.mod")
	c.write(pinsDir+"/go.mod", strings.Replace(pins, installed, "go1.99.1", 1))
	t.Setenv("GOPROXY", "off")

	t.Setenv("GOTOOLCHAIN", "local")
	out, err := c.run("image", "-arch", runtime.GOARCH)
	require.Error(t, err)
	require.Contains(t, out, " with go1.99.1\n")

	t.Setenv("GOTOOLCHAIN", installed)
	require.Contains(t, c.must("image", "-arch", runtime.GOARCH), " with "+installed+"\n")
}

func TestDistRefuses(t *testing.T) {
	c := newClone(t)
	refused := func(want string, args ...string) {
		t.Helper()
		_, err := c.run(append([]string{"dist"}, args...)...)
		require.ErrorContains(t, err, want)
		require.NoDirExists(t, filepath.Join(c.root, "dist"))
	}
	refused("VERSION is missing")
	for _, version := range []string{"0.1.0", "v0.1", "v0.01.0", "v0.1.0+build", "v0.1.0 ", "latest", "v0.1.0-a/b"} {
		refused(fmt.Sprintf("VERSION=%q: is not a version", version), "-version", version)
	}
	refused("ends in /v2", "-version=v2.0.0")
	for _, registry := range []string{
		"team", "https://r.example", "r.example/Team", "r.example/team:v1", "r.example/a,b",
	} {
		refused(fmt.Sprintf("REGISTRY=%q", registry), "-version=v0.1.0", "-registry", registry)
	}

	c.git("rm", "dependency/LICENSE.md", "dependency/NOTICE")
	c.commit()
	refused("module example.com/dependency: has no license file", "-version=v0.1.0")

	c.git("tag", "--annotate", "--message=first", "v0.1.0")
	c.write("new.go", "")
	refused("?? new.go", "-version=v0.1.0")
	c.commit()
	refused("is the tag of commit", "-version=v0.1.0")
	c.write("LICENSE", "")
	refused("the work tree has changes", "-version=v0.1.1")
	require.NoError(t, os.RemoveAll(filepath.Join(c.root, ".git")))
	refused("build in a clone", "-version=v0.1.1")
}
