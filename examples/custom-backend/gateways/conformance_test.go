package gateways_test

import (
	"testing"

	"github.com/cnikit/cnikit/examples/custom-backend/gateways"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

func TestConformance(t *testing.T) {
	overlaytest.Backend(t, overlaytest.BackendOptions{}, func(*testing.T, overlaytest.Host) overlay.Backend {
		return gateways.New()
	})
}
