package extensions

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/overlay"
)

type namedBackend struct {
	overlay.Backend
	name string
}

func (b namedBackend) Name() string { return b.name }

// A hook for an overlay would read the IP header of WireGuard's packets as an Ethernet header.
func TestAWireGuardDeviceHasItsOwnKind(t *testing.T) {
	for backend, kind := range map[string]extension.Kind{"vxlan": extension.Overlay, "wireguard": extension.WireGuard} {
		x := New(Options{})
		x.config.Backend = namedBackend{name: backend}
		a := x.entrypoints(extension.Overlay, netif.Link{Index: 7, Name: "tunnel"})
		require.Equal(t, "overlay", a.Name, "a change of the backend replaces the attachment")
		require.Equal(t, kind, a.Context.Kind)
		require.Contains(t, a.Spec.Programs, "from_"+string(kind))
	}
}
