package kubepod

import (
	"context"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/dropin"
)

// An event changes the cluster, while the node is locked.
type event = func(*node)

func deleted(path string) event { return func(n *node) { delete(n.objects, path) } }

func terminating(path string) event {
	return func(n *node) { n.objects[path] = `{"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}` }
}

func answers(status int, paths ...string) event {
	return func(n *node) {
		for _, path := range paths {
			n.statuses[path] = status
		}
	}
}

func answersAll(status int) event {
	return answers(status, tokenPath, ownPod, ownDaemonSet, ownNamespace)
}

func revoked(n *node) { clear(n.tokens) }
func expired(n *node) { n.clock = n.clock.Add(25 * time.Hour) }

// restarted replaces the installer with one that has yet to get a token.
func restarted(n *node) { n.startInstaller(n.installer.mount) }

// withoutPodName gives the installer a token that is not bound to its Pod.
func withoutPodName(n *node) {
	n.ownToken = "opaque"
	n.mount("token", n.ownToken)
}

func (n *node) play(events []event) {
	for _, e := range events {
		n.locked(func() { e(n) })
	}
}

func TestRemoved(t *testing.T) {
	const stays, noDaemonSet, noNamespace, noAccess = "^$", "DaemonSet system/", "namespace system", "revoked"
	usualName := daemonSetPath("system", "mesh")
	notRenamed := func(n *node) { n.objects[usualName] = "{}" }
	withoutRule := answers(http.StatusForbidden, ownDaemonSet)
	ownRevoked := answers(http.StatusUnauthorized, tokenPath)
	serverAhead := func(n *node) { n.skew = 48 * time.Hour }
	serverBehind := func(n *node) { n.skew = -48 * time.Hour }
	otherOwner := func(n *node) { n.objects[ownPod] = strings.Replace(n.objects[ownPod], "apps/", "apps.kruise.io/", 1) }

	for name, c := range map[string]struct {
		before, after []event // the installer's first token
		want          string
	}{
		"rollout":                    {nil, []event{terminating(ownPod)}, stays},
		"pod deleted by force":       {nil, []event{deleted(ownPod), ownRevoked}, stays},
		"rollout without the rule":   {[]event{withoutRule}, []event{ownRevoked}, stays},
		"rollout with a wrong guess": {[]event{withoutPodName}, nil, stays},
		"another controller":         {[]event{otherOwner, deleted(ownDaemonSet)}, nil, stays},
		"rollout that drops a rule":  {nil, []event{answers(403, ownNamespace, tokenPath)}, stays},
		"throttled":                  {nil, []event{answersAll(429)}, stays},
		"server error":               {nil, []event{answersAll(500)}, stays},
		"no credentials":             {nil, []event{func(n *node) { _ = n.installer.Remove(n.executable) }}, stays},

		"revoked and renewed":     {nil, []event{revoked}, stays},
		"revoked, then an outage": {nil, []event{revoked, answers(503, tokenPath)}, stays},
		"expired":                 {nil, []event{expired, ownRevoked}, stays},
		"expired after a restart": {nil, []event{expired, ownRevoked, restarted}, stays},
		"expired, wrong clock":    {[]event{serverAhead}, []event{expired, ownRevoked}, stays},

		"DaemonSet":                 {nil, []event{deleted(ownDaemonSet)}, noDaemonSet},
		"DaemonSet terminating":     {nil, []event{terminating(ownDaemonSet)}, noDaemonSet},
		"DaemonSet and pod":         {nil, []event{deleted(ownDaemonSet), deleted(ownPod)}, noDaemonSet},
		"DaemonSet after a restart": {nil, []event{deleted(ownDaemonSet), restarted}, noDaemonSet},
		"DaemonSet after expiry":    {nil, []event{deleted(ownDaemonSet), expired}, noDaemonSet},
		"DaemonSet by a guess":      {[]event{withoutPodName, notRenamed}, []event{deleted(usualName)}, noDaemonSet},

		"namespace":                  {nil, []event{terminating(ownNamespace)}, noNamespace},
		"namespace without the rule": {[]event{withoutRule}, []event{deleted(ownNamespace)}, noNamespace},

		"accounts":                 {nil, []event{revoked, ownRevoked}, noAccess},
		"accounts after a restart": {nil, []event{revoked, ownRevoked, restarted}, noAccess},
		"accounts, wrong clock":    {[]event{serverBehind}, []event{revoked, ownRevoked}, noAccess},
		"the plugin's account":     {nil, []event{revoked, answers(404, tokenPath)}, noAccess},
		"bindings":                 {nil, []event{answersAll(403)}, noAccess},
	} {
		t.Run(name, func(t *testing.T) {
			n := newNode(t)
			n.play(c.before)
			require.NoError(t, n.ensureAfter(0))

			n.play(c.after)
			assert.Regexp(t, c.want, n.installer.Removed(t.Context(), n.executable))
		})
	}
}

// afterFirst plays an event once the server has answered a request for the path.
func afterFirst(path string, e event) event {
	return func(n *node) { n.afterward = map[string]event{path: e} }
}

func TestRemovedChecksAgain(t *testing.T) {
	recovered := func(n *node) { clear(n.statuses) }
	recoversAfterTwo := func(path string) event { return afterFirst(path, afterFirst(path, recovered)) }
	for name, c := range map[string]struct {
		events  []event
		removed bool
	}{
		"the server is starting":    {[]event{answersAll(403), recoversAfterTwo(tokenPath)}, false},
		"a brief outage":            {[]event{deleted(ownDaemonSet), answersAll(503), recoversAfterTwo(ownNamespace)}, true},
		"the DaemonSet is replaced": {[]event{answers(404, ownDaemonSet), afterFirst(ownDaemonSet, recovered)}, false},
		"the Pod is deleted first":  {[]event{afterFirst(ownDaemonSet, deleted(ownDaemonSet))}, true},
		"SIGTERM overtakes kubectl": {[]event{answers(403, ownDaemonSet), afterFirst(ownNamespace, answersAll(401))}, true},
	} {
		n := newNode(t)
		require.NoError(t, n.ensureAfter(0))
		n.play(c.events)
		assert.Equal(t, c.removed, n.installer.Removed(t.Context(), n.executable) != "", name)
	}
}

func TestThePluginStaysWithoutAnAnswer(t *testing.T) {
	n := newNode(t)
	require.NoError(t, n.ensureAfter(0))
	n.play([]event{answersAll(0)})

	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	assert.Empty(t, n.installer.Removed(ctx, n.executable))

	n.server.Close()
	assert.Empty(t, n.installer.Removed(t.Context(), n.executable))
}

// mountVariable makes the test binary a plugin and its installer, whose own token is in this directory.
const mountVariable = "KUBEPOD_TEST_MOUNT"

func runAsPlugin(mount string) {
	none := cni.NoState[struct{}]
	plugin := cni.Plugin[struct{}]{
		Add: func(ctx context.Context, r *cni.Request[struct{}]) (*cni.Result, error) {
			return &cni.Result{}, Read(ctx, r, new(any), nil)
		},
		Del: none, Check: none, GC: none, Status: cni.Ready[struct{}],
	}

	c := newCredentials("mesh")
	c.mount, c.recheck = mount, time.Millisecond
	dropin.MainWith("mesh", plugin.Handler(), c)
}

// runInstaller stops a real installer after the events, and returns the directory of its files.
func (n *node) runInstaller(t *testing.T, events []event, flags ...string) (dir string) {
	dir = t.TempDir()
	const network = `{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge"}]}`
	require.NoError(t, os.WriteFile(filepath.Join(dir, "10-pods.conflist"), []byte(network), 0o600))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "bridge"), nil, 0o600))

	t.Setenv(mountVariable, n.installer.mount)
	args := append([]string{"install", "-conf-dir", dir, "-bin-dir", dir, "-status-file", t.TempDir() + "/s"}, flags...)
	installer := exec.CommandContext(t.Context(), n.executable, args...)
	installer.Stderr = t.Output()
	require.NoError(t, installer.Start())

	last := dropIn
	if len(flags) > 0 {
		last = "/mesh"
	}
	require.EventuallyWithT(t, func(c *assert.CollectT) { assert.FileExists(c, dir+last) }, time.Minute, time.Second/50)

	n.play(events)
	require.NoError(t, installer.Process.Signal(syscall.SIGTERM))
	require.NoError(t, installer.Wait())
	return dir
}

const dropIn, kubeconfig = "/pods/50-mesh.managed.conf", "/.mesh.kubeconfig"

func TestTheInstallerUninstallsAfterADeletion(t *testing.T) {
	dir := newNode(t).runInstaller(t, []event{deleted(ownDaemonSet)})
	assert.NoFileExists(t, dir+dropIn)
	assert.NoFileExists(t, dir+kubeconfig)
	assert.FileExists(t, dir+"/mesh", "the runtime may be about to call it")

	dir = newNode(t).runInstaller(t, []event{deleted(ownDaemonSet)}, "-executable-only")
	assert.FileExists(t, dir+kubeconfig, "a network still names the plugin")
}

func TestAddGivesTheCommandThatCleansTheNode(t *testing.T) {
	n := newNode(t)
	dir := n.runInstaller(t, nil)
	require.FileExists(t, dir+dropIn)
	n.play([]event{revoked})

	add := exec.CommandContext(t.Context(), dir+"/mesh")
	add.Stdin = strings.NewReader(`{"cniVersion": "1.0.0", "name": "pods", "type": "mesh"}`)
	add.Env = append(os.Environ(),
		"CNI_COMMAND=ADD", "CNI_CONTAINERID=c", "CNI_IFNAME=eth0", "CNI_NETNS="+cnitest.NoNetNS, "CNI_ARGS="+webArgs)
	out, err := add.Output()
	require.Error(t, err)
	command := regexp.MustCompile(`run '(.*?)'`).FindStringSubmatch(string(out))
	require.NotNil(t, command, "%s", out)

	out, err = exec.CommandContext(t.Context(), "sh", "-c", command[1]+" -conf-dir "+dir).CombinedOutput()
	require.NoError(t, err, "%s", out)
	assert.NoFileExists(t, dir+dropIn)
	assert.NoFileExists(t, dir+kubeconfig)
}
