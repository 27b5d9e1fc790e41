package filter_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/overlaytest"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

func TestConformance(t *testing.T) {
	cnitest.Need(t, "vxlan")
	overlaytest.Backend(t, overlaytest.BackendOptions{}, func(t *testing.T, h overlaytest.Host) overlay.Backend {
		tunnel, err := vxlan.New(vxlan.Config{NetNS: h.NetNS, Masqueraded: true})
		require.NoError(t, err)
		t.Cleanup(func() { _ = tunnel.Close() })
		inside := []string{h.Inside, tunnel.Describe().Device}
		backend, err := filter.New(tunnel, filter.Config{NetNS: h.NetNS, Inside: inside})
		require.NoError(t, err)
		return backend
	})
}
