package nl_test

import (
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

const forward = "net/ipv4/ip_forward"

func TestSysctlIsOfTheNamespace(t *testing.T) {
	c, other := open(t), open(t)
	changed, err := c.SetSysctl(forward, "1")
	require.NoError(t, err)
	assert.True(t, changed)
	value, err := c.Sysctl(forward)
	require.NoError(t, err)
	assert.Equal(t, "1", value)
	value, err = other.Sysctl(forward)
	require.NoError(t, err)
	assert.Equal(t, "0", value, "the other namespace is as it was")
}

func TestSetSysctlWritesOnlyChanges(t *testing.T) {
	c := open(t)
	for _, k := range []struct {
		key, value string
		changed    bool
	}{
		{forward, "1", true},
		{forward, "1", false},
		{forward, " 1\n", false},
		{"net/ipv4/ip_local_port_range", "2000 3000", true},
		{"net/ipv4/ip_local_port_range", "2000\t3000", false},
		{forward, "0", true},
	} {
		before := c.Writes()
		changed, err := c.SetSysctl(k.key, k.value)
		require.NoError(t, err)
		assert.Equal(t, k.changed, changed, "%s=%s", k.key, k.value)
		want := uint64(0)
		if k.changed {
			want = 1
		}
		assert.Equal(t, want, c.Writes()-before, "%s=%s", k.key, k.value)
	}
}

func TestForwardsEqualsTheSysctl(t *testing.T) {
	c := open(t)
	indexes := map[string]int{"all": nl.AllLinks, "default": nl.NewLinks, "a0": pair(t, c, "a0").Attrs().Index}
	for dir, family := range map[string]int{"net/ipv4/conf/": syscall.AF_INET, "net/ipv6/conf/": syscall.AF_INET6} {
		for _, change := range [][2]string{{"all", "0"}, {"a0", "1"}, {"all", "1"}, {"default", "0"}, {"a0", "0"}} {
			_, err := c.SetSysctl(dir+change[0]+"/forwarding", change[1])
			require.NoError(t, err)
			for name, index := range indexes {
				value, err := c.Sysctl(dir + name + "/forwarding")
				require.NoError(t, err)
				on, err := c.Forwards(family, index)
				require.NoError(t, err)
				assert.Equal(t, value == "1", on, "%s%s after %v", dir, name, change)
			}
		}
	}
	_, err := c.Forwards(syscall.AF_INET, 999)
	require.Error(t, err)
}

func TestSysctlErrors(t *testing.T) {
	c := open(t)
	_, err := c.Sysctl("net/ipv4/conf/none/forwarding")
	require.ErrorIs(t, err, nl.ErrNotFound)
	assert.ErrorContains(t, err, "net/ipv4/conf/none/forwarding")
	_, err = c.SetSysctl(forward, "many")
	require.ErrorIs(t, err, syscall.EINVAL)
	assert.ErrorContains(t, err, forward+"=many")
	for _, key := range []string{
		"", "kernel/hostname", "net/../kernel/hostname", "/net/ipv4/ip_forward", "net", "net//ipv4", "../net/x",
	} {
		_, err := c.Sysctl(key)
		require.ErrorContains(t, err, "not a network setting", key)
		_, err = c.SetSysctl(key, "1")
		require.ErrorContains(t, err, "not a network setting", key)
	}
	assert.Equal(t, uint64(1), c.Writes(), "only the refused value was sent")
}
