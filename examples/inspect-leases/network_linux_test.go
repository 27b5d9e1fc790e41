package main

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// A container may return under its old ID while its lease is being judged.
func TestALeaseStaysIfAnADDTakesItOver(t *testing.T) {
	config := plugin.Config{IPAM: plugin.IPAM{DataDir: t.TempDir(), Range: plugin.Range{Subnet: "10.1.0.0/24"}}}
	require.NoError(t, os.Mkdir(filepath.Join(config.IPAM.DataDir, "pods"), 0o755))
	n, err := openConfig("pods", "bridge", config)
	require.NoError(t, err)

	add := func() {
		_, err := n.pool.Allocate(t.Context(), ipam.Owner{ContainerID: "web", IfName: "eth0"}, ipam.Options{})
		require.NoError(t, err)
	}
	add()
	file := filepath.Join(n.dir, "10.1.0.2")
	require.NoError(t, os.Chtimes(file, time.Time{}, time.Now().Add(-time.Hour)))
	found, err := n.inspect(t.Context())
	require.NoError(t, err)

	add()
	released, err := n.release(t.Context(), found.leases)
	require.NoError(t, err)
	require.Zero(t, released)
	require.FileExists(t, file)
}
