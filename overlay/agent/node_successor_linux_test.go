package agent_test

import (
	"net/netip"
	"os"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
)

func (h *host) installNextNetwork(t *testing.T) {
	h.put(t, "net.d/10-flannel.conflist", `{"cniVersion":"0.3.1","name":"cbr0","plugins":[{"type":"flannel"}]}`)
}

// addNextPod attaches a pod in our Pod CIDR, as the reference plugin of the test's kind does.
func (h *host) addNextPod(t *testing.T) *pod {
	p := h.newPod(t, "next")
	h.do(t, "ip link add name next0 up type veth peer name eth0 netns "+p.ns.Path())
	p.inside().do(t, "ip addr add 10.244.1.99/24 dev eth0", "ip link set eth0 up")
	if pluginOf(t) == "bridge" {
		h.do(t, "ip link set next0 master cni0")
	} else {
		h.do(t, "ip addr add 10.244.1.1/32 dev next0", "ip route add 10.244.1.99/32 dev next0")
	}
	return p
}

func TestUninstallBesideTheNextNetwork(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA(), nodeB())
	h.startReady(t, h.pluginFlags(t)...)
	ours := h.newPod(t, "ours")
	ours.mapPort(8080, 80)
	require.NoError(t, ours.add(t))
	h.stop(t)

	next := h.addNextPod(t)
	assert.Contains(t, h.uninstall(t, exitFailed), "2 pod interfaces", "no other network explains the link")

	h.installNextNetwork(t)
	link := netif.HostName(ours.name, "eth0")
	assert.Regexp(t, "1 pod interfaces .* such as "+link+";", h.uninstall(t, exitFailed))
	h.do(t, "ip link set "+link+" alias lost")
	assert.Regexp(t, "1 pod interfaces .* such as "+link+";", h.uninstall(t, exitFailed), "its lease names it")

	// The next network gets the DEL, so the lease stays.
	require.NoError(t, os.Remove(h.conflist()))
	ours.vanish(t)
	require.FileExists(t, h.path("leases", "cnikit", ours.ips[0].String()))

	for range 2 {
		h.uninstall(t, exitOK)
		next.reach(t, netip.MustParseAddr("10.244.1.1"))
		assert.NotContains(t, h.do(t, "ip -d link", "nft list ruleset"), "cnikit")
		assert.NotContains(t, h.do(t, "ip route"), "10.244.2.")
		assert.NotContains(t, h.do(t, "sysctl -ar route_localnet"), "= 1")
		assert.NoFileExists(t, h.path("bin", "cnikit-bridge"))
	}
}

// No alias shows which pods are ours, so any port may need our conflist.
func TestUninstallOfAForeignPluginCountsAllPorts(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	h.startReady(t, h.pluginFlags(t)...)
	require.NoError(t, h.addPod(t, "pod").del(t))
	h.stop(t)

	h.installNextNetwork(t)
	h.addNextPod(t)
	assert.Contains(t, h.uninstall(t, exitFailed, "-flannel=remove"), "such as next0;")

	h.putConflist(t, `{"name":"cnikit","plugins":[{"type":"bridge"}]}`)
	assert.Contains(t, h.uninstall(t, exitFailed), "such as next0;")
}

func TestUninstallLeavesTheBridgeOfTheNextNetwork(t *testing.T) {
	long(t)
	for name, c := range map[string]struct {
		commands []string
		alias    string
	}{
		"it has created the bridge": {commands: []string{"ip link del cni0", "ip link add cni0 type bridge"}},
		"it uses our plugin": {
			commands: []string{"ip link add port master cni0 type veth", "ip link set port alias cnikit:next:c:eth0"},
			alias:    bridge.Mark,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, nodeA())
			h.startReady(t, h.pluginFlags(t)...)
			require.NoError(t, h.addPod(t, "pod").del(t))
			h.stop(t)

			h.installNextNetwork(t)
			h.do(t, c.commands...)
			h.uninstall(t, exitOK, "-bridge=cni0")
			assert.NoFileExists(t, h.conflist())
			assert.Contains(t, h.do(t, "ip link show cni0"), c.alias)
		})
	}
}
