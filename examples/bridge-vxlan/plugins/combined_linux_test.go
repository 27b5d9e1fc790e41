package plugins

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func combinedTypes() []string { return []string{"cnikit-portmap-bridge", "cnikit-portmap-ptp"} }

func TestPortmapsKeysAreNoTyposInACombinedPlugin(t *testing.T) {
	testenv.Root(t)
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	for _, name := range combinedTypes() {
		node, pod := newNamespace(t), newNamespace(t)
		config := `{"cniVersion": "1.1.0", "name": "pods", "type": "` + name + `", "ipMask": true,
			"snat": true, "masqAll": false, "conditionsV4": [], "conditionsV6": [], "backend": "nftables",
			"markMasqBit": 13, "externalSetMarkChain": "KUBE-MARK-MASQ", "capabilities": {"portMappings": true},
			"ipam": {"type": "cnikit-ipam", "subnet": "10.1.0.0/24", "dataDir": "` + t.TempDir() + `"}}`

		var log strings.Builder
		add := exec.CommandContext(t.Context(), cnitest.Build(t, "../cnikit-bridge"))
		add.Args[0] = name
		add.Env = []string{"CNI_COMMAND=ADD", "CNI_CONTAINERID=a", "CNI_IFNAME=eth0", "CNI_NETNS=" + pod.Path()}
		add.Stdin, add.Stderr = strings.NewReader(config), &log
		require.NoError(t, node.Do(add.Run), log.String())

		assert.Equal(t, 1, strings.Count(log.String(), "unknown configuration key"), log.String())
		assert.Contains(t, log.String(), "ipMask")
	}
}
