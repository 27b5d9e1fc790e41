package nodeagent

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/kube"
)

func TestEventsConcernOnlyTheOwnNode(t *testing.T) {
	k := kubeReporter{agent: &agent{eventError: errors.New("a failed write")}}
	require.Equal(t, []kube.Event{{Node: "a", Reason: reasonReady, Message: readyMessage}}, k.eventsOf(report{Node: "a", Ready: true}))
	require.Equal(t, []kube.Event{
		{Node: "a", Warning: true, Reason: reasonNotReady, Message: "reason"},
		{Node: "a", Warning: true, Reason: reasonProblem, Message: "own"},
		{Node: "a", Warning: true, Reason: reasonWarning, Message: "firewall"},
	}, k.eventsOf(report{
		Node: "a", Reason: "reason", Warnings: []string{"firewall", "a failed write"}, Source: []string{"outage"},
		Problems: []overlay.Problem{{Node: "a", Message: "own"}, {Node: "b", Other: "a", Message: "other"}},
	}))
}
