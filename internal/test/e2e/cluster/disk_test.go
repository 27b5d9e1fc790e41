package cluster

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster/home"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The machine may have podman's network, or be a Kubernetes node itself.
func TestDiskHidesTheContainerSettingsOfTheMachine(t *testing.T) {
	testenv.Root(t)
	etc := t.TempDir()
	for _, file := range []string{
		"cni/net.d/87-podman-bridge.conflist", "containerd/conf.d/99-gpu.toml", "kubernetes/manifests/etcd.yaml",
		"ssl/certs/ca.crt",
	} {
		file = filepath.Join(etc, file)
		require.NoError(t, os.MkdirAll(filepath.Dir(file), 0o755))
		require.NoError(t, os.WriteFile(file, nil, 0o644))
	}
	d, err := newDisk(t.TempDir())
	require.NoError(t, err)

	var visible []string
	require.NoError(t, startMachine(t).enter(unix.CLONE_NEWNS, func() error {
		if err := errors.Join(bind(etc, "/etc"), d.mount()); err != nil {
			return err
		}
		visible, err = filepath.Glob("/etc/*/*/*")
		return err
	}))

	assert.Equal(t, []string{"/etc/ssl/certs/ca.crt"}, visible)
}

func startMachine(t *testing.T) *machine {
	t.Helper()
	const name = "cnikit-e2e-disk-test"
	ctx := context.WithoutCancel(t.Context())

	groups, err := home.FindHierarchies()
	require.NoError(t, err)
	group, err := groups.Create(name)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, errors.Join(group.Close(), groups.Remove(ctx, name))) })

	m, err := newMachine(ctx, name, group)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, m.off(ctx)) })
	return m
}
