package gc

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
)

func TestOurIPAMUnderAnotherType(t *testing.T) {
	dir := t.TempDir()
	files := conflist.Settings{Network: "pods", Dir: dir, Name: "10-pods.conflist"}
	s := Settings{Network: "pods", ConfDir: dir, DataDir: dir, Caches: filepath.Join(dir, "cache")}
	reclaimer := Reclaimer{Settings: s, Files: files}

	keys := fmt.Sprintf(`"type": "cnikit-ptp", "ipam": {"type": "acme-ipam", "subnet": "10.209.2.0/30", "dataDir": %q}`, dir)
	const head = `{"cniVersion": "1.0.0", "name": "pods", `
	require.NoError(t, os.WriteFile(files.Path(), []byte(head+`"plugins": [{`+keys+`}]}`), 0o600))
	list, err := chain.Load(files.Path())
	require.NoError(t, err)

	var out strings.Builder
	require.NoError(t, s.Print(t.Context(), &out))
	assert.Contains(t, out.String(), "skipped: the leases of acme-ipam")

	_, err = plugin.Plugin().Handler().Handle(t.Context(), cni.Invocation{
		Command: cni.CommandAdd, ContainerID: "web", IfName: "eth0", NetNS: "/proc/self/ns/net",
		Config: []byte(head + keys + "}"),
	})
	require.NoError(t, err)
	assert.Contains(t, Leases(t.Context(), list), cni.Attachment{ContainerID: "web", IfName: "eth0"})
	assert.True(t, reclaimer.Needed(t.Context()))
	assert.Empty(t, Settings{}.unreadIPAM(list))
}
