package kube

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	overlaykube "github.com/cnikit/cnikit/overlay/kube"
)

func TestEventsConcernOnlyTheOwnNode(t *testing.T) {
	k := feature{name: "a", shown: []string{"a failed write"}}
	require.Equal(t, []overlaykube.Event{{Node: "a", Reason: reasonReady, Message: "pods can be attached"}},
		k.eventsOf(agent.Status{Ready: true}))
	require.Equal(t, []overlaykube.Event{
		{Node: "a", Warning: true, Reason: reasonNotReady, Message: "reason"},
		{Node: "a", Warning: true, Reason: reasonProblem, Message: "own"},
		{Node: "a", Warning: true, Reason: reasonWarning, Message: "firewall"},
	}, k.eventsOf(agent.Status{
		Reason: "reason", Warnings: []string{"firewall", "a failed write"},
		Problems: []overlay.Problem{{Node: "a", Message: "own"}, {Node: "b", Other: "a", Message: "other"}},
	}))
}
