package ifconfig_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// daemon runs a program until the test ends.
func daemon(t *testing.T, on *rig.Host, program string, args ...string) (pid int) {
	t.Helper()
	cmd := on.Command(t.Context(), program, args...)
	cmd.Stdout, cmd.Stderr = t.Output(), t.Output()
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() })
	return cmd.Process.Pid
}

// The reference plugin dhcp gets a lease from dnsmasq, with routes on the link, and DEL gives it back.
func TestWithDHCP(t *testing.T) {
	testenv.Long(t)
	testenv.Kernel(t, testenv.Bridge, testenv.Veth, testenv.MACVLAN)
	dnsmasq := testenv.Tool(t, "dnsmasq")
	peers := testenv.Peers(t, "github.com/containernetworking/plugins/plugins/ipam/dhcp")
	for _, example := range []string{"bridge-vxlan/cnikit-bridge", "macvlan", "host-device"} {
		plugin := filepath.Base(example)
		t.Run(plugin, func(t *testing.T) {
			path := []string{filepath.Dir(testenv.Build(t, "../../examples/"+example)), peers}
			node, router, pod, dir := plugintest.NewHost(t), plugintest.NewHost(t), plugintest.NewHost(t), t.TempDir()
			node.Veth("card", router, "lan")
			node.Up("card")
			router.Up("lan", "10.9.0.1/24", "10.77.0.1/16")
			if plugin == "cnikit-bridge" {
				node.IP("link add cni0 up type bridge", "link set card master cni0")
			}
			leases, socket := filepath.Join(dir, "leases"), filepath.Join(dir, "socket")
			server := daemon(t, router, dnsmasq, "--no-daemon", "--conf-file=/dev/null", "--port=0", "--no-ping",
				"--dhcp-range=10.9.0.100,10.9.0.199,1h", "--dhcp-leasefile="+leases,
				"--dhcp-option-force=121,10.77.0.0/16,0.0.0.0,10.9.0.0/24,0.0.0.0,0.0.0.0/0,10.9.0.1")
			daemon(t, node, filepath.Join(peers, "dhcp"), "daemon", "-socketpath", socket)
			rig.Await(t, "both daemons listen", func() bool {
				_, err := os.Stat(socket)
				ports, _ := os.ReadFile(fmt.Sprintf("/proc/%d/net/udp", server))
				return err == nil && strings.Contains(string(ports), ":0043 ")
			})
			call := func(command cni.Command, prev []byte) []byte {
				out, err := node.Executor(cni.Exec{}).Execute(t.Context(), plugin, cni.Invocation{
					Command: command, ContainerID: "c1", IfName: "eth0", NetNS: pod.Path(), Path: path,
					Config: fmt.Appendf(nil, `{"cniVersion": "1.1.0", "name": "lan", "type": %q, "master": "card",
						"device": "card", "ipam": {"type": "dhcp", "daemonSocketPath": %q}, "prevResult": %s}`, plugin, socket, prev),
				})
				require.NoError(t, err, command)
				return out
			}
			leased := func() bool {
				text, err := os.ReadFile(leases)
				require.NoError(t, err)
				return strings.Contains(string(text), "10.9.0.1")
			}

			result := call(cni.CommandAdd, []byte("null"))
			rig.Await(t, "the server has a lease", leased)
			require.Regexp(t, `(?m)^10.77.0.0/16 dev eth0 scope link`, pod.IP("route"))
			pod.Reach(netip.MustParseAddr("10.9.0.1"), netip.MustParseAddr("10.77.0.1"))
			call(cni.CommandCheck, result)
			call(cni.CommandStatus, result)
			call(cni.CommandDel, result)
			rig.Await(t, "the lease is released", func() bool { return !leased() })
			require.NotContains(t, pod.IP("link"), "eth0")
			call(cni.CommandDel, result)
		})
	}
}
