package e2e

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/e2e/cluster"
	"github.com/cnikit/cnikit/internal/test/e2e/conformance"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const (
	wireguardDevice = "cnikit.wg"
	wireguardMTU    = 1440 // bytes, of pods
)

// userspaceValues let the agents adopt the device of a wireguard-go that runs on their node. They never start it.
const userspaceValues = `extraArgs: [-wireguard-userspace=/bin/cnikit-agent]
extraVolumes: [{name: wireguard, hostPath: {path: /run/wireguard, type: DirectoryOrCreate}}]
extraVolumeMounts: [{name: wireguard, mountPath: /var/run/wireguard}]
`

// provideWireGuard returns a file with values for the chart. If the kernel lacks WireGuard, it starts wireguard-go on
// each node, which ends with its device.
func (s *suite) provideWireGuard(t *testing.T) string {
	values := "{}"
	if shellOn(t, s.nodes[0], "ip link add probe type wireguard && ip link del probe || echo lacks it") != "" {
		values = userspaceValues
		program := filepath.Join(testenv.Peers(t, "golang.zx2c4.com/wireguard"), "wireguard")
		for _, n := range s.nodes {
			cmd := n.Command(t.Context(), program, "--foreground", wireguardDevice)
			require.NoError(t, cmd.Start())
			t.Cleanup(func() { _ = cmd.Wait() }) // killed
			await(t, "wireguard-go runs on "+n.Name(), func() string {
				return shellOn(t, n, "test -S /run/wireguard/"+wireguardDevice+".sock || echo it does not")
			})
		}
	}
	file := filepath.Join(t.TempDir(), "values.yaml")
	require.NoError(t, os.WriteFile(file, []byte(values), 0o600))
	return file
}

// TestConformanceOverWireGuard runs the cases of TestConformance on the chart with backend=wireguard.
func TestConformanceOverWireGuard(t *testing.T) {
	testenv.Soak(t, "kubernetes")
	requireMachine(t)
	s := start(t, cluster.Options{
		Nodes: []cluster.NodeOptions{{Name: "node1"}, {Name: "node2"}, {Name: "node3"}},
		Proxy: cluster.ProxyNFTables, DNS: true, DualStack: true, SuiteImages: true, NodeGrace: time.Minute,
	})
	o := s.newOperator(t, root)
	o.vars["VALUES"], o.vars["POD_RANGES"] = s.provideWireGuard(t), cluster.PodRanges
	o.shell(t, `"$(scripts/helm.sh)" install cnikit examples/bridge-vxlan/deploy/chart -n kube-system \
		-f "$VALUES" --set backend=wireguard --set "podRanges={$POD_RANGES}"`)
	s.settled(t)
	s.awaitDNS(t)
	for _, n := range s.nodes {
		require.Empty(t, shellOn(t, n, "ip link show type vxlan"))
		require.Contains(t, s.inAgent(t, n, "check"), "2 of 2 pinged nodes answer")
	}
	outcomes := s.runSuite(t, conformance.Conformance())
	assert.Len(t, outcomes, conformanceCases)
	for _, o := range outcomes {
		assert.Empty(t, o.Failure, o.Name)
	}
	s.requirePolicySample(t)
	t.Log(s.inAgent(t, s.nodes[0], "status"))
}
