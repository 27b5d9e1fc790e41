package nat_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/nat"
)

// The traffic is tested in package bridge.
func TestSourceMACs(t *testing.T) {
	node := newRouter(t)
	require.NoError(t, node.Do(func() error {
		m, err := nat.OpenSourceMACs()
		require.NoError(t, err)
		defer m.Close()
		a, b := nat.Owner{Network: "pods", ContainerID: "a", IfName: "eth0"},
			nat.Owner{Network: "pods", ContainerID: "b", IfName: "eth0"}
		mac, other := [6]byte{2, 0, 0, 0, 0, 1}, [6]byte{2, 0, 0, 0, 0, 2}
		require.Error(t, m.Check(a, "veth0", mac))
		for range 2 {
			require.NoError(t, m.Add(a, "veth0", mac))
		}
		require.NoError(t, m.Add(b, "veth1", other))
		require.NoError(t, m.Check(a, "veth0", mac))
		require.ErrorContains(t, m.Check(a, "veth0", other), "cnikit_macs")

		require.NoError(t, m.GC("pods", b))
		require.Error(t, m.Check(a, "veth0", mac))
		require.NoError(t, m.Check(b, "veth1", other))
		for range 2 {
			require.NoError(t, m.Delete(b))
			require.Error(t, m.Check(b, "veth1", other))
		}
		return nil
	}))
}
