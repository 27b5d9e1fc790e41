package portmap_test

import (
	"bytes"
	"encoding/json"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// reference runs the reference plugin on the node, with either kind of iptables.
func (n *node) reference(t *testing.T, program, tools string, command cni.Command,
	c *space, configs ...map[string]any,
) {
	t.Helper()
	config := map[string]any{"cniVersion": "1.0.0", "name": "pods", "type": "portmap"}
	prev, err := c.result.Encode("1.0.0")
	require.NoError(t, err)
	config["prevResult"] = json.RawMessage(prev)
	for _, extra := range configs {
		maps.Copy(config, extra)
	}
	input, err := json.Marshal(config)
	require.NoError(t, err)
	require.NoError(t, n.ns.Do(func() error {
		run := exec.CommandContext(t.Context(), program)
		run.Stdin = bytes.NewReader(input)
		run.Env = append(os.Environ(), "CNI_COMMAND="+string(command), "CNI_CONTAINERID="+c.id, "CNI_IFNAME=eth0",
			"CNI_NETNS="+c.ns.Path(), "CNI_PATH=/", "PATH="+tools+":"+os.Getenv("PATH"))
		out, err := run.CombinedOutput()
		require.NoError(t, err, "%s", out)
		return nil
	}))
}

// rules counts the rules for containers in the node's chains, for all plugins.
func (n *node) rules(t *testing.T) int {
	t.Helper()
	objects, err := nft.Objects(n.ns.NS)
	require.NoError(t, err)
	count := 0
	if legacy, err := exec.LookPath("iptables-legacy-save"); err == nil { // if it is missing, the tests do not use it
		require.NoError(t, n.ns.Do(func() error {
			saved, err := exec.CommandContext(t.Context(), legacy).Output() // naming a table would load its module
			count += strings.Count(string(saved), "CNI-DN-")
			return err
		}))
	}
	for _, o := range objects {
		if o.Kind == nft.KindElement || strings.HasPrefix(o.Name, "CNI-DN-") ||
			o.Kind == nft.KindRule && o.Table != "cnikit_hostports" && (o.Name == "hostports" || o.Name == "CNI-HOSTPORT-DNAT") {
			count++
		}
	}
	return count
}

// TestChange changes plugins while containers run, in both directions.
func TestChange(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	testenv.Tool(t, "iptables")
	testenv.Tool(t, "nft")
	program := filepath.Join(testenv.Peers(t, "github.com/containernetworking/plugins/plugins/meta/portmap"), "portmap")
	for _, backend := range []string{"nftables", "iptables", "iptables-legacy"} {
		t.Run(backend, func(t *testing.T) {
			tools := t.TempDir()
			if backend == "iptables-legacy" {
				testenv.LegacyIPTables(t)
				for _, name := range []string{"iptables", "ip6tables"} {
					require.NoError(t, os.Symlink(testenv.Tool(t, name+"-legacy"), filepath.Join(tools, name)))
				}
			}
			t.Parallel()
			n := newNode(t)
			with := map[string]any{"backend": strings.TrimSuffix(backend, "-legacy")}
			var all []*space
			for i, id := range []string{"a", "b", "c", "d"} {
				c := n.container(t, id, "10.1.0."+string(rune('5'+i))+"/24", "fd01::"+string(rune('5'+i))+"/64")
				c.serve(t, 80)
				all = append(all, c)
			}
			a, b, c, d := all[0], all[1], all[2], all[3]
			answers := func(at, who string) {
				t.Helper()
				for _, network := range []string{"tcp", "udp"} {
					for _, node := range []string{"192.0.2.1", "[2001:db8::1]"} {
						got, err := n.world.ask(network, node+":"+at)
						require.NoError(t, err)
						require.Equal(t, who, strings.Fields(got)[0])
					}
				}
			}
			eight, nine := mapped("8080:80", "8080:80/udp"), mapped("9090:80", "9090:80/udp")
			n.reference(t, program, tools, cni.CommandAdd, a, with, eight)
			n.must(t, cni.CommandAdd, b, with, nine)
			answers("8080", "a")
			answers("9090", "b")

			n.must(t, cni.CommandDel, a)
			n.must(t, cni.CommandAdd, c, with, eight)
			answers("8080", "c")
			answers("9090", "b")
			n.must(t, cni.CommandDel, c)
			n.must(t, cni.CommandDel, b)
			require.Zero(t, n.rules(t), "something is left")

			// The reference plugin leaves this plugin's mapping of a container. The mapping must not take the port
			// from the next one.
			n.must(t, cni.CommandAdd, b, with, nine)
			n.reference(t, program, tools, cni.CommandDel, b, with, nine)
			n.reference(t, program, tools, cni.CommandAdd, d, with, nine)
			answers("9090", "d")
		})
	}
}

// Other programs hold the lock of the older kind of iptables for seconds. A DEL needs it only for rules of the
// reference plugin.
func TestDelWhileIptablesIsLocked(t *testing.T) {
	lock, err := os.Create(filepath.Join(t.TempDir(), "xtables.lock"))
	require.NoError(t, err)
	defer lock.Close()
	t.Setenv("XTABLES_LOCKFILE", lock.Name())
	n := newNode(t)
	a := n.container(t, "a", "10.1.0.5/24")
	testenv.Need(t, "the table nat of iptables-legacy",
		n.ns.Do(exec.CommandContext(t.Context(), testenv.Tool(t, "iptables-legacy"), "-t", "nat", "-N", "OTHER").Run))
	n.must(t, cni.CommandAdd, a, mapped("8080:80"))
	require.NoError(t, unix.Flock(int(lock.Fd()), unix.LOCK_EX))
	release := time.AfterFunc(patience, func() { _ = lock.Close() })
	n.must(t, cni.CommandDel, a)
	require.True(t, release.Stop(), "the DEL has waited for the lock")
	require.Zero(t, n.rules(t))
}
