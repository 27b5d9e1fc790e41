package agent_test

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestAgentFollowsTheNodesOfAnAPIServer(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newAPIServer(t, h, nodeA(), nodeB())
	h.startOn(t, api)
	r := h.status(t, isReady)
	assert.Empty(t, r.Source)
	assert.FileExists(t, h.conflist())
	h.routes(t, []string{"10.244.2.0/24", "fd00:2::/64"}, nil)

	api.put(member("c", "192.0.2.3", "10.244.3.0/24", "fd00:3::/64"))
	h.routes(t, []string{"10.244.2.0/24", "10.244.3.0/24", "fd00:3::/64"}, nil)

	api.Delete("nodes", "b")
	h.routes(t, []string{"10.244.3.0/24", "fd00:3::/64"}, []string{"10.244.2.0/24", "fd00:2::/64"})
}

// If the API server is down, a ready node stays ready, and the status reports the error.
func TestAgentOutlivesTheAPIServer(t *testing.T) {
	long(t)
	h := newHost(t)
	api := newAPIServer(t, h, nodeA(), nodeB())
	h.startOn(t, api)
	h.status(t, isSettled)
	before := h.state(t)

	api.endpoint.Down()
	r := h.status(t, func(r report) bool { return len(r.Source) > 0 })
	assert.True(t, r.Ready)
	requireFinding(t, findingsAt(r.Findings, "source"), apiServerDown())
	require.Empty(t, before.Diff(h.state(t)))

	api.put(member("c", "192.0.2.3", "10.244.3.0/24", "fd00:3::/64"))
	api.endpoint.Up()
	h.routes(t, []string{"10.244.2.0/24", "10.244.3.0/24", "fd00:3::/64"}, nil)
	h.status(t, func(r report) bool { return r.Ready && len(r.Source) == 0 })
}

func TestAgentReportsAMissingAPIServer(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newAPIServer(t, h, nodeA())
	api.endpoint.Down()

	h.startOn(t, api)
	r := h.notReadyFor(t, apiServerDown())
	assert.Contains(t, r.Reason, api.endpoint.Address)
	assert.Equal(t, []string{r.Reason}, r.Source)
	assert.NoFileExists(t, h.conflist())

	api.endpoint.Up()
	h.status(t, func(r report) bool { return r.Ready && len(r.Source) == 0 })
	assert.FileExists(t, h.conflist())
}

// A node without its Node is not in a network, but keeps its setup, because the Node may come back.
func TestANodeThatIsDeletedKeepsItsDataPath(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newAPIServer(t, h, nodeA(), nodeB())
	h.startOn(t, api)
	h.status(t, isSettled)
	before := h.state(t)

	api.Delete("nodes", "a")
	h.notReadyFor(t, finding("node-problem", "a", `which are "b"`))
	assert.FileExists(t, h.conflist())
	assert.Empty(t, before.Diff(h.state(t)))

	api.put(nodeA())
	h.status(t, isSettled)
	assert.Empty(t, before.Diff(h.state(t)))
}

func TestAgentNeedsAUsableKubeconfig(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	for want, flags := range map[string][]string{
		"no-such-file": {"-source", "kube", "-kubeconfig", "/no-such-file"},
		"KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT are not set": {"-source", "kube"},
	} {
		cmd := h.command(t, append([]string{"run", "-node", "a"}, flags...)...)
		cmd.Env = []string{"PATH=/"}
		require.Error(t, cmd.Run())
		assert.Contains(t, h.log(), want)
	}
}
