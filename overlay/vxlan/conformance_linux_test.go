package vxlan_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/overlaytest"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

func TestConformance(t *testing.T) {
	cnitest.Need(t, "vxlan")
	overlaytest.Backend(t, overlaytest.BackendOptions{}, func(t *testing.T, h overlaytest.Host) overlay.Backend {
		backend, err := vxlan.New(vxlan.Config{NetNS: h.NetNS})
		require.NoError(t, err)
		return backend
	})
}
