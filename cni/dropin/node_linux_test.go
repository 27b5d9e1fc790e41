package dropin

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/internal/wait"
)

const (
	patience = 2 * time.Minute
	tick     = 10 * time.Millisecond

	conflist = "10-pods.conflist"
	dropIn   = "pods/50-tag.managed.conf"
	pods     = `{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "tag-first", "tag": "net"}]}`
)

// The installers install the test binary, so it also serves as their plugin.
func TestMain(m *testing.M) {
	if name := filepath.Base(os.Args[0]); strings.HasPrefix(name, "tag") {
		Main(name, tagger().Handler())
	}
	m.Run()
}

type config struct{ Tag string }

func (c config) Validate() error {
	if c.Tag == "" {
		return &cni.FieldError{Key: "tag", Reason: "is missing"}
	}
	return nil
}

// tagger appends its tag to the result's search domains.
func tagger() cni.Plugin[config] {
	return cni.Plugin[config]{
		Add: func(_ context.Context, r *cni.Request[config]) (*cni.Result, error) {
			result := cmp.Or(r.PrevResult, &cni.Result{})
			result.DNS.Search = append(result.DNS.Search, r.Config.Tag)
			return result, nil
		},
		Del: cni.NoState[config], Check: cni.NoState[config], GC: cni.NoState[config], Status: cni.Ready[config],
		AllowHostNetNS: true,
	}
}

// A node has the network "pods", and libcni as its runtime.
type node struct {
	t               *testing.T
	confDir, binDir string
	requests        io.Writer
	answers         *bufio.Scanner
}

// newNode takes the age of the runtime: new or old.
func newNode(t *testing.T, age string) *node {
	n := &node{t: t, confDir: t.TempDir(), binDir: t.TempDir()}
	self, err := os.Executable()
	require.NoError(t, err)
	require.NoError(t, os.Symlink(self, filepath.Join(n.binDir, "tag-first")))
	n.write(conflist, pods)

	source, err := filepath.Abs("testdata/runtime/runtime.go")
	require.NoError(t, err)
	program := filepath.Join(testenv.Peers(t, source), "runtime")
	runtime := exec.CommandContext(t.Context(), program, n.confDir, n.binDir, t.TempDir(), age)
	runtime.Stderr = t.Output()
	n.requests, err = runtime.StdinPipe()
	require.NoError(t, err)
	answers, err := runtime.StdoutPipe()
	require.NoError(t, err)
	n.answers = bufio.NewScanner(answers)

	require.NoError(t, runtime.Start())
	t.Cleanup(func() { _ = runtime.Wait() })
	require.Equal(t, "net", n.pod())
	return n
}

func (n *node) path(file string) string { return filepath.Join(n.confDir, file) }

func (n *node) write(file, content string) {
	require.NoError(n.t, os.MkdirAll(filepath.Dir(n.path(file)), 0o755))
	require.NoError(n.t, install.WriteFile(n.path(file), install.File{Content: []byte(content)}))
}

// pod starts and stops a pod, and returns the tags of its plugins.
func (n *node) pod() string {
	fmt.Fprintln(n.requests)
	n.answers.Scan()
	return n.answers.Text()
}

func (n *node) awaitPod(tags string) {
	n.t.Helper()
	require.EventuallyWithT(n.t, func(c *assert.CollectT) { assert.Equal(c, tags, n.pod()) }, patience, tick)
}

// A container runs commands with a status file of its own.
type container struct {
	*node
	name   string
	plugin cni.Plugin[config]
	needs  Prerequisite
	grace  time.Duration
	paths  []string
	stop   func()
}

func (n *node) container(name string) *container {
	paths := []string{"-conf-dir", n.confDir, "-bin-dir", n.binDir, "-status-file", n.t.TempDir() + "/status"}
	return &container{node: n, name: name, plugin: tagger(), paths: paths}
}

func (c *container) execute(ctx context.Context, out io.Writer, args []string) int {
	in := newInstaller(c.name, c.plugin.Handler())
	in.resync = 5 * tick
	in.readTimeout = time.Second
	in.grace = c.grace
	in.prerequisite = cmp.Or(c.needs, in.prerequisite)
	return in.execute(ctx, slices.Concat(args[:1], c.paths, args[1:]), out)
}

// run runs a command that ends by itself.
func (c *container) run(args ...string) (code int, output string) {
	ctx, cancel := context.WithTimeout(c.t.Context(), patience)
	defer cancel()

	var out strings.Builder
	return c.execute(ctx, &out, args), out.String()
}

func (c *container) start(args ...string) *container {
	ctx, cancel := context.WithCancel(c.t.Context())
	var running sync.WaitGroup
	running.Go(func() { assert.Zero(c.t, c.execute(ctx, c.t.Output(), args)) })

	c.stop = func() {
		cancel()
		running.Wait()
	}
	c.t.Cleanup(c.stop)
	return c
}

func (c *container) install(tag string) *container {
	return c.start("install", "-config", `{"tag": "`+tag+`"}`)
}

// await waits until the probe fails with the cause, or passes if that is empty.
func (c *container) await(cause string) *container {
	c.t.Helper()
	require.EventuallyWithT(c.t, func(t *assert.CollectT) {
		code, out := c.run("ready")
		assert.Contains(t, out, cause)
		assert.Equal(t, cause == "", code == 0, out)
	}, patience, tick)
	return c
}

func (c *container) awaitReady() *container { return c.await("") }

// repeat calls fn again and again until the returned function is called.
func repeat(t *testing.T, fn func()) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		for wait.Sleep(ctx, tick) {
			fn()
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}
