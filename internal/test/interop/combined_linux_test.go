package interop_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// TestSwitchToTheCombinedPluginAndBack deletes each pod after the conflist has changed. containerd then uses the new
// conflist, and CRI-O the one that it has cached.
func TestSwitchToTheCombinedPluginAndBack(t *testing.T) {
	cnitest.Need(t, "nft_fib")
	if !onNode(t) {
		return
	}

	// The stand-in for Multus passes no capabilities on, so the conflists have the host port themselves.
	const (
		main     = `"isDefaultGateway": true, "ipam": {"type": "cnikit-ipam", "subnet": "10.1.0.0/24"}`
		ports    = `"runtimeConfig": {"portMappings": [{"hostPort": 8080, "containerPort": 80}]}`
		separate = `{"type": "cnikit-bridge", ` + main + `}, {"type": "cnikit-portmap", ` + ports + `}`
		combined = `{"type": "cnikit-portmap-bridge", ` + main + `, ` + ports + `}`
	)

	onRuntimes(t, "10.1.0.0/24", func(t *testing.T, c *cluster) {
		for _, name := range []string{"cnikit-bridge", "cnikit-portmap", "cnikit-portmap-bridge"} {
			link := filepath.Join(c.plugins, name)
			require.NoError(t, os.RemoveAll(link)) // the runtimes share the directory
			require.NoError(t, os.Symlink("bridge", link))
		}
		use := func(plugins string) {
			list := `{"cniVersion": "1.1.0", "name": "pods", "plugins": [` + plugins + `]}`
			require.NoError(t, os.WriteFile(filepath.Join(confDir, "10-pods.conflist"), []byte(list), 0o600))
			c.restart(t)
		}

		use(separate)
		for _, next := range []string{combined, separate} {
			require.NoError(t, c.run(t, "web"))
			use(next)
			require.NoError(t, c.status())
			require.Contains(t, command(t, "nft", "list", "ruleset"), "8080")

			pod := c.pods["web"]
			require.NoError(t, c.del(t.Context(), "web", pod.Path()))
			require.NotContains(t, command(t, "nft", "list", "ruleset"), "8080")
			require.Empty(t, c.leases(t))

			require.NoError(t, pod.Remove())
			delete(c.pods, "web")
		}
	})
}
