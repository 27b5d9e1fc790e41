package rig_test

import (
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/rig"
)

func TestAContainerHasOnlyItsMountsAndCapabilities(t *testing.T) {
	cnitest.Need(t, "bridge", "veth")
	underlay, _ := rig.NewUnderlay(t, 1500)
	node := rig.NewNode(t, underlay, "192.0.2.1/24")
	node.Isolate(t)

	container := rig.Container{Root: t.TempDir(), ReadOnly: true, Capabilities: 1 << unix.CAP_NET_ADMIN}
	container.Mounts = []rig.Mount{{From: t.TempDir(), To: "/data"}}
	for _, dir := range []string{"/bin", "/lib", "/lib64", "/usr"} {
		container.Mounts = append(container.Mounts, rig.Mount{From: dir, To: dir, ReadOnly: true})
	}

	cmd := exec.CommandContext(t.Context(), "/bin/sh", "-c", `grep CapEff /proc/self/status
		for path in / /data /usr /run /sys/fs/bpf /proc/sys/net/ipv4/ip_forward; do test ! -w $path || echo $path; done`)
	var out []byte
	require.NoError(t, node.Do(func() (err error) {
		if err = container.Enter(cmd); err == nil {
			out, err = cmd.CombinedOutput()
		}
		return err
	}))
	require.Equal(t, "CapEff:\t0000000000001000\n/data\n", string(out))
}
