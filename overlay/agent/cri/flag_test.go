package cri_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/cri"
)

func TestSocketFlagNeedsAPath(t *testing.T) {
	config := agent.Config{Features: []agent.Feature{cri.Feature("/run/containerd/containerd.sock")}}
	require.EqualError(t, agent.Run(t.Context(), config, "-cri-socket=tcp://runtime"),
		`-cri-socket="tcp://runtime": is not an absolute path; start it with a slash`)
}
