package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
)

const conf = `{"name": "net", "type": "pod-sysctl", "sysctls": {"net.ipv4.tcp_keepalive_time": "123"}}`

// target returns the plugin with a configuration, and the arguments that runtimes pass for a Kubernetes pod.
func target(t *testing.T, config string) cnitest.Target {
	args, env := cnitest.FakePod(t, `{"metadata": {"namespace": "shop", "name": "checkout-7d9f8c6b5d-x2x4q"}}`, `{}`)
	return cnitest.Target{
		Handler: plugin().Handler(), Config: []byte(config), Profile: cnitest.ProfileChained, Args: args, Env: env,
	}
}

func TestAddChangesThePodAndCheckNoticesDrift(t *testing.T) {
	cnitest.Need(t)
	const key = "net.ipv4.tcp_keepalive_time"
	calls := cnitest.NewLifecycle(t, target(t, conf))
	pod, err := netif.Open(calls.Container().Path())
	require.NoError(t, err)
	defer pod.Close()

	_, err = calls.Add()
	require.NoError(t, err)
	value, err := pod.Sysctl(key)
	require.NoError(t, err)
	require.Equal(t, "123", value, "if the plugin selects pods, it must select the one in target")
	require.NoError(t, calls.Check())

	_, err = pod.SetSysctl(key, "124")
	require.NoError(t, err)
	require.ErrorContains(t, calls.Check(), key)
}

// If the plugin reads its Pod, it must skip the pods that the cluster needs in order to recover.
func TestSystemPodsStartWithoutTheAPI(t *testing.T) {
	cnitest.Need(t)
	system := target(t, conf)
	system.Args, system.Env = cnitest.FakePod(t, nil, `{"metadata": {"name": "kube-system"}}`)
	calls := cnitest.NewLifecycle(t, system)

	_, err := calls.Add()
	require.NoError(t, err, "skip kube-system before you call kubepod.Read")
	require.NoError(t, calls.Check(), "CHECK must pass for a pod that ADD has left alone")
}

// The plugin keeps the specification, in the test's own process.
func TestConformance(t *testing.T) {
	cnitest.Run(t, target(t, conf), cnitest.Options{Strict: true})
}

// The suite only notes that a plugin refuses a pod network. Delete this test if yours needs a particular one.
func TestAcceptsOtherNetworks(t *testing.T) {
	cnitest.Need(t)
	report, err := cnitest.Examine(t.Context(), target(t, conf), cnitest.Options{Run: "chaining/other-networks"})
	require.NoError(t, err)
	require.Equal(t, 1, report.Count(cnitest.Kept), "see TestConformance")
	for _, refusal := range report.Notes {
		t.Error(refusal)
	}
}

// The suite runs again on the executable, which is also killed, and called with a broken environment.
func TestExecutable(t *testing.T) {
	cnitest.Need(t) // skip before the build
	executable := target(t, conf)
	executable.Handler, executable.Path = nil, []string{build(t)}
	cnitest.Run(t, executable, cnitest.Options{Strict: true})
}

// build returns the directory that has the plugin under the name of its type.
func build(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	require.NoError(t, os.Symlink(cnitest.Build(t, "."), filepath.Join(dir, plugin().Type)))
	return dir
}
