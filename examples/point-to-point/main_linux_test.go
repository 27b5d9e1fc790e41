package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
)

func TestContainersReachEachOtherWithTheirMTU(t *testing.T) {
	cnitest.Need(t, "veth")
	const mtu = 1300
	conf := pluginConfig(t, t.TempDir(), map[string]any{"mtu": mtu})
	node, client, server := newNamespace(t), newNamespace(t), newNamespace(t)
	require.NoError(t, node.Do(func() error { // a new namespace may inherit the machine's setting
		return os.WriteFile("/proc/sys/net/ipv4/ip_forward", []byte("0"), 0)
	}))
	require.NoError(t, node.Do(func() error { // as on hardened hosts, and beside some load balancers
		return os.WriteFile("/proc/sys/net/ipv4/conf/all/arp_ignore", []byte("2"), 0)
	}))

	attach := func(id string, pod *cnitest.Namespace) *cni.Result {
		var out []byte
		require.NoError(t, node.Do(func() (err error) {
			out, err = plugin().Handler().Handle(t.Context(), cni.Invocation{
				Command: cni.CommandAdd, ContainerID: id, NetNS: pod.Path(), IfName: "eth0", Config: conf,
			})
			return err
		}))
		result, err := cni.ParseResult(out, "")
		require.NoError(t, err)
		require.NotEmpty(t, result.IPs)
		require.Len(t, result.Interfaces, 2, "chained plugins need both ends")
		return result
	}

	end := attach("client", client).Interfaces[0].Name
	require.NoError(t, node.Do(func() error { // as udev does for net.ipv4.conf.*.arp_ignore
		return os.WriteFile("/proc/sys/net/ipv4/conf/"+end+"/arp_ignore", []byte("2"), 0)
	}))

	for _, ip := range attach("server", server).IPs {
		for _, from := range []*cnitest.Namespace{client, node} {
			largest, err := from.LargestPacket(t.Context(), ip.Address.Addr(), mtu)
			require.NoError(t, err)
			require.Equal(t, mtu, largest)
		}
	}
}

func newNamespace(t *testing.T) *cnitest.Namespace {
	t.Helper()
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Remove() })
	return ns
}
