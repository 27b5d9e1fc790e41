package main

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
)

// A neighbor with the MAC address of an earlier container in its cache reaches the new container.
func TestNeighboursForget(t *testing.T) {
	cnitest.Need(t, "veth")
	node, onNode := open(t)
	pod, inPod := open(t)
	_, end, err := onNode.CreateVeth(netif.Veth{Name: "pod0", Peer: "eth0"}, inPod)
	require.NoError(t, err)
	require.NoError(t, inPod.Named("eth0").AddAddresses(netip.MustParsePrefix("10.1.0.2/24"),
		netip.MustParsePrefix("fd00::2/64")))
	require.NoError(t, inPod.Named("eth0").SetUp())
	require.NoError(t, onNode.Named("pod0").SetUp())
	require.NoError(t, onNode.Named("pod0").WaitRunning(t.Context()))
	require.NoError(t, inPod.Named("eth0").WaitRunning(t.Context()))
	ip := func(args ...string) string {
		out, err := node.Command(t.Context(), cnitest.Tool(t, "ip"), args...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
	for config, announced := range map[string][]string{
		`"ipv4Only": true`: {"10.1.0.2"}, `"ipv4Only": false`: {"10.1.0.2", "fd00::2"},
	} {
		for _, address := range []string{"10.1.0.2", "fd00::2"} {
			ip("neigh", "replace", address, "lladdr", "02:00:00:00:00:99", "dev", "pod0", "nud", "stale")
		}
		_, err := plugin().Handler().Handle(t.Context(), cni.Invocation{
			Command: cni.CommandAdd, ContainerID: "c1", NetNS: pod.Path(), IfName: "eth0",
			Config: []byte(`{"cniVersion": "1.1.0", "name": "net", "type": "announce", "prevResult": {}, ` + config + `}`),
		})
		require.NoError(t, err)
		for _, address := range announced {
			assert.Eventually(t, func() bool {
				return strings.Contains(ip("neigh", "show", "to", address), end.MAC.String())
			}, 10*time.Second, 10*time.Millisecond, address)
		}
		if len(announced) == 1 {
			assert.Contains(t, ip("neigh", "show", "to", "fd00::2"), "02:00:00:00:00:99")
		}
	}
}

func open(t *testing.T) (*cnitest.Namespace, *netif.Namespace) {
	t.Helper()
	cnitest.Need(t)
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, ns.Remove()) })
	handle, err := netif.Open(ns.Path())
	require.NoError(t, err)
	t.Cleanup(handle.Close)
	return ns, handle
}
