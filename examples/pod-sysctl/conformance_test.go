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

func TestAddChangesThePodAndCheckNoticesDrift(t *testing.T) {
	const key = "net.ipv4.tcp_keepalive_time"
	calls := cnitest.NewLifecycle(t, cnitest.Target{
		Handler: plugin().Handler(), Config: []byte(conf), Profile: cnitest.ProfileChained,
	})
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
	cnitest.Run(t, cnitest.Target{
		Handler: plugin().Handler(), Config: []byte(conf), Profile: cnitest.ProfileChained,
	}, cnitest.Options{Strict: true})
}

// So does the executable, which is also killed, and called with a broken environment.
func TestExecutable(t *testing.T) {
	cnitest.Need(t) // skip before the build
	cnitest.Run(t, cnitest.Target{
		Path: []string{build(t)}, Config: []byte(conf), Profile: cnitest.ProfileChained,
	}, cnitest.Options{Strict: true})
}

// build returns the directory that has the plugin under the name of its type.
func build(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	require.NoError(t, os.Symlink(cnitest.Build(t, "."), filepath.Join(dir, plugin().Type)))
	return dir
}
