package extensions

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/overlay"
)

type namedBackend struct {
	overlay.Backend
	name  string
	facts overlay.Description
}

func (b namedBackend) Name() string { return b.name }

func (b namedBackend) Describe() overlay.Description { return b.facts }

// A hook for an overlay would read the IP header of such a device's packets as an Ethernet header.
func TestADeviceWithoutEthernetHasItsOwnKind(t *testing.T) {
	for device, kind := range map[string]extension.Kind{
		"vxlan": extension.Overlay, "geneve": extension.Overlay, "gretap": extension.Overlay,
		"wireguard": extension.WireGuard, "tuntap": extension.WireGuard, "ipip": extension.WireGuard,
		"sit": extension.WireGuard, "gre": extension.WireGuard, "ip6tnl": extension.WireGuard,
	} {
		x := New(Options{})
		x.config.Backend = namedBackend{name: "mynet", facts: overlay.Description{Device: "tunnel", DeviceKind: device}}
		a := x.entrypoints(extension.Overlay, netif.Link{Index: 7, Name: "tunnel"})
		require.Equal(t, "overlay", a.Name, "a change of the backend replaces the attachment")
		require.Equal(t, kind, a.Context.Kind, device)
		require.Contains(t, a.Spec.Programs, "from_"+string(kind))
	}
}

func TestKitHasTheSameEntrypoints(t *testing.T) {
	x := New(Options{})
	x.config.Backend = namedBackend{}
	for _, kind := range []extension.Kind{
		extension.Pod, extension.Device, extension.Overlay, extension.WireGuard, extension.XDP, extension.Socket,
	} {
		ours, kit := x.entrypoints(kind, netif.Link{Index: 7}), extensiontest.AgentDatapath(kind)
		require.Equal(t, ours.Spec, kit.Spec, kind)
		require.Equal(t, ours.Aliases, kit.Aliases, kind)
	}
}
