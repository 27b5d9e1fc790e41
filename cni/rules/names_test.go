package rules_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/rules"
)

func TestTargetName(t *testing.T) {
	keeper, err := rules.NewKeeper(rules.Config{Network: "pods", Bridge: "cni0", Dir: "/run/pods/rules"})
	require.NoError(t, err)
	require.Equal(t, "rules of plugins", keeper.Target().Name())
}
