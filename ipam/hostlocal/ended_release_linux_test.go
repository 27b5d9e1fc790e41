package hostlocal

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// run runs a command of an IPAM executable on the machine's directory. The executable sees the real boot.
func (m *machine) run(executable, command, id string) string {
	m.t.Helper()
	plugin := exec.CommandContext(m.t.Context(), executable)
	plugin.Env = []string{
		"CNI_COMMAND=" + command, "CNI_CONTAINERID=" + id, "CNI_IFNAME=eth0", "CNI_NETNS=/proc/self/ns/net",
	}
	plugin.Stdin = strings.NewReader(fmt.Sprintf(`{"cniVersion": "1.0.0", "name": "net",
		"ipam": {"type": "cnikit-ipam", "subnet": "10.1.0.0/29", "dataDir": %q}}`, filepath.Dir(m.dir)))

	out, err := plugin.CombinedOutput()
	require.NoError(m.t, err, "%s", out)
	return string(out)
}

// This index has no origins, so only the directory's stamp shows that its leases are of its boot.
func TestAStoredIndexProvesThatLeasesHaveEnded(t *testing.T) {
	m := newMachine(t)
	stored, err := os.ReadFile("testdata/index-4af5da6f7d")
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(m.indexPath(), stored, 0o600))
	require.NoError(t, os.Chtimes(m.dir, time.Time{}, time.Unix(1799509957, 110453999)))

	m.reboot()
	allocate(t, m.pool, "old4")
	assert.Equal(t, hosts(2, 3, 5, 6), m.drain())
}

func TestEndedLeasesAcrossUpgradeAndRollback(t *testing.T) {
	testenv.Long(t)
	const script = `go build -buildvcs=false -ldflags=-w -o "$BIN" ./examples/bridge-vxlan/cnikit-ipam`
	release := filepath.Join(testenv.Released(t, script), "cnikit-ipam")

	t.Run("the release wrote the index", func(t *testing.T) {
		m := newMachine(t)
		require.NoError(t, os.RemoveAll(m.scratch))
		m.run(release, "ADD", "old2")

		m.reboot()
		allocate(t, m.pool, "old4")
		assert.Equal(t, hosts(2, 3, 5, 6), m.drain())
	})

	t.Run("a container returns after a rollback", func(t *testing.T) {
		m := newMachine(t)
		require.NoError(t, os.RemoveAll(m.scratch))
		m.reboot()
		allocate(t, m.pool, "old2")

		id, _, err := boot()
		require.NoError(t, err)
		m.boot = bootedAt(id, time.Now().Add(time.Hour))
		require.NoError(t, m.pool.Status(t.Context()), "the leases have ended")

		assert.Contains(t, m.run(release, "ADD", "old4"), "10.1.0.4/29")
		assert.NotContains(t, m.drain(), "10.1.0.4")
	})

	t.Run("the release changes our index", func(t *testing.T) {
		m := newMachine(t)
		m.run(release, "DEL", "old3")
		assert.Contains(t, m.run(release, "ADD", "web"), "10.1.0.3/29")
		requireKept(t, m.pool, m.faultySystem)
		assert.Empty(t, m.drain())

		m.reboot()
		assert.ElementsMatch(t, hosts(2, 3, 4, 5, 6), m.drain())
	})
}
