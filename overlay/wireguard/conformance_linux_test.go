package wireguard_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/overlaytest"
	"github.com/cnikit/cnikit/overlay/wireguard"
)

func TestConformance(t *testing.T) {
	base := baseConfig(t)
	overlaytest.Backend(t, overlaytest.BackendOptions{}, func(t *testing.T, h overlaytest.Host) overlay.Backend {
		backend, err := wireguard.New(configFor(t, base, h.NetNS, h.Dir))
		require.NoError(t, err)
		return backend
	})
}
