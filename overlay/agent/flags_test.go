package agent_test

import (
	"context"
	"errors"
	"flag"
	"io"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/cri"
	"github.com/cnikit/cnikit/overlay/agent/extensions"
	"github.com/cnikit/cnikit/overlay/agent/flowtables"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
)

// sdkFeatures returns the features that have flags.
func sdkFeatures() []agent.Feature {
	cluster := &kube.Cluster{}
	return []agent.Feature{
		cluster.Feature(), cri.Feature(""), policies.Feature(cluster, policies.Options{}),
		flowtables.Feature(flowtables.Options{}), extensions.New(extensions.Options{}).Feature(),
	}
}

// outputOf executes a command in this process.
func outputOf(t *testing.T, c agent.Config, args ...string) string {
	var out strings.Builder
	agent.Execute(t.Context(), c, args, &out, &out)
	return out.String()
}

func TestAFlagOfTheProgramReplacesAnyFlagOfTheSDK(t *testing.T) {
	listed := regexp.MustCompile(`(?m)^  -(\S+)`)
	for _, command := range []string{"run", "check", "gc", "uninstall"} {
		names := listed.FindAllStringSubmatch(outputOf(t, agent.Config{Features: sdkFeatures()}, "help", command), -1)
		require.NotEmpty(t, names)
		for _, name := range names {
			for _, position := range []int{0, len(sdkFeatures())} {
				var value string
				define := func(f *flag.FlagSet) { f.StringVar(&value, name[1], "", "is the program's") }
				own := agent.Feature{Flags: define, UninstallFlags: define, Configure: func(*agent.Config) error {
					return errors.New("got " + value)
				}}
				c := agent.Config{
					Program: "own", StatusFile: "/run/absent/status", Features: slices.Insert(sdkFeatures(), position, own),
				}
				assert.Contains(t, outputOf(t, c, command, "-"+name[1]+"=mine"), "own: got mine", "%s -%s", command, name[1])
			}
		}
	}
}

func TestAReplacedFlagKeepsItsDefault(t *testing.T) {
	var got agent.Config
	c := agent.Config{MTU: 1400, Features: []agent.Feature{(&kube.Cluster{}).Feature(), {
		Flags: func(f *flag.FlagSet) {
			f.Int("mtu", 0, "of the jumbo link")
			f.String("topology", "", "of the racks") // the SDK's flag is refused with Kubernetes
			require.NoError(t, f.Set("bridge", "br7"), "a feature sees the other flags")
		},
		Configure: func(c *agent.Config) error {
			got = *c
			return io.EOF
		},
	}}}

	require.ErrorIs(t, agent.Run(t.Context(), c, "-mtu=9000", "-topology=star", "-network=other"), io.EOF)
	assert.Equal(t, []any{1400, "other", "br7"}, []any{got.MTU, got.Network, got.Conflist.Bridge})

	help := outputOf(t, c, "help", "run")
	assert.Contains(t, help, "of the jumbo link")
	assert.NotContains(t, help, "pod MTU")
}

func TestAFlagThatTheProgramDefinesTwiceIsAnError(t *testing.T) {
	own := agent.Feature{Flags: func(f *flag.FlagSet) { f.Int("mtu", 0, "") }}
	require.ErrorContains(t, agent.Run(t.Context(), agent.Config{Features: []agent.Feature{own, own}}),
		"flag -mtu: the program defines it twice")

	twice := agent.Config{Features: []agent.Feature{cri.Feature(""), cri.Feature("")}}
	require.ErrorContains(t, agent.Run(t.Context(), twice), "flag -cri-socket: the program defines it twice")
}

func TestACommandOfTheProgramReplacesOneOfTheSDK(t *testing.T) {
	for _, name := range []string{"status", "explain", "run"} {
		var socket string
		c := agent.Config{Features: sdkFeatures(), Commands: []agent.Command{{
			Name:  name,
			Flags: func(f *flag.FlagSet) { f.StringVar(&socket, "socket", "", "") },
			Execute: func(_ context.Context, i *agent.Invocation) error {
				_, err := io.WriteString(i.Stdout, socket)
				return err
			},
		}}}

		assert.Equal(t, "mine", outputOf(t, c, name, "-socket=mine"))
		assert.Equal(t, 1, strings.Count(outputOf(t, c, "help"), "\n  "+name+" "))
		assert.ErrorContains(t, agent.Run(t.Context(), c, "-source=none"), "-source", "Run is always the agent")
	}
}

func TestACommandOfAFeatureReplacesAStandardOne(t *testing.T) {
	version := agent.Command{Name: "version", Run: func(context.Context, io.Writer) error { return errors.New("mine") }}
	c := agent.Config{Program: "own", Features: []agent.Feature{{Commands: []agent.Command{version}}}}
	assert.Equal(t, "own: mine\n", outputOf(t, c, "version"))
}

func TestAFeatureOfTheProgramKeepsItsCommandCleanup(t *testing.T) {
	cleanup := agent.Command{Name: "cleanup", Run: func(context.Context, io.Writer) error { return errors.New("mine") }}
	c := agent.Config{Program: "own", Features: append(sdkFeatures(), agent.Feature{Commands: []agent.Command{cleanup}})}
	assert.Equal(t, "own: mine\n", outputOf(t, c, "cleanup"))
}
