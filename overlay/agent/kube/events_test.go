package kube_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
)

func TestEventsNeedTheKubeSource(t *testing.T) {
	cluster := &kube.Cluster{Events: true}
	config := agent.Config{Features: []agent.Feature{cluster.Feature()}}
	require.EqualError(t, agent.Run(t.Context(), config, "-source=file"),
		"-events and -node-condition: need the Kubernetes API; set -source kube, or omit them")
}
