package kube

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	overlaykube "github.com/cnikit/cnikit/overlay/kube"
)

func executeSecondary(t *testing.T, c *Cluster, args ...string) (code int, output string) {
	var out strings.Builder
	config := agent.Config{Program: "tenants", Secondary: true, Features: []agent.Feature{c.Feature()}}
	code = agent.Execute(t.Context(), config, args, &out, &out)
	return code, out.String()
}

func TestASecondaryAgentMustNotWriteThePodNetworksKeys(t *testing.T) {
	for _, c := range []struct {
		cluster    *Cluster
		flag, want string
	}{
		{&Cluster{}, "-node-condition", "not defined: -node-condition"},
		{&Cluster{Condition: true, AnnotationPrefix: ownPrefix}, "-events", "Cluster.Condition"},
		{&Cluster{}, "-advertise", "Cluster.AnnotationPrefix"},
		{&Cluster{AnnotationPrefix: "cnikit.io"}, "-advertise", "Cluster.AnnotationPrefix"},
	} {
		code, out := executeSecondary(t, c.cluster, "run", "-node=a", c.flag)
		assert.Equal(t, 1, code)
		assert.Contains(t, out, c.want)
	}
}

func TestASecondaryAgentTakesOnlyAddressesFromThePodNetwork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := newAPI(t)
		_, stop := advertise(t, connected(api, &Cluster{}), 1)
		stop()
		_, stop = advertise(t, connected(api, &Cluster{AnnotationPrefix: ownPrefix}), 2)
		stop()

		read := func(prefix string) overlay.Node {
			k := &feature{Cluster: connected(api, &Cluster{AnnotationPrefix: prefix}), name: "a", secondary: "tenants"}
			source, err := k.newSource(nil, func(err error) { assert.NoError(t, err) })
			require.NoError(t, err)

			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			var seen lastNode
			require.NoError(t, source.Run(ctx, &seen))
			return seen.Node
		}

		borrowed := read("")
		assert.Equal(t, []string{"203.0.113.1"}, borrowed.Addresses)
		assert.Empty(t, borrowed.Tunnel)
		assert.Empty(t, borrowed.Data)

		own := read(ownPrefix)
		assert.Equal(t, "port=2", own.Tunnel)
		assert.Equal(t, map[string]string{"key2": "value"}, own.Data)

		before := patches(api)
		code, out := executeSecondary(t, connected(api, &Cluster{AgentSelector: ownSelector}), "cleanup")
		require.Zero(t, code, out)
		assert.Equal(t, before, patches(api), "the pod network's agents are gone, but its keys stay")

		code, out = executeSecondary(t, connected(api, &Cluster{AgentSelector: ownSelector, AnnotationPrefix: ownPrefix}),
			"cleanup")
		require.Zero(t, code, out)
		assert.NotContains(t, api.Get("nodes", "a").GetAnnotations(), ownPrefix+"/tunnel")
		assert.Contains(t, api.Get("nodes", "a").GetAnnotations(), overlaykube.TunnelAnnotation)
	})
}

func TestEventsOfASecondaryAgentNameItsNetwork(t *testing.T) {
	k := feature{name: "a", secondary: "tenants"}
	require.Equal(t,
		[]overlaykube.Event{{Node: "a", Warning: true, Reason: "SecondaryNetworkNotReady", Message: "tenants: reason"}},
		k.eventsOf(agent.Status{Reason: "reason"}))
}
