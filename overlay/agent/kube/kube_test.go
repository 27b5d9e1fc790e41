package kube

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	overlaykube "github.com/cnikit/cnikit/overlay/kube"
	"github.com/cnikit/cnikit/reconcile"
)

func TestEventsConcernOnlyTheOwnNode(t *testing.T) {
	k := feature{name: "a"}
	require.Equal(t, []overlaykube.Event{{Node: "a", Reason: reasonReady, Message: "pods can be attached"}},
		k.eventsOf(agent.Status{Ready: true}))
	require.Equal(t, []overlaykube.Event{
		{Node: "a", Warning: true, Reason: reasonNotReady, Message: "reason"},
		{Node: "a", Warning: true, Reason: reasonProblem, Message: "own"},
		{Node: "a", Warning: true, Reason: reasonWarning, Message: "firewall"},
	}, k.eventsOf(agent.Status{
		Reason: "reason", Findings: reconcile.Findings{{Message: "firewall"}, {Code: codes.KubeWriteFailed}},
		Problems: []overlay.Problem{{Node: "a", Message: "own"}, {Node: "b", Other: "a", Message: "other"}},
	}))
}

func TestConnectIsNotRepeatedAfterASuccess(t *testing.T) {
	results, config := []error{errors.New("busy"), nil}, &rest.Config{}
	c := &Cluster{Kubeconfig: "/given", Connect: func(kubeconfig string) (_ API, err error) {
		require.Equal(t, "/given", kubeconfig)
		err, results = results[0], results[1:]
		return API{Config: config}, err
	}}
	_, err := c.API()
	require.EqualError(t, err, "connect to Kubernetes: busy")
	for range 2 {
		api, err := c.API()
		require.NoError(t, err)
		require.Same(t, config, api.Config)
	}
}

func TestKubeconfigIsTheDefaultOfConnect(t *testing.T) {
	c := &Cluster{Kubeconfig: t.TempDir() + "/absent", Connect: func(string) (API, error) { return API{}, nil }}
	_, err := c.API()
	require.ErrorContains(t, err, "read kubeconfig")
}
