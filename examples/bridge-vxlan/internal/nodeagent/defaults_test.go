package nodeagent

import (
	"cmp"
	"flag"
	"io"
	"os"
	"regexp"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
)

// sharedFlags returns the flags whose defaults are the same in the chart, the agent and the library.
func sharedFlags() []string {
	return []string{"network-policy", "network-policy-own-node", "network-policy-cluster", "accept-forward", "plugin"}
}

// defaultsOf returns the defaults of the shared flags in a program.
func defaultsOf(t *testing.T, c agent.Config) map[string]string {
	var flags *flag.FlagSet
	c.Features = append(c.Features, agent.Feature{Flags: func(f *flag.FlagSet) { flags = f }})
	require.Zero(t, agent.Execute(t.Context(), c, []string{"help", "run"}, io.Discard, io.Discard))

	defaults := map[string]string{}
	for _, name := range sharedFlags() {
		defaults[name] = flags.Lookup(name).DefValue
	}
	return defaults
}

// withPolicies adds the features of the README's agent.
func withPolicies(c agent.Config, o policies.Options) agent.Config {
	cluster := &kube.Cluster{}
	c.Features = []agent.Feature{cluster.Feature(), policies.Feature(cluster, o)}
	return c
}

func TestTheAgentAndTheLibraryHaveTheDefaultsOfTheChart(t *testing.T) {
	manifest, err := os.ReadFile("../../deploy/cnikit.yaml") // the chart with its default values
	require.NoError(t, err)

	chart := map[string]string{}
	for _, name := range sharedFlags() {
		arg := regexp.MustCompile(`(?m)^ +- -` + name + `(?:=(.+))?$`).FindStringSubmatch(string(manifest))
		require.NotNil(t, arg, "the chart must pass -%s", name)
		chart[name] = cmp.Or(arg[1], "true")
	}

	assert.Equal(t, chart, defaultsOf(t, config("")))
	assert.Equal(t, chart, defaultsOf(t, withPolicies(agent.Config{}, policies.Options{})))
}

func TestAProgramCanTurnEachDefaultOff(t *testing.T) {
	var c agent.Config
	c.Filter.SkipAcceptForward = true
	c.Conflist.Plugin = "bridge"
	c = withPolicies(c, policies.Options{Disabled: true, SkipOwnNode: true, SkipCluster: true})

	assert.Equal(t, map[string]string{
		"network-policy": "false", "network-policy-own-node": "false", "network-policy-cluster": "false",
		"accept-forward": "false", "plugin": "bridge",
	}, defaultsOf(t, c))
}

func TestPoliciesAreOnWithTheKubeSourceOnly(t *testing.T) {
	assert.True(t, configured(t, "-node=a", "-source=kube").Serve.Gate)
	assert.False(t, configured(t, "-node=a", "-source=kube", "-network-policy=false").Serve.Gate)
	assert.False(t, configured(t, "-node=a").Serve.Gate)
}

func TestAcceptForwardReachesTheFilter(t *testing.T) {
	assert.False(t, configured(t, "-node=a").Filter.SkipAcceptForward)
	assert.True(t, configured(t, "-node=a", "-accept-forward=false").Filter.SkipAcceptForward)
}
