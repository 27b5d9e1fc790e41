package plugin

import (
	"context"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
)

// An agent creates such a bridge for a segment. The bridge plugin knows it by its name, group and alias.
const (
	bridgeName   = "sb0lncobdk8d5vi"
	createBridge = "ip link add " + bridgeName + " group 1583350455 address 02:00:00:00:00:01 up type bridge && " +
		"ip link set " + bridgeName + " alias 'cnikit segment " + bridgeName + ".network.segment blue'"
)

// startAgent serves the plugin's question at the default socket, in directories that only the test sees.
func startAgent(t *testing.T) {
	for _, dir := range []string{"/run", "/var/lib"} {
		require.NoError(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, ""))
	}

	answer := server.Answering(FindBridge, func(context.Context, Question) (string, error) { return bridgeName, nil })
	agent := server.Server{Socket: remote.For(Name).Socket, Answers: []server.Answer{answer}}
	require.NoError(t, os.MkdirAll(filepath.Dir(agent.Socket), 0o700))

	stopped := make(chan error)
	go func() { stopped <- agent.Run(t.Context()) }()
	t.Cleanup(func() { assert.NoError(t, <-stopped) })
}

func TestConformance(t *testing.T) {
	cnitest.Need(t, "bridge", "veth")
	cnitest.Tool(t, "ip")
	if !cnitest.OwnMounts(t) {
		return
	}
	startAgent(t)

	cnitest.Run(t, cnitest.Target{
		Handler: New().Handler(),
		Setup:   createBridge,
		Args:    cni.Args{{Key: "IgnoreUnknown", Value: "1"}, {Key: "K8S_POD_NAMESPACE", Value: "blue"}},
		Config: []byte(`{"type": "` + Name + `", "vni": 100,
			"ipam": {"type": "cnikit-ipam", "subnet": "192.168.100.0/24", "dataDir": "` + cnitest.Placeholder + `"}}`),
	}, cnitest.Options{
		Strict: true, Parallel: true,
		Skip: "^delegation/configuration$", // The IPAM plugin gets only the keys that a tenant may set, on purpose.
	})
}
