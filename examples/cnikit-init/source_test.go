package main

import (
	"context"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const program = cnikit + "/examples/cnikit-init"

// snapshot commits the checkout, with its uncommitted changes, to the branch main of a new repository.
func snapshot(t *testing.T) string {
	repository, checkout := t.TempDir(), os.DirFS("../..")
	require.NoError(t, fs.WalkDir(checkout, ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && slices.Contains([]string{".git", ".cache", "bin", "dist"}, name):
			return fs.SkipDir
		case !entry.Type().IsRegular(), name == ".git", name == "cnikit.tar":
			return nil
		}
		content, err := fs.ReadFile(checkout, name)
		if err != nil {
			return err
		}
		return writeFile(filepath.Join(repository, name), content)
	}))
	git := cnitest.Tool(t, "git")
	run(t, repository, git, "init", "-q", "-b", "main")
	run(t, repository, git, "add", ".")
	run(t, repository, git, "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-qm", "all")
	return repository
}

func fileURL(dir string) string {
	return "file:///" + strings.TrimPrefix(filepath.ToSlash(dir), "/")
}

// TestSources runs the command in each way that a user may get it. The made-up version of cnikit stays in a module
// cache of its own, and the user's cache serves the dependencies. Only plugins are generated, since they have few.
func TestSources(t *testing.T) {
	testenv.Long(t)
	fromClone := generated(t, "plugin", "example.com/a") // this downloads the dependencies
	dependencies := fileURL(filepath.Join(strings.TrimSpace(run(t, ".", "go", "env", "GOMODCACHE")), "cache/download"))
	t.Setenv("GIT_CONFIG_GLOBAL", os.DevNull)
	repository, cache, bin, zips := snapshot(t), t.TempDir(), t.TempDir(), t.TempDir()
	for key, value := range map[string]string{
		"GOMODCACHE": cache, "GOPROXY": dependencies, "GONOPROXY": cnikit, "GOBIN": bin, "GOTOOLCHAIN": "local",
		"GIT_ALLOW_PROTOCOL": "file", "GIT_CONFIG_COUNT": "1",
		"GIT_CONFIG_KEY_0": "url." + fileURL(repository) + ".insteadOf", "GIT_CONFIG_VALUE_0": "https://" + cnikit,
	} {
		t.Setenv(key, value)
	}
	t.Cleanup(func() { // its files are read-only
		_, err := goCommand(context.WithoutCancel(t.Context()), bin, "clean", "-modcache")
		assert.NoError(t, err)
	})
	installed := filepath.Join(bin, "cnikit-init")
	generate := func(t *testing.T, in string, args ...string) map[string]string {
		dir := filepath.Join(t.TempDir(), "a")
		run(t, in, append(args, "plugin", "example.com/a", dir)...)
		files := filesIn(t, dir)
		assert.Equal(t, filesIn(t, fromClone)["main.go"], files["main.go"])
		info, err := os.Stat(filepath.Join(dir, "main.go"))
		require.NoError(t, err)
		assert.NotZero(t, info.Mode()&0o200, "the author can edit the file")
		run(t, dir, "go", "list", "-deps", "-test", "./...")
		return files
	}

	var version string
	require.True(t, t.Run("git URL", func(t *testing.T) {
		files := generate(t, t.TempDir(), "go", "run", program+"@main")
		version = regexp.MustCompile(`v0\.0\.0-\d{14}-\w{12}`).FindString(
			regexp.MustCompile(cnikit + ` .*`).FindString(files["go.mod"]))
		require.NotEmpty(t, version, files["go.mod"])
		assert.NotContains(t, files["go.mod"]+files["README.md"], "replace")
	}))

	t.Run("the README leads from a clone to a version", func(t *testing.T) {
		steps := regexp.MustCompile("(?s)go mod edit -dropreplace.*?\n```").FindString(filesIn(t, fromClone)["README.md"])
		for _, step := range regexp.MustCompile(`\n| && `).Split(strings.TrimSuffix(steps, "\n```"), -1) {
			run(t, fromClone, strings.Fields(step)...)
		}
		assert.Equal(t, cnikit+" "+version+"\n", run(t, fromClone, "go", "list", "-m", cnikit))
		run(t, fromClone, "go", "list", "-deps", "-test", "./...")
	})

	t.Run("installed from a clone, with a version from git", func(t *testing.T) {
		run(t, repository, "go", "install", "-buildvcs=true", program)
		assert.Regexp(t, "replace "+cnikit+" => ", generate(t, t.TempDir(), installed)["go.mod"])
	})

	t.Run("installed from a clone, with -trimpath", func(t *testing.T) {
		run(t, repository, "go", "install", "-trimpath", program)
		assert.Regexp(t, "replace "+cnikit+" => ", generate(t, repository, installed)["go.mod"])
		out, err := command(t, t.TempDir(), installed, "plugin", "example.com/a").CombinedOutput()
		require.Error(t, err)
		assert.Contains(t, string(out), "cannot find the clone")
	})

	t.Run("module zip", func(t *testing.T) {
		require.NoError(t, os.CopyFS(filepath.Join(zips, cnikit), os.DirFS(filepath.Join(cache, "cache/download", cnikit))))
		t.Setenv("GOPROXY", fileURL(zips)+","+dependencies)
		t.Setenv("GONOPROXY", "none")
		run(t, bin, "go", "clean", "-modcache")
		run(t, bin, "go", "install", "-trimpath", program+"@"+version)
		run(t, bin, "go", "clean", "-modcache") // the program fetches its source again
		assert.Contains(t, generate(t, fromClone, installed)["go.mod"], cnikit+" "+version)

		// The zip has all that the other kinds need, too.
		inZip, err := download(t.Context(), version)
		require.NoError(t, err)
		for _, kind := range []string{"main-plugin", "network", "extension"} {
			p, err := newProject(kind, "example.com/a")
			require.NoError(t, err)
			var copies [2]map[string]string
			for i, from := range []source{inZip, {Dir: repository}} {
				dir := t.TempDir()
				p.Source = from
				require.NoError(t, p.copyExamples(dir))
				copies[i] = filesIn(t, dir)
			}
			assert.Equal(t, copies[1], copies[0])
		}
	})
}
