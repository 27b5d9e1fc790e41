package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
)

// These tests need neither root nor Linux.

const (
	withProxy = `{"spec": {"containers": [{"name": "app"}, {"name": "proxy", "securityContext": {"runAsUser": 1337}}]}}`
	inMesh    = `{"metadata": {"labels": {"example.com/mesh": "enabled"}}}`
)

// invoke runs ADD, and fails the test if the plugin tries to enter the pod's network namespace.
func invoke(t *testing.T, pod, namespace any) error {
	args, env := cnitest.FakePod(t, pod, namespace)
	_, err := cnitest.Invoke(t, plugin().Handler(), cni.Invocation{
		Args: args.String(), Env: env,
		Config: []byte(`{"port": 15001, "skipNamespaces": ["mesh-system"], "prevResult": {}}`),
	})
	return err
}

func TestOtherPodsAreUnchanged(t *testing.T) {
	require.NoError(t, invoke(t, withProxy, `{}`))
	require.NoError(t, invoke(t, `{"spec": {"containers": [{"name": "app"}]}}`, inMesh))
}

func TestOnlySkippedNamespacesStartWithoutTheAPI(t *testing.T) {
	require.NoError(t, invoke(t, nil, `{"metadata": {"name": "kube-system"}}`))
	require.NoError(t, invoke(t, nil, `{"metadata": {"name": "mesh-system"}}`))

	err := invoke(t, nil, `{"metadata": {"name": "shop"}}`)
	require.Error(t, err)
	require.Equal(t, cni.CodeTryAgain, cni.AsError(err).Code)
}

func TestTheProxyNeedsItsOwnUser(t *testing.T) {
	require.ErrorContains(t, invoke(t, `{"spec": {"initContainers": [{"name": "proxy"}]}}`, inMesh), "runAsUser")
}
