package nodeagent

import (
	"flag"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
	kubetest "github.com/cnikit/cnikit/overlay/overlaytest/kube"
)

// defaultsOf returns the defaults of run's flags in a program.
func defaultsOf(t *testing.T, c agent.Config) map[string]string {
	var flags *flag.FlagSet
	c.Features = append(c.Features, agent.Feature{Flags: func(f *flag.FlagSet) { flags = f }})
	require.Zero(t, agent.Execute(t.Context(), c, []string{"help", "run"}, io.Discard, io.Discard))

	defaults := map[string]string{}
	flags.VisitAll(func(f *flag.Flag) { defaults[f.Name] = f.DefValue })
	return defaults
}

// chartFlags returns every flag that the chart passes to the agent with its default values.
func chartFlags(t *testing.T) map[string]string {
	container := kubetest.DaemonSet(t, "../../deploy/cnikit.yaml").Spec.Template.Spec.Containers[0]
	require.Equal(t, []string{"/bin/cnikit-agent", "run"}, container.Command)

	flags := map[string]string{}
	for _, arg := range container.Args {
		name, value, hasValue := strings.Cut(strings.TrimLeft(arg, "-"), "=")
		if !hasValue {
			value = "true"
		}
		flags[name] = value
	}
	return flags
}

// withPolicies adds the features of the README's agent.
func withPolicies(c agent.Config, o policies.Options) agent.Config {
	cluster := &kube.Cluster{}
	c.Features = []agent.Feature{cluster.Feature(), policies.Feature(cluster, o)}
	return c
}

func TestTheAgentAndTheLibraryHaveTheDefaultsOfTheChart(t *testing.T) {
	const (
		source   = "cnikit-agent also runs on hosts without Kubernetes, whose units pass no -source"
		binDir   = "on a plain host, the plugins belong to whoever installed them"
		template = "the path is where the chart mounts its ConfigMap; without that file, the conflist is the same"
	)

	for name, program := range map[string]struct {
		config      agent.Config
		differences map[string]string // the reason for each flag whose default is not the chart's
	}{
		"cnikit-agent": {
			config(""),
			map[string]string{"source": source, "bin-dir": binDir, "conflist-template": template},
		},
		"the library": {
			withPolicies(agent.Config{}, policies.Options{}),
			map[string]string{"bin-dir": binDir, "conflist-template": template},
		},
	} {
		defaults, chart := defaultsOf(t, program.config), chartFlags(t)
		for flag, value := range chart {
			require.Contains(t, defaults, flag, name)
			if program.differences[flag] == "" {
				assert.Equal(t, value, defaults[flag], "-%s of %s: share the default, or list the reason", flag, name)
			}
		}

		for flag, reason := range program.differences {
			require.Contains(t, chart, flag, reason)
			assert.NotEqual(t, chart[flag], defaults[flag], "-%s of %s no longer differs; remove its reason", flag, name)
		}
	}
}

func TestAProgramCanTurnEachDefaultOff(t *testing.T) {
	var c agent.Config
	c.Filter.SkipAcceptForward = true
	c.Conflist.Plugin = "bridge"
	c = withPolicies(c, policies.Options{Disabled: true, SkipOwnNode: true, SkipCluster: true, SkipPublish: true})

	assert.Subset(t, defaultsOf(t, c), map[string]string{
		"network-policy": "false", "network-policy-own-node": "false", "network-policy-cluster": "false",
		"network-policy-publish": "false", "accept-forward": "false", "plugin": "bridge",
	})
}

func TestAProgramCanAskForPublishing(t *testing.T) {
	for _, o := range []policies.Options{{Publish: true}, {Publish: true, SkipPublish: true}} {
		assert.Equal(t, "true", defaultsOf(t, withPolicies(agent.Config{}, o))["network-policy-publish"])
	}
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
