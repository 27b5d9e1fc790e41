package netif_test

import (
	"errors"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/netif"
)

func TestSetting(t *testing.T) {
	pod := newSpace(t)
	pod.addLink(t, "eth0.1")
	const setting = "ipv4/conf/rp_filter"
	changed, err := pod.Named("eth0.1").SetSetting(setting, "2")
	require.NoError(t, err)
	require.True(t, changed)
	value, err := pod.Named("eth0.1").Setting(setting)
	require.NoError(t, err)
	require.Equal(t, "2", value)
	value, err = pod.nl.Sysctl("net/ipv4/conf/eth0.1/rp_filter")
	require.NoError(t, err)
	require.Equal(t, "2", value)
	changed, err = pod.Named("eth0.1").SetSetting(setting, " 2\n")
	require.NoError(t, err)
	require.False(t, changed)
	other, err := pod.Named("eth0.1x").Setting(setting)
	require.NoError(t, err)
	require.NotEqual(t, "2", other, "no other interface is touched")
	_, err = pod.Named("eth0.1").Setting("ipv4/neigh/gc_stale_time")
	require.NoError(t, err)

	_, err = pod.Named("eth0.1").SetSetting(setting, "junk")
	require.ErrorIs(t, err, syscall.EINVAL)
	_, err = pod.Named("absent").SetSetting(setting, "1")
	require.ErrorIs(t, err, netif.ErrNotFound)
	_, err = pod.Named("eth0.1").Setting("ipv4/conf/no_such_thing")
	require.ErrorIs(t, err, errors.ErrUnsupported)
	require.NotErrorIs(t, err, netif.ErrNotFound)
	_, err = pod.Named("all").Setting(setting)
	require.ErrorContains(t, err, "reserved")
	_, err = pod.Named("eth0.1").SetSetting("ipv4/../../kernel/panic", "1")
	require.ErrorContains(t, err, "is not a setting of an interface")
}
