package home

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// A node's name may be a prefix of another node's name.
func TestCgroupsOfOneName(t *testing.T) {
	testenv.Root(t)
	h, err := FindHierarchies()
	require.NoError(t, err)
	names := []string{"cnikit-e2e-test-node1", "cnikit-e2e-test-node10"}
	var sleepers []*exec.Cmd
	for _, name := range names {
		group, err := h.Create(name)
		require.NoError(t, err)
		t.Cleanup(func() { assert.NoError(t, h.Remove(context.WithoutCancel(t.Context()), name)) })
		sleeper := exec.CommandContext(t.Context(), "sleep", "infinity")
		sleeper.SysProcAttr = &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(group.Fd())}
		require.NoError(t, sleeper.Start())
		require.NoError(t, group.Close())
		sleepers = append(sleepers, sleeper)
	}
	require.NoError(t, h.Remove(t.Context(), names[0]))
	require.ErrorContains(t, sleepers[0].Wait(), "killed")
	assert.NoDirExists(t, filepath.Join(h.V2, names[0]))
	left, err := Processes(filepath.Join(h.V2, names[1], "system"))
	require.NoError(t, err)
	assert.Equal(t, []int{sleepers[1].Process.Pid}, left)
	require.NoError(t, h.Remove(t.Context(), "cnikit-e2e-test-*"))
	require.ErrorContains(t, sleepers[1].Wait(), "killed")
	require.NoError(t, h.Remove(t.Context(), "cnikit-e2e-test-*"), "nothing there is no error")
}

// A guest has only cgroup v2, as most machines do.
func TestCgroupsInGuests(t *testing.T) {
	guest.Test(t, "^TestCgroupHasTheControllersOfTheKubelet$", guest.Options{Kernel: guest.Usual})
}

func TestCgroupHasTheControllersOfTheKubelet(t *testing.T) {
	testenv.InGuest(t)
	likeSystemd := []byte("+cpu +memory +pids")
	require.NoError(t, os.WriteFile(cgroupRoot+"/cgroup.subtree_control", likeSystemd, 0))
	h, err := FindHierarchies()
	require.NoError(t, err)

	group, err := h.Create("node1")
	require.NoError(t, err)
	require.NoError(t, group.Close())

	controllers, err := os.ReadFile(cgroupRoot + "/node1/cgroup.controllers")
	require.NoError(t, err)
	assert.ElementsMatch(t, []string{"cpu", "cpuset", "hugetlb", "memory", "pids"}, strings.Fields(string(controllers)))
}
