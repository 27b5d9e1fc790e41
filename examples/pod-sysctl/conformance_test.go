package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
)

const conf = `{"name": "net", "type": "pod-sysctl", "sysctls": {"net.ipv4.tcp_keepalive_time": "123"}}`

// target returns the plugin with a configuration, and the arguments that runtimes pass for a Kubernetes pod.
func target(config string) cnitest.Target {
	return cnitest.Target{
		Handler: plugin().Handler(), Config: []byte(config), Profile: cnitest.ProfileChained,
		Args: cni.Args{
			{Key: "IgnoreUnknown", Value: "1"},
			{Key: "K8S_POD_NAMESPACE", Value: "shop"},
			{Key: "K8S_POD_NAME", Value: "checkout-7d9f8c6b5d-x2x4q"},
			{Key: "K8S_POD_INFRA_CONTAINER_ID", Value: strings.Repeat("c0", 32)},
			{Key: "K8S_POD_UID", Value: "0b8a6f3e-5c1d-4e7a-9f20-3d6c8b1a4e55"},
		},
	}
}

func TestAddChangesThePodAndCheckNoticesDrift(t *testing.T) {
	const key = "net.ipv4.tcp_keepalive_time"
	calls := cnitest.NewLifecycle(t, target(conf))
	pod, err := netif.Open(calls.Container().Path())
	require.NoError(t, err)
	defer pod.Close()

	_, err = calls.Add()
	require.NoError(t, err)
	value, err := pod.Sysctl(key)
	require.NoError(t, err)
	require.Equal(t, "123", value)
	require.NoError(t, calls.Check())

	_, err = pod.SetSysctl(key, "124")
	require.NoError(t, err)
	require.ErrorContains(t, calls.Check(), key)
}

// The plugin keeps the specification, in the test's own process.
func TestConformance(t *testing.T) {
	cnitest.Run(t, target(conf), cnitest.Options{Strict: true})
}

// The suite only notes that a plugin refuses a pod network. Delete this test if yours needs a particular one.
func TestAcceptsOtherNetworks(t *testing.T) {
	cnitest.Need(t)
	report, err := cnitest.Examine(t.Context(), target(conf), cnitest.Options{Run: "chaining/other-networks"})
	require.NoError(t, err)
	require.Equal(t, 1, report.Count(cnitest.Kept), "see TestConformance")
	for _, refusal := range report.Notes {
		t.Error(refusal)
	}
}

// The suite runs again on the executable, which is also killed, and called with a broken environment.
func TestExecutable(t *testing.T) {
	cnitest.Need(t) // skip before the build
	executable := target(conf)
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
