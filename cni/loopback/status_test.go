package loopback_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/loopback"
)

func TestStatusNeedsNothing(t *testing.T) {
	_, err := loopback.Plugin().Handler().Handle(t.Context(), cni.Invocation{
		Command: cni.CommandStatus,
		Config:  []byte(`{"cniVersion": "1.1.0", "name": "cni-loopback", "type": "loopback"}`),
	})
	require.NoError(t, err)
}
