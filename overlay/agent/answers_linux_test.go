package agent

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/overlaytest"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	askingProgram = "asking"

	greet remote.Query[string, string] = "greet"
)

func greeting(reply func(context.Context, string) (string, error)) Hooks {
	return Hooks{Answers: []server.Answer{server.Answering(greet, reply)}}
}

func hello(_ context.Context, name string) (string, error) { return "hello " + name, nil }

// runAskingProgram is a secondary agent with an answer. With the argument "ask", it does what its plugin would.
func runAskingProgram() {
	if len(os.Args) == 2 && os.Args[1] == "ask" {
		client := remote.For(askingProgram)
		client.Wait = time.Second

		answer, err := greet.Ask(context.Background(), client, cni.CommandAdd, "pod")
		if err != nil {
			answer = fmt.Sprintf("%d: %v", cni.AsError(err).Code, err)
		}
		fmt.Print(answer)
		os.Exit(0)
	}

	start := func(*Node) (Hooks, error) { return greeting(hello), nil }
	Main(Config{Program: askingProgram, Secondary: true, Features: []Feature{{Name: "greeter", Start: start}}})
}

func newAskingNode(t *testing.T) *overlaytest.Node {
	t.Parallel()
	return overlaytest.Nodes(t, 1, filepath.Join(linksToSelf(t, askingProgram), askingProgram))[0]
}

func askAgent(t *testing.T, n *overlaytest.Node) string {
	out, err := n.Run("ask")
	require.NoError(t, err)
	return out
}

func awaitAnswer(t *testing.T, n *overlaytest.Node) {
	t.Helper()
	rig.Await(t, "the agent answers", func() bool { return askAgent(t, n) == "hello pod" })
}

func TestAPluginFindsItsAgentInAnyDataDir(t *testing.T) {
	n := newAskingNode(t)
	topology := "-topology=" + overlaytest.TopologyFile
	assert.Contains(t, askAgent(t, n), "11: the node agent at /var/lib/cni/networks/.cnikit-agent/asking/agent.sock")

	n.Start(topology, "-data-dir=/var/lib/other")
	awaitAnswer(t, n)
	n.Stop()
	assert.Contains(t, askAgent(t, n), "11: the node agent at /var/lib/other/.cnikit-agent/asking/agent.sock")

	n.Start(topology)
	awaitAnswer(t, n)
	n.Stop()

	_, err := n.Run("uninstall")
	require.NoError(t, err)
	assert.NoDirExists(t, n.Path("/run/asking"))
	assert.NoDirExists(t, n.Path("/var/lib/cni/networks/.cnikit-agent"))
}

func TestAnAgentThatCannotAnswerStopsARollout(t *testing.T) {
	n := newAskingNode(t)
	dir := n.Path("/var/lib/cni/networks/.cnikit-agent/asking")
	require.NoError(t, os.MkdirAll(dir, 0o700))
	require.NoError(t, os.Chmod(dir, 0o755))

	_ = n.TryStart("-topology", overlaytest.TopologyFile) // It may return before the first attempt to serve.
	awaitBlocker := func(want bool) {
		rig.Await(t, fmt.Sprint("a blocker: ", want), func() bool {
			r, err := status.Read(n.Path("/run/asking/status.json"))
			return err == nil && r.Ready && strings.Contains(fmt.Sprint(r.Blockers), "mode 0755") == want
		})
	}
	awaitBlocker(true)

	require.NoError(t, os.Chmod(dir, 0o700))
	awaitAnswer(t, n)
	awaitBlocker(false)
}

func TestAQueryHasOneAnswer(t *testing.T) {
	a := agentWith(t, Services{}, greeting(hello))
	start := func(h Hooks) error {
		return a.startFeatures(t.Context(), []Feature{{Name: "porter", Start: func(*Node) (Hooks, error) { return h, nil }}})
	}
	assert.ErrorContains(t, start(greeting(hello)), `porter: Hooks.Answers[0]: the feature doorman already answers the query "greet"`)
	assert.ErrorContains(t, start(Hooks{Answers: make([]server.Answer, 1)}), "porter: Hooks.Answers[0] has no function")
}

func TestAnAnswerThatHangsRestartsTheAgentButLeavesTheNodeReady(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		release := make(chan struct{})
		a := agentWith(t, Services{Notices: true}, greeting(func(ctx context.Context, name string) (string, error) {
			if name == "hung" {
				<-release
				return "", ctx.Err()
			}
			return "", cni.Errorf(cni.CodeInvalidConfig, "refused")
		}))
		reply := a.answers()[0].Reply

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		var hung error
		go func() { _, hung = reply(ctx, []byte(`"hung"`)) }()

		time.Sleep(2 * time.Minute)
		synctest.Wait()
		found := a.stuckHooks()
		require.Len(t, found, 1)
		assert.Equal(t, []any{codes.HookStuck, "doorman", reconcile.Warning},
			[]any{found[0].Code, found[0].Subject, found[0].Level})
		assert.Empty(t, a.stuckForAllPods())
		assert.ErrorContains(t, a.calls.Health(), `Answers["greet"]`)

		_, err := reply(t.Context(), []byte(`"other"`))
		assert.EqualError(t, err, "refused")
		assert.NoError(t, a.calls.Health(), "the hook still works for other pods")

		close(release)
		synctest.Wait()
		assert.ErrorContains(t, hung, "of the feature doorman")
		assert.Empty(t, a.stuckHooks())
	})
}

func TestASecondaryAgentGetsNoAnnotations(t *testing.T) {
	code, out := execute(t, Config{Program: "tenants", Secondary: true, PodAnnotations: []string{"a"}}, "plan")
	assert.Equal(t, 1, code)
	assert.Contains(t, out, "Config.PodAnnotations: only the cluster's pod network can have that")
}
