package dropin

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
)

func TestThePluginOutlivesItsInstallerUntilUninstall(t *testing.T) {
	n := newNode(t, "new")
	c := n.container("tag")
	process := exec.CommandContext(t.Context(), "/proc/self/exe")
	process.Args = append([]string{"tag", "install", `-config={"tag": "a"}`}, c.paths...)
	require.NoError(t, process.Start())
	c.awaitReady()
	require.Equal(t, "net a", n.pod())

	code, out := c.run("uninstall")
	require.Equal(t, 1, code)
	require.Contains(t, out, "another installer")

	require.NoError(t, process.Process.Signal(syscall.SIGTERM))
	require.NoError(t, process.Wait())
	c.await("has not reported")
	n.write(conflist, strings.Replace(pods, `"net"`, `"new"`, 1))
	n.awaitPod("new a")

	c.start("uninstall", "-wait").awaitReady().stop()
	n.awaitPod("new")
	code, out = c.run("uninstall")
	require.Zero(t, code, out)

	left, _ := filepath.Glob(n.path("*"))
	assert.Equal(t, []string{n.path(conflist)}, left)
	assert.FileExists(t, n.binDir+"/tag")
}

func TestNoPodMissesThePluginDuringUpgrades(t *testing.T) {
	n := newNode(t, "new")
	old := n.container("tag").install("0").awaitReady()
	stop := repeat(t, func() { assert.Regexp(t, `^net \d$`, n.pod()) })
	defer stop()

	for i := 1; i <= 4; i++ {
		next := n.container("tag").install(fmt.Sprint(i)).await("another installer")
		old.stop()
		n.write(conflist, pods)
		old = next.awaitReady()
	}

	stop()
	assert.Equal(t, "net 4", n.pod())
}

func TestRepairs(t *testing.T) {
	n := newNode(t, "new")
	n.container("tag").install("a").awaitReady()
	for i, damage := range []func() error{
		func() error { return os.Remove(n.binDir + "/tag") },
		func() error { return os.Remove(n.path(".tag.lock")) },
		func() error { return os.Rename(n.path("pods"), t.TempDir()+"/gone") },
		func() error { return os.Truncate(n.path(dropIn), 3) },
	} {
		require.NoError(t, damage())
		n.write(conflist, strings.Replace(pods, "net", fmt.Sprint(i), 1))
		n.awaitPod(fmt.Sprint(i, " a"))
	}
}

func TestFollowsTheNetwork(t *testing.T) {
	n := newNode(t, "new")
	require.NoError(t, os.Remove(n.path(conflist)))
	c := n.container("tag")
	c.grace = time.Hour
	c.install("a").await("no pod network yet")
	n.write(conflist, pods)
	n.awaitPod("net a")

	n.write("05-other.conflist", strings.NewReplacer("pods", "other", "net", "other", "1.0.0", "0.3.1").Replace(pods))
	n.awaitPod("other a")
	c.awaitReady().stop()
	assert.FileExists(t, n.path(dropIn), "the first network may return")

	n.write("pods/50-tag.conf", `{"type": "tag"}`)
	n.container("tag").install("a").awaitReady()
	assert.NoFileExists(t, n.path(dropIn))
	assert.FileExists(t, n.path("pods/50-tag.conf"), "it is not ours")
}

func TestTwoPlugins(t *testing.T) {
	n := newNode(t, "new")
	b := n.container("tag-b").install("b")
	a := n.container("tag-a").install("a").awaitReady()
	b.awaitReady()
	require.Equal(t, "net a b", n.pod())

	a.stop()
	a.start("uninstall")
	n.awaitPod("net b")

	n.write("pods/90-torn.conf", "{")
	b.await("90-torn.conf")
}

func TestOnlyTheRuntimeMakesItReady(t *testing.T) {
	n := newNode(t, "old")
	c := n.container("tag").install("a")
	read := false
	defer repeat(t, func() {
		_, _ = chain.LoadNetwork(n.confDir, "pods")
		if !read {
			_, err := os.ReadFile(n.path(dropIn))
			read = err == nil
		}
		code, _ := c.run("ready")
		assert.NotZero(t, code)
	})()

	const cause = "need containerd 2.1 or CRI-O 1.33"
	c.await(cause)
	n.container("tag").install("a").await("another installer")
	n.container("tag-b").install("b").await(cause)
	assert.Equal(t, "net", n.pod())
}

func TestRefusedNodesStayUnchanged(t *testing.T) {
	edited := func(from, to string) string { return strings.Replace(pods, from, to, 1) }
	for cause, c := range map[string]struct{ file, content string }{
		"is a single plugin":          {"00-multus.conf", `{"name": "pods", "type": "tag-first"}`},
		".hidden.json":                {".hidden.json", pods},
		"loadOnlyInlinedPlugins":      {conflist, edited("{", `{"loadOnlyInlinedPlugins": true,`)},
		"conflist: already has":       {conflist, edited("]", `, {"type": "tag"}]`)},
		"own.conf: already has":       {"pods/own.conf", `{"type": "tag"}`},
		"uses CNI 0.2.0":              {conflist, edited("1.0.0", "0.2.0")},
		"uses CNI 0.4.0":              {conflist, edited("1.0.0", "0.4.0")},
		"is not a supported version":  {conflist, edited("1.0.0", "2.0.0")},
		"check that -bin-dir":         {conflist, edited("tag-first", "absent")},
		"../escape":                   {conflist, edited("pods", "../escape")},
		"parse network configuration": {conflist, pods[:20]},
	} {
		t.Run(cause, func(t *testing.T) {
			n := newNode(t, "new")
			n.write(c.file, c.content)
			installer := n.container("tag")
			installer.plugin.Versions = []string{"0.2.0", "1.0.0", "1.1.0"}
			installer.install("a").await(cause)

			assert.NoFileExists(t, n.path(dropIn))
			assert.NoFileExists(t, n.binDir+"/tag")
			content, _ := os.ReadFile(n.path(c.file))
			assert.Equal(t, c.content, string(content))
		})
	}
}

func TestNoDropInWithoutItsExecutable(t *testing.T) {
	n := newNode(t, "new")
	require.NoError(t, os.WriteFile(n.binDir+"/tag", []byte("foreign"), 0o700))
	n.container("tag").install("a").await("was not installed by this program").stop()
	left, _ := os.ReadDir(n.path("pods"))
	assert.Empty(t, left)
}

func TestLaterChangesOfTheConflist(t *testing.T) {
	n := newNode(t, "new")
	c := n.container("tag").install("a").awaitReady()

	n.write(conflist, strings.Replace(pods, "1.0.0", "2.0.0", 1))
	c.await("2.0.0")
	assert.FileExists(t, n.path(dropIn), "pods must not start without the plugin")

	n.write(conflist, strings.Replace(pods, "]", `, {"type": "tag", "tag": "inline"}]`, 1))
	n.awaitPod("net inline")
	n.write(conflist, strings.Replace(pods, "1.0.0", "1.1.0", 1))
	n.awaitPod("net a")
}

func TestABadReleaseChangesNothing(t *testing.T) {
	n := newNode(t, "new")
	n.container("tag").install("a").awaitReady().stop()
	c := n.container("tag")
	refuses := func(config, cause string) {
		code, out := c.run("install", "-config", config)
		assert.Equal(t, 1, code, config)
		assert.Contains(t, out, cause, config)
	}

	refuses(`{"tag": }`, "line 1")
	refuses(`null`, "write an object")
	refuses(`[]`, "write an object")
	refuses(`{}`, "is missing")
	refuses(`{"tag": 1}`, "rejects -config")
	refuses(`{"tag": "b", "tag": "c"}`, "twice")
	refuses(`{"tag": "b", "type": "other"}`, "is not tag")
	refuses(`{"tag": "b", "dns": "on"}`, "dns")
	refuses(`{"tag": "b", "capabilities": []}`, "capabilities")

	c.plugin.Versions = []string{"1.0.0"}
	refuses(`{"tag": "b"}`, "add 1.1.0")
	c.plugin.Check = nil
	refuses(`{"tag": "b"}`, "no function Check")

	n.write(conflist, strings.Replace(pods, "net", "new", 1))
	n.awaitPod("new a")
}

func TestAnUnavailablePluginIsInstalled(t *testing.T) {
	c := newNode(t, "new").container("tag")
	c.plugin.Status = func(context.Context, *cni.Request[config]) error { return errors.New("no agent") }
	assert.Equal(t, "net a", c.install("a").awaitReady().pod())
}

func TestCommandLine(t *testing.T) {
	c := newNode(t, "new").container("tag")
	for args, want := range map[string]string{
		"-h": "0 usage:", "install -h": "0 Usage", "deploy": `2 unknown command "deploy"`,
		"install -wait": "2 flag", "install {}": `2 argument "{}"`, "uninstall -conf-dir=": "2 -conf-dir",
		`install -executable-only -config={"tag":"a"}`:         "1 -config",
		`install -config={"tag":"a"} -status-file=/dev/null/a`: "(?s)1 .*set -status-file",
		"uninstall -conf-dir=/dev/null/a":                      "1 .*check that -conf-dir",
	} {
		code, out := c.run(strings.Fields(args)...)
		assert.Regexp(t, "^"+want, fmt.Sprint(code, " ", out), args)
	}
}

func TestStatusReturnsAfterASecondInstallerRemovesIt(t *testing.T) {
	in := &installer{statusFile: filepath.Join(t.TempDir(), "status"), log: slog.New(slog.DiscardHandler)}
	require.NoError(t, in.report(nil))

	second := newInstaller("mine", nil)
	require.Equal(t, 1, second.execute(t.Context(),
		[]string{"install", "-config=[]", "-conf-dir", t.TempDir(), "-status-file", in.statusFile}, t.Output()))

	require.NoError(t, in.report(nil))
	require.NoError(t, in.checkReady())
}

func TestUninstallWarnsOfADirectoryWithoutTheDropIn(t *testing.T) {
	dir := t.TempDir()
	args := []string{"uninstall", "-conf-dir", dir, "-status-file", filepath.Join(dir, "status")}

	var log strings.Builder
	require.Zero(t, newInstaller("mine", nil).execute(t.Context(), args, &log))
	require.Contains(t, log.String(), "found no drop-in")
}

func TestRelativePaths(t *testing.T) {
	c := newNode(t, "new").container("tag")
	t.Chdir(c.binDir)
	c.paths = append(c.paths, "-bin-dir=.")
	assert.Equal(t, "net a", c.install("a").awaitReady().pod())
}

func TestExecutableOnly(t *testing.T) {
	n := newNode(t, "old")
	c := n.container("tag")
	c.plugin.Versions = []string{"0.3.1"}
	c.paths = append(c.paths, "-executable-only", "-conf-dir=/dev/null/absent")
	c.start("install").awaitReady()
	n.container("tag").start("install", "-executable-only").await("another installer").stop()

	require.NoError(t, os.Remove(n.binDir+"/tag"))
	n.write(conflist, strings.NewReplacer("tag-first", "tag", "net", "main").Replace(pods))
	n.awaitPod("main")

	c.stop()
	c.start("uninstall", "-wait").awaitReady()
	assert.Equal(t, "main", n.pod(), "the network still names the plugin")
	assert.NoFileExists(t, n.binDir+"/.tag.lock")
}

// A token is a prerequisite that a test can turn on and off.
type token struct {
	noPrerequisite
	valid    atomic.Bool
	calls    atomic.Int64
	onRemove func(executable string)
}

func (p *token) Ensure(context.Context, string) error {
	p.calls.Add(1)
	if !p.valid.Load() {
		return errors.New("no token")
	}
	return nil
}

func (p *token) Remove(executable string) error {
	p.onRemove(executable)
	return nil
}

func TestNothingIsInstalledBeforeThePrerequisite(t *testing.T) {
	n := newNode(t, "new")
	c := n.container("tag")
	c.needs = &token{}
	c.install("a").await("no token").stop()
	c.start("install", "-executable-only").await("no token").stop()
	assert.NoFileExists(t, n.path(dropIn))
	assert.NoFileExists(t, n.binDir+"/tag")

	n.container("tag").install("old").awaitReady().stop()
	c.install("new").await("no token").stop()
	assert.Equal(t, "net old", n.pod())

	// An active drop-in gets its executable back in any case.
	require.NoError(t, os.Remove(n.binDir+"/tag"))
	c.install("old").await("no token")
	assert.Equal(t, "net old", n.pod())
}

func TestThePrerequisiteAndTheDropInDoNotBlockEachOther(t *testing.T) {
	n, p := newNode(t, "new"), &token{}
	p.valid.Store(true)
	c := n.container("tag")
	c.needs = p
	c.install("a").awaitReady()

	p.valid.Store(false)
	c.await("no token")
	n.write(conflist, strings.NewReplacer("pods", "renamed", "net", "new").Replace(pods))
	n.awaitPod("new a")

	n.write(conflist, strings.Replace(pods, "1.0.0", "2.0.0", 1))
	c.await("2.0.0")
	calls := p.calls.Load()
	require.Eventually(t, func() bool { return p.calls.Load() > calls+1 }, patience, tick)
}

func TestUninstallRemovesThePrerequisiteLast(t *testing.T) {
	n := newNode(t, "new")
	c := n.container("tag")
	c.install("a").awaitReady().stop()

	var removed string
	c.needs = &token{onRemove: func(executable string) {
		assert.NoFileExists(t, n.path(dropIn))
		removed = executable
	}}
	code, out := c.run("uninstall")
	require.Zero(t, code, out)
	assert.Equal(t, n.binDir+"/tag", removed)
}
