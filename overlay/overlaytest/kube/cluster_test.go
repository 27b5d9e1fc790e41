package kube

import (
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestAnAgentStartsAfterOneThatHasFailed(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	cluster := New(t, 1, example+"custom-agent.yaml", map[string]string{
		"bin/custom-agent": example, "bin/custom-agent-plugins": example + "cmd/custom-agent-plugins",
	})

	err := cluster.TryStart(cluster.Nodes[0], "-wrong")
	require.ErrorAs(t, err, new(*exec.ExitError))
	require.ErrorContains(t, err, "-wrong")
	cluster.Start(cluster.Nodes[0])
}
