package agent_test

import (
	"os"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

func TestAgentFollowsTheNodesOfAnAPIServer(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newAPIServer(t, h, nodeA(), nodeB())
	h.startOn(t, api)
	r := h.awaitStatus(t, isReady)
	assert.Empty(t, r.Source)
	assert.FileExists(t, h.conflist())
	h.awaitRoutes(t, routes{present: []string{"10.244.2.0/24", "fd00:2::/64"}})

	api.put(newNode("c", "192.0.2.3", "10.244.3.0/24", "fd00:3::/64"))
	h.awaitRoutes(t, routes{present: []string{"10.244.2.0/24", "10.244.3.0/24", "fd00:3::/64"}})

	api.Delete("nodes", "b")
	h.awaitRoutes(t, routes{
		present: []string{"10.244.3.0/24", "fd00:3::/64"},
		absent:  []string{"10.244.2.0/24", "fd00:2::/64"},
	})
}

// If the API server is down, a ready node stays ready, and the status reports the error.
func TestAgentOutlivesTheAPIServer(t *testing.T) {
	long(t)
	h := newHost(t)
	api := newAPIServer(t, h, nodeA(), nodeB())
	h.startOn(t, api)
	h.awaitStatus(t, isSettled)
	before := h.state(t)

	api.endpoint.Down()
	r := h.awaitStatus(t, func(r report) bool { return len(r.Source) > 0 })
	assert.True(t, r.Ready)
	requireFinding(t, findingsAt(r.Findings, "source"), apiServerDown())
	require.Empty(t, before.Diff(h.state(t)))

	api.put(newNode("c", "192.0.2.3", "10.244.3.0/24", "fd00:3::/64"))
	api.endpoint.Up()
	h.awaitRoutes(t, routes{present: []string{"10.244.2.0/24", "10.244.3.0/24", "fd00:3::/64"}})
	h.awaitStatus(t, func(r report) bool { return r.Ready && len(r.Source) == 0 })
}

func TestAgentReportsAMissingAPIServer(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newAPIServer(t, h, nodeA())
	api.endpoint.Down()

	h.startOn(t, api)
	r := h.awaitFirstNotReady(t, apiServerDown())
	assert.Contains(t, r.Reason, api.endpoint.Address)
	assert.Equal(t, []string{r.Reason}, r.Source)
	assert.NoFileExists(t, h.conflist())

	api.endpoint.Up()
	h.awaitStatus(t, func(r report) bool { return r.Ready && len(r.Source) == 0 })
	assert.FileExists(t, h.conflist())
}

// A node without its Node is not in a network, but keeps its setup, because the Node may come back.
func TestANodeThatIsDeletedKeepsItsDataPath(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newAPIServer(t, h, nodeA(), nodeB())
	h.startOn(t, api)
	h.awaitStatus(t, isSettled)
	before := h.state(t)

	api.Delete("nodes", "a")
	h.awaitFirstNotReady(t, finding{Code: codes.NodeProblem, Subject: "a", Text: []string{`which are "b"`}})
	assert.FileExists(t, h.conflist())
	assert.Empty(t, before.Diff(h.state(t)))

	api.put(nodeA())
	h.awaitStatus(t, isSettled)
	assert.Empty(t, before.Diff(h.state(t)))
}

func TestAgentNeedsAUsableKubeconfig(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	for want, flags := range map[string][]string{
		"no-such-file": {"-source", "kube", "-kubeconfig", "/no-such-file"},
		"KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT are not set": {"-source", "kube"},
	} {
		cmd := h.prepare(t, append([]string{"run", "-node", "a"}, flags...)...)
		cmd.Env = []string{"PATH=/", "GORACE=" + os.Getenv("GORACE")}
		require.Error(t, cmd.Run())
		assert.Contains(t, h.log(), want)
	}
}
