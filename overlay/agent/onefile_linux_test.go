package agent

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/loopback"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
)

// runProgram is the main function of one file for agent and plugins. It has our plugins, and the plugin acme with a
// built-in IPAM plugin.
func runProgram() {
	if strings.HasPrefix(filepath.Base(os.Args[0]), chainProgram) {
		runChainProgram()
	}
	if filepath.Base(os.Args[0]) == askingProgram {
		runAskingProgram()
	}

	acme := ptp.Plugin()
	acme.Delegates = cni.Executors{cni.Builtin{"acme-ipam": plugin.Plugin().Handler()}, cni.Exec{}}
	all := plugins.All()
	all["acme"] = acme.Handler()
	c := Config{Program: "acme", Network: "test", Backend: plain{}, Features: []Feature{doorman()}}
	if filepath.Base(os.Args[0]) == "undeclared" {
		Main(c)
	}
	c.Plugins = all
	Main(c)
}

// doorman is a feature that treats a pod by its container ID, with the flag -doorman.
func doorman() Feature {
	var kind string
	added := func(ctx context.Context, pod server.Attachment) error {
		switch pod.ContainerID {
		case "refused":
			return errors.New("the doorman refuses")
		case "early":
			return cni.Errorf(cni.CodeTryAgain, "the doorman is not ready")
		case "slow":
			<-ctx.Done()
		}
		return ctx.Err()
	}
	return Feature{
		Name:  "doorman",
		Flags: func(f *flag.FlagSet) { f.StringVar(&kind, "doorman", "", "") },
		Configure: func(c *Config) error {
			c.Serve.Gate = strings.HasSuffix(kind, "gate")
			return nil
		},
		Start: func(*Node) (Hooks, error) {
			page := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, `"doorman"`) })
			pages := map[string]http.Handler{"GET /healthz": page, "GET /status": page}
			return map[string]Hooks{
				"plain":         {PodAdded: added},
				"gate":          {PodAdded: added},
				"optional-gate": {PodAdded: added, Optional: func() bool { return true }},
				"checking-gate": {PodCheck: added},
				"pages":         {Pages: pages, PrivatePages: pages},
			}[kind], nil
		},
	}
}

// linksToSelf returns a directory in which the test has these names.
func linksToSelf(t *testing.T, names ...string) string {
	self, err := os.Executable()
	require.NoError(t, err)
	dir := t.TempDir()
	for _, name := range names {
		require.NoError(t, os.Symlink(self, filepath.Join(dir, name)))
	}
	return dir
}

// newProgramNode returns a node for runProgram under a name, and the flags with which it installs from an image.
func newProgramNode(t *testing.T, name string, image ...string) (testNode, []string) {
	n := newTestNode(t)
	n.Forward()
	n.program = filepath.Join(linksToSelf(t, name), name)
	return n, []string{"-plugin=ptp", "-bin-dir", n.bin(), "-executables", linksToSelf(t, image...)}
}

// bin is not in /run, which may be small or forbid execution.
func (n testNode) bin() string { return filepath.Dir(n.topology) + "-bin" }

// attach runs the ADD of a new pod.
func (n testNode) attach(t *testing.T, list *chain.List, id, ifName string) error {
	runner := n.machine.Runner(t, n.bin(), n.dir+"/cache")
	attachment := chain.Attachment{ContainerID: id, NetNS: rig.NewNamespace(t).Path(), IfName: ifName}
	_, err := runner.Add(t.Context(), list, attachment)
	if errors.Is(err, chain.ErrAttached) { // by an earlier attempt
		return errors.Join(err, runner.Del(t.Context(), list, attachment))
	}
	return err
}

func (n testNode) addPod(t *testing.T, id string) error {
	list, err := chain.LoadNetwork(n.dir+"/conf", "test")
	require.NoError(t, err)
	return n.attach(t, list, id, "eth0")
}

func (n testNode) requireLoopback(t *testing.T) {
	list, err := chain.Parse([]byte(`{"cniVersion": "0.3.1", "name": "lo", "plugins": [{"type": "loopback"}]}`))
	require.NoError(t, err)
	require.NoError(t, n.attach(t, list, "pod", "lo"))
}

func isSettled(r status.Report) bool {
	for _, target := range r.Targets {
		if !target.Converged {
			return false
		}
	}
	return r.Ready
}

func acmeTemplate(t *testing.T, ipam string) string {
	path := t.TempDir() + "/template"
	require.NoError(t, os.WriteFile(path, []byte(templateOf(`{"type": "acme", "readyFile": {{json .ReadyFile}},
		"ipam": {"type": "`+ipam+`", "dataDir": {{json .DataDir}}, "subnet": {{json (index .Subnets 0).Prefix}}}}`)), 0o600))
	return path
}

// The agent even has the name of one of its plugins.
func TestOneFileIsAgentAndPlugins(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	n, flags := newProgramNode(t, "acme")
	stop := n.start(t, flags...)
	assert.Empty(t, n.await(t, isSettled).Warnings)
	stop()
	list, err := chain.LoadNetwork(n.dir+"/conf", "test")
	require.NoError(t, err)
	assert.Equal(t, "1.1.0", list.Version())
	assert.Contains(t, list.PluginTypes(), "cnikit-portmap")
	n.requireLoopback(t)

	bin := n.bin()
	for name := range plugins.All() {
		assert.True(t, host.SameFile(bin+"/acme", filepath.Join(bin, name)), name)
	}
	assert.False(t, host.SameFile(bin+"/acme", bin+"/loopback"), "another installer may overwrite it")
	out, err := exec.CommandContext(t.Context(), bin+"/loopback").CombinedOutput()
	require.NoError(t, err)
	assert.Contains(t, string(out), loopback.Plugin().About)

	out, err = n.command(t, "uninstall", "-bin-dir", bin).CombinedOutput()
	require.NoError(t, err, "%s", out)
	left, err := os.ReadDir(bin)
	require.NoError(t, err)
	assert.Empty(t, left)
}

func TestABuiltInIPAMPluginNeedsNoFile(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	for name, image := range map[string][]string{"declared": nil, "undeclared": {"acme", "cnikit-loopback"}} {
		t.Run(name, func(t *testing.T) {
			n, flags := newProgramNode(t, name, image...)
			stop := n.start(t, append(flags, "-conflist-template", acmeTemplate(t, "acme-ipam"))...)
			r := n.await(t, isSettled)
			assert.Empty(t, r.Warnings)
			assert.Empty(t, r.Blockers)
			require.NoError(t, n.addPod(t, "pod"))
			list, err := chain.LoadNetwork(n.dir+"/conf", "test")
			require.NoError(t, err)
			assert.Equal(t, "1.1.0", list.Version())
			stop()

			n.start(t, append(flags, "-conflist-template", acmeTemplate(t, "host-local"))...)
			missing := warns(codes.PluginMissing, n.dir+"/conf/10-test.conflist")
			n.await(t, func(r status.Report) bool { return missing(r) && strings.Contains(r.Warnings[0], "host-local") })
		})
	}
}

// The file takes any call without CNI_COMMAND and without arguments for the command run.
func TestTheSearchForLoopbackStartsNoAgent(t *testing.T) {
	image := imageWith(t, "cnikit-ipam")
	script := `#!/bin/sh
[ -z "$CNI_COMMAND$1" ] && : >"${0%/*}/started"
echo '{"supportedVersions": ["1.0.0"]}'
`
	require.NoError(t, os.WriteFile(image+"/cnikit-bridge", []byte(script), 0o755))

	code, out := execute(t, Config{}, "install", "-executables", image, "-bin-dir", t.TempDir())
	require.Zero(t, code, out)
	assert.NoFileExists(t, image+"/started")
}

func TestRefusalsAndSkippedHooks(t *testing.T) {
	testenv.Long(t)
	t.Parallel()

	for flag, want := range map[string]struct {
		fail, start []string
		warning     bool
	}{
		"-doorman=plain -serve=notices": {fail: []string{"refused", "early"}, start: []string{"welcome"}},
		"-doorman=plain":                {start: []string{"refused"}, warning: true},
		"-doorman=gate":                 {fail: []string{"refused", "early"}, start: []string{"slow"}, warning: true},
		"-doorman=optional-gate":        {fail: []string{"refused"}, start: []string{"early", "slow"}},
		"-doorman=checking-gate":        {start: []string{"refused"}, warning: true},
	} {
		t.Run(flag, func(t *testing.T) {
			n, flags := newProgramNode(t, "agent")
			require.NoError(t, os.Symlink(linksToSelf(t, "cnikit-ptp", "cnikit-portmap"), n.bin()))
			flags = append(strings.Fields(flag), flags[0])
			require.NoError(t, remote.Gate{Closed: []string{"bank"}}.Write(conflist.Socket(n.dir, "test")))

			n.start(t, flags...)
			assert.Equal(t, want.warning, warns(codes.PodHooksSkipped, "doorman")(n.await(t, isSettled)))
			assert.Equal(t, want.warning, strings.Contains(fmt.Sprint(n.check(t, "fail", flags...)), codes.PodHooksSkipped))

			for _, id := range want.fail {
				// Behind the gate, a pod passes until the agent answers in time.
				require.Eventually(t, func() bool {
					return strings.Contains(fmt.Sprint(n.addPod(t, id)), "the doorman")
				}, rig.Patience, 10*time.Millisecond, id)
			}
			for _, id := range want.start {
				assert.NoError(t, n.addPod(t, id), id)
			}
		})
	}
}

func TestAPageOfAFeatureMayHaveAPatternOfTheAgent(t *testing.T) {
	t.Parallel()
	n, _ := newProgramNode(t, "agent")
	n.start(t, "-plugin=ptp", "-doorman=pages")
	n.await(t, isSettled)

	var page string
	require.Eventually(t, func() bool {
		return status.Get(t.Context(), n.dir+"/status.sock", "/healthz", &page) == nil
	}, rig.Patience, 10*time.Millisecond)
	assert.Equal(t, "doorman", page)

	overview, err := status.Ask(t.Context(), n.dir+"/status.sock")
	require.NoError(t, err)
	assert.Equal(t, "a", overview.Node)
}
