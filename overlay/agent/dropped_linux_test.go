package agent

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/policy/guard"
)

func TestUninstallRemovesTheTablesOfADroppedPolicyFeature(t *testing.T) {
	t.Parallel()
	n := newTestNode(t)
	for _, table := range []string{"cnikit_policy_test", (&guard.Guard{Network: "test"}).Table()} {
		n.Run("nft add table inet " + table + "; nft add table bridge " + table)
	}
	before := n.Run("nft list tables")
	uninstall := func() string {
		out, err := n.command(t, "uninstall", "-bin-dir=").CombinedOutput()
		require.NoError(t, err, "%s", out)
		return n.Run("nft list tables")
	}

	require.Equal(t, before, uninstall(), "the tables may be another program's")

	pods := conflist.PolicyPods(n.dir, "test")
	require.NoError(t, os.MkdirAll(filepath.Dir(pods), 0o700))
	require.NoError(t, os.WriteFile(pods, []byte(`{"Version": 1}`), 0o600))
	require.Empty(t, uninstall())
	require.NoFileExists(t, pods)
}
