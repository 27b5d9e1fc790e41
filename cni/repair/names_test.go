package repair_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/repair"
	"github.com/cnikit/cnikit/reconcile"
)

func TestTargetNames(t *testing.T) {
	targets := repair.NewKeeper(repair.Config{Network: "pods", Bridge: "cni0"}).Targets()
	_, err := reconcile.New(reconcile.Options{Targets: targets})
	require.NoError(t, err)
	names := make([]string, len(targets))
	for i, target := range targets {
		names[i] = target.Name()
	}
	require.Equal(t, []string{
		"bridge addresses", "bridge", "MTU of pods", "links of pods", "unreachable routes", "bridge ports",
	}, names)
}
