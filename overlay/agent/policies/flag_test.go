package policies_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
)

func TestPoliciesNeedTheKubeSource(t *testing.T) {
	cluster := &kube.Cluster{}
	enforce := policies.Feature(cluster, policies.Options{})
	config := agent.Config{Features: []agent.Feature{cluster.Feature(), enforce}}
	require.EqualError(t, agent.Run(t.Context(), config, "-source=file", "-network-policy"),
		`-network-policy: policies come from the Kubernetes API; use -source kube, or -network-policy=false`)
}
