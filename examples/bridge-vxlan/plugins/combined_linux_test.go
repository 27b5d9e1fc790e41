package plugins

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func combinedTypes() []string { return []string{"cnikit-portmap-bridge", "cnikit-portmap-ptp"} }

// combinedPath returns a CNI_PATH with a combined plugin and cnikit-ipam. As in the image, both are cnikit-bridge.
func combinedPath(t *testing.T, name string) []string {
	cnitest.Need(t, "nft_fib")
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	return plugintest.Path(t, name+"=cnikit-bridge", "cnikit-ipam=cnikit-bridge")
}

func TestConformanceOfCombinedPlugins(t *testing.T) {
	for _, name := range combinedTypes() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			target, err := cnitest.KnownTarget(name, "cnikit-ipam")
			require.NoError(t, err)
			require.Contains(t, target.Capabilities, "portMappings")

			target.Path = combinedPath(t, name)
			plugintest.Conform(t, target, "^check/", 8)
		})
	}
}

func TestPortmapsKeysAreNoTyposInACombinedPlugin(t *testing.T) {
	testenv.Root(t)
	for _, name := range combinedTypes() {
		node, pod := newNamespace(t), newNamespace(t)
		config := `{"cniVersion": "1.1.0", "name": "pods", "type": "` + name + `", "ipMask": true,
			"snat": true, "masqAll": false, "conditionsV4": [], "conditionsV6": [], "backend": "nftables",
			"markMasqBit": 13, "externalSetMarkChain": "KUBE-MARK-MASQ", "capabilities": {"portMappings": true},
			"ipam": {"type": "cnikit-ipam", "subnet": "10.1.0.0/24", "dataDir": "` + t.TempDir() + `"}}`

		var log strings.Builder
		add := exec.CommandContext(t.Context(), combinedPath(t, name)[0]+"/"+name)
		add.Env = []string{"CNI_COMMAND=ADD", "CNI_CONTAINERID=a", "CNI_IFNAME=eth0", "CNI_NETNS=" + pod.Path()}
		add.Stdin, add.Stderr = strings.NewReader(config), &log
		require.NoError(t, node.Do(add.Run), log.String())

		assert.Equal(t, 1, strings.Count(log.String(), "unknown configuration key"), log.String())
		assert.Contains(t, log.String(), "ipMask")
	}
}
