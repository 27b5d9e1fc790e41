package main

import (
	"bytes"
	"encoding/json"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"

	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/layout"
	"github.com/google/go-containerregistry/pkg/v1/match"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/partial"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	"github.com/google/go-containerregistry/pkg/v1/validate"
	"github.com/stretchr/testify/require"
)

// imageFor returns one platform of a file's image.
func imageFor(t *testing.T, file, arch string) v1.Image {
	t.Helper()
	content, _, err := openImage(file, t.TempDir())
	require.NoError(t, err)
	index := content.(v1.ImageIndex)
	require.NoError(t, validate.Index(index))

	images, err := partial.FindImages(index, match.Platforms(v1.Platform{OS: "linux", Architecture: arch}))
	require.NoError(t, err)
	require.Len(t, images, 1)
	return images[0]
}

func filesOf(t *testing.T, image v1.Image) archive {
	t.Helper()
	layer := mutate.Extract(image)
	defer layer.Close()
	files, err := readArchive(layer)
	require.NoError(t, err)
	return files
}

func TestImage(t *testing.T) {
	c := newClone(t)
	c.must("image", "-version=v0.1.0")
	file := filepath.Join(c.root, "cnikit.tar")

	t.Run("has the programs, a link for each plugin, and the licenses", func(t *testing.T) {
		image := imageFor(t, file, "arm64")
		files := filesOf(t, image)
		require.Equal(t, []string{
			"bin/cnikit-agent", "bin/cnikit-bridge", "bin/cnikit-portmap-ptp", "bin/cnikit-ptp",
			"licenses/LICENSE", "licenses/" + licensesFile,
		}, slices.Sorted(maps.Keys(files)))
		require.Equal(t, member{link: "cnikit-bridge"}, files["bin/cnikit-ptp"])
		require.Equal(t, executableMode, files["bin/cnikit-agent"].mode)
		require.NoError(t, checkProgram(files["bin/cnikit-agent"].content, "arm64"))

		config, err := image.ConfigFile()
		require.NoError(t, err)
		require.Equal(t, "arm64", config.Architecture)
		require.Equal(t, imageConfig("v0.1.0"), config.Config)
	})
	t.Run("has its name for containerd and for Docker", func(t *testing.T) {
		require.Contains(t, execute(t, c.root, "tar", "-xOf", file, "index.json"),
			`"io.containerd.image.name":"localhost/cnikit:v0.1.0","org.opencontainers.image.ref.name":"v0.1.0"`)
		require.Contains(t, execute(t, c.root, "tar", "-xOf", file, "manifest.json"), `["localhost/cnikit:v0.1.0"]`)

		forDocker, err := tarball.ImageFromPath(file, nil)
		require.NoError(t, err)
		require.Equal(t, filesOf(t, imageFor(t, file, "amd64")), filesOf(t, forDocker))
	})
	t.Run("two builds give one digest", func(t *testing.T) {
		other := clone{t, filepath.Join(t.TempDir(), "elsewhere")}
		c.git("clone", "--quiet", ".", other.root)
		other.must("image", "-version=v0.1.0")
		execute(t, c.root, "cmp", file, filepath.Join(other.root, "cnikit.tar"))
	})
}

// A runtime may create missing directories so that only root can enter them.
func TestLayerHasItsDirectories(t *testing.T) {
	layer, err := layerOf(archive{"a/b/c": {}})
	require.NoError(t, err)

	list := exec.CommandContext(t.Context(), "tar", "--numeric-owner", "--utc", "-tv")
	list.Stdin = bytes.NewReader(layer)
	out, err := list.Output()
	require.NoError(t, err)
	require.Equal(t, strings.Fields(`
		drwxr-xr-x 0/0 0 1970-01-01 00:00 a/
		drwxr-xr-x 0/0 0 1970-01-01 00:00 a/b/
		-rw-r--r-- 0/0 0 1970-01-01 00:00 a/b/c`), strings.Fields(string(out)))
}

func TestImageRefusesProgramsThatCannotRun(t *testing.T) {
	c := newClone(t)
	dynamic, err := exec.LookPath("tar")
	require.NoError(t, err)
	for _, name := range []string{agentName, pluginName} {
		c.write("scripts-only/"+name, "#!/bin/sh\n")
		c.write("dynamic/"+name, read(t, dynamic))
	}
	c.write("cnikit.tar", "before")

	other := map[string]string{"amd64": "arm64", "arm64": "amd64"}[runtime.GOARCH]
	for want, flags := range map[string][]string{
		"build it there, or leave PROGRAMS out": {"-programs=absent"},
		"cnikit-agent: is not a Linux program":  {"-programs=scripts-only"},
		"cnikit-agent: is linked dynamically":   {"-programs=dynamic"},
		"build it with GOARCH=" + other:         {"-programs=dynamic", "-arch=" + other},
		"dynamic/arm64/cnikit-agent":            {"-programs=dynamic", "-arch=arm64,amd64"},
		"has an empty name":                     {"-programs=dynamic", "-arch=amd64,"},
		"build for linux/abacus":                {"-arch=abacus"},
	} {
		_, err := c.run(append([]string{"image"}, flags...)...)
		require.ErrorContains(t, err, want)
		require.Equal(t, "before", read(t, c.root, "cnikit.tar"))
	}
}

func TestDockerfileMakesTheSameImage(t *testing.T) {
	dockerfile := read(t, repository, deployDir, "Dockerfile")
	steps := func(prefix string) (found []string) {
		for _, m := range regexp.MustCompile(`(?m)^`+prefix+`(.*)$`).FindAllStringSubmatch(dockerfile, -1) {
			found = append(found, m[1])
		}
		return found
	}

	require.Contains(t, dockerfile, " $from/"+agentName+" $from/"+pluginName)
	plugins, err := (&job{root: repository}).pluginNames()
	require.NoError(t, err)
	require.ElementsMatch(t, plugins, append(steps("RUN ln -s "+pluginName+" /out/"), pluginName))
	require.Equal(t, []string{"/licenses/LICENSE"}, steps("COPY LICENSE "))
	require.Equal(t, []string{"/out/ /bin/", "/" + licensesFile + " /licenses/"}, steps("COPY --from=build "))

	config := imageConfig("${VERSION}")
	var labels []string
	for key, value := range config.Labels {
		labels = append(labels, key+`="`+value+`"`)
	}
	require.ElementsMatch(t, labels, steps("LABEL "))
	require.Subset(t, steps("ENV "), config.Env)

	entrypoint, err := json.Marshal(config.Entrypoint)
	require.NoError(t, err)
	require.Equal(t, []string{string(entrypoint)}, steps("ENTRYPOINT "))
}

func TestAssemble(t *testing.T) {
	c := clone{t, t.TempDir()}
	c.write("program", "text")
	program := `"Files": [{"Path": "/bin/a", "From": "` + c.root + `/program"}], "Links": {"/bin/b": "a"}`
	c.write("list.json", `[
		{"Ref": "localhost/a:1", "Cmd": ["a"], `+program+`},
		{"Ref": "localhost/b:1", "Cmd": ["b"], `+program+`},
		{"Ref": "localhost/c:1", "Cmd": ["c"], "Files": [{"Path": "/c", "Mode": 384, "Content": "Yw=="}]}]`)
	file := filepath.Join(c.root, "images.tar")
	c.must("assemble", filepath.Join(c.root, "list.json"), file)

	dir := t.TempDir()
	require.NoError(t, unpack(file, dir))
	require.Len(t, names(t, filepath.Join(dir, "blobs/sha256")), 3+3+2, "manifests, configurations and layers")
	index, err := layout.ImageIndexFromPath(dir)
	require.NoError(t, err)

	shared := archive{"bin/a": {content: []byte("text"), mode: executableMode}, "bin/b": {link: "a"}}
	for name, want := range map[string]archive{"a": shared, "b": shared, "c": {"c": {content: []byte("c"), mode: 0o600}}} {
		images, err := partial.FindImages(index, match.Annotation("io.containerd.image.name", "localhost/"+name+":1"))
		require.NoError(t, err)
		require.Len(t, images, 1)
		require.Equal(t, want, filesOf(t, images[0]))

		config, err := images[0].ConfigFile()
		require.NoError(t, err)
		require.Equal(t, []string{name}, config.Config.Cmd)
		require.Equal(t, runtime.GOARCH, config.Architecture)
	}

	require.NoError(t, os.Remove(filepath.Join(c.root, "program")))
	_, err = c.run("assemble", filepath.Join(c.root, "list.json"), file)
	require.ErrorContains(t, err, "image localhost/a:1")
}
