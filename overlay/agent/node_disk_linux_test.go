package agent_test

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/internal/codes"
)

// An agent without policies and -serve only cleans up after its predecessor, and nothing but the disk changes.
func TestLeftoversGoWhenTheDiskIsWritableAgain(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	dir, setReadOnly := mountAgentDir(t, h)
	leftovers := []string{"agent.sock.gate", "policy-cluster", "policy-pods.json", "policy-pods.json.tmp"}
	for _, name := range leftovers {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), nil, 0o600))
	}

	setReadOnly(true)
	h.start(t)
	h.awaitLog(t, "cannot serve plugin requests", 1)
	stuck := finding{Code: codes.PolicyGateError, Text: []string{syscall.EROFS.Error()}}
	h.awaitFinding(t, stuck)

	setReadOnly(false)
	for _, name := range leftovers {
		awaitNoFile(t, filepath.Join(dir, name))
	}
	h.awaitNoFinding(t, stuck)

	// The server replays the queued DELs and prunes the records.
	require.Eventually(t, func() bool { return exists(filepath.Join(dir, "agent.sock")) }, patience, step)
	require.Equal(t, 1, strings.Count(h.log(), "cannot serve plugin requests"))
}

func TestAnUnwritableGateIsOneFinding(t *testing.T) {
	long(t)
	r := newGateRig(t)
	dir, setReadOnly := mountAgentDir(t, r.host)
	r.runWithPolicies()

	setReadOnly(true)
	r.api.putJSON("NetworkPolicy", `{"metadata":{"namespace":"free","name":"all"},"spec":{"podSelector":{}}}`)
	unwritable := finding{Code: codes.PolicyGateError, Text: []string{syscall.EROFS.Error()}}
	r.awaitFinding(t, unwritable)

	// Each change of the gated namespaces causes another attempt.
	r.api.putJSON("NetworkPolicy", `{"metadata":{"namespace":"vpn","name":"all"},"spec":{"podSelector":{}}}`)
	require.Never(t, func() bool { return strings.Count(r.log(), codes.PolicyGateError) > 1 }, 10*step, step)

	setReadOnly(false)
	awaitFileText(t, remote.GatePath(filepath.Join(dir, "agent.sock")), `"closed":["*"]}`, 1)
	r.awaitNoFinding(t, unwritable)
}

// mountAgentDir puts the directory with the socket, the gate and the records on a disk of its own.
func mountAgentDir(t *testing.T, h *host) (dir string, setReadOnly func(bool)) {
	dir = h.path("leases", ".cnikit-agent", "cnikit")
	require.NoError(t, os.MkdirAll(dir, 0o700))
	require.NoError(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "mode=700"))
	t.Cleanup(func() { assert.NoError(t, syscall.Unmount(dir, syscall.MNT_DETACH)) })

	return dir, func(readOnly bool) {
		flags := uintptr(syscall.MS_REMOUNT)
		if readOnly {
			flags |= syscall.MS_RDONLY
		}

		// The kernel refuses while a file is open for writing.
		require.Eventually(t, func() bool { return syscall.Mount("", dir, "", flags, "") == nil }, patience, step)
	}
}
