//go:build !linux

package overlaytest

import (
	"testing"

	"github.com/cnikit/cnikit/overlay"
)

func runBackendRules(t *testing.T, _ BackendOptions, _ func(*testing.T, Host) overlay.Backend) {
	t.Helper()
	t.Fatal("the cases for backends need Linux")
}
