package netif_test

import (
	"errors"
	"io/fs"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestOnlyOtherNamespacesNeedSysAdmin(t *testing.T) {
	testenv.Kernel(t, testenv.Bridge, testenv.Veth, testenv.VXLAN)
	if !testenv.OwnProcess(t) {
		return
	}
	pod := rig.NewNamespace(t)
	testenv.DropSysAdmin(t)

	own, err := netif.Open("/proc/self/ns/net")
	require.NoError(t, err)
	defer own.Close()
	require.NoError(t, own.Do(func() error { return nil }))

	before, err := own.Links()
	require.NoError(t, err)
	require.NoError(t, errors.Join(netif.CheckKind("bridge"), netif.CheckKind("veth"), netif.CheckKind("vxlan")))
	after, err := own.Links()
	require.NoError(t, err)
	require.Equal(t, before, after)

	conn, err := nl.Open()
	require.NoError(t, err)
	defer conn.Close()
	require.ErrorIs(t, conn.ProbeKind("teleport"), errors.ErrUnsupported)

	_, err = netif.Open(pod.Path())
	require.ErrorIs(t, err, fs.ErrPermission)
	require.NotErrorIs(t, err, fs.ErrNotExist)
}
