package e2e

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestGeneratedExtension follows a generated extension's README. Its pod is ready only if the agent runs its hooks.
func TestGeneratedExtension(t *testing.T) {
	testenv.Soak(t, "generated")
	requireMachine(t)
	project := generateProject(t, "extension", "myhook")
	s := start(t, cluster.Options{
		Nodes: nodes()[1:2], NodeGrace: time.Minute, Images: []string{assembleImage(t, project)},
	})
	shellOn(t, s.nodes[0], "while umount /sys/fs/bpf; do :; done; mount -t bpf bpf /sys/fs/bpf")
	s.kustomize(t, "extensions")
	web := s.runPods(t, "web", s.nodes[0])[0]
	author := s.newOperator(t, project)

	const deploy = "make deploy; kubectl -n kube-system rollout status daemonset/myhook --timeout=3m"
	author.shell(t, deploy)
	awaitPort(t, web, true)
	author.shell(t, "sed -i s/-count=53/-drop=69/ myhook.yaml; "+deploy)
	awaitPort(t, web, false)
	require.Contains(t, s.inAgent(t, s.nodes[0], "status"), "myhook")
	author.shell(t, "kubectl delete -f myhook.yaml")
	awaitPort(t, web, true)
}
