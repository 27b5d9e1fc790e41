package vxlan_test

import (
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// ports returns the ports of the node's devices.
func (n *node) ports() string {
	ports := regexp.MustCompile(`dstport \d+`).FindAllString(n.Run("ip -details link show type vxlan"), -1)
	slices.Sort(ports)
	return strings.ReplaceAll(strings.Join(ports, " "), "dstport ", "")
}

// renamesLive reports whether the kernel renames a link that is up. Older kernels lose packets at that step.
func (n *node) renamesLive() bool {
	n.Run("ip link add probe up type bridge")
	return n.Command(n.T.Context(), testenv.Tool(n.T, "ip"), "link", "set", "probe", "name", "probed").Run() == nil
}

func TestParametersChangeNodeByNode(t *testing.T) {
	old := vxlan.Config{Network: "pods", MTU: 1400, Linger: 300 * time.Millisecond}
	for _, k := range some(t, 1, []struct {
		name           string
		port, vni, mtu int
		option         func(*node)
	}{
		{"port", 8472, 5000, 1400, func(n *node) { n.Run("sysctl net/ipv4/conf/all/rp_filter=2") }},
		{"VNI", 4789, 6000, 1400, dualStack},
		{"all over IPv6", 8472, 6000, 1300, overIPv6},
	}) {
		t.Run(k.name, func(t *testing.T) {
			f := newFabric(t, 2, advertising, filtered, k.option)
			f.start(old)
			a, b, next := f.nodes[0], f.nodes[1], old
			next.Port, next.VNI, next.MTU = k.port, k.vni, k.mtu
			if a.renamesLive() {
				defer echo(a, b)()
			}
			roll := func(n, other *node, c vxlan.Config) {
				n.restart(c, topology(n, other))
				allReach(a, b)
				n.peer.Tunnel = n.backend.Tunnel()
				require.NoError(t, other.whole.SetTopology(topology(other, n)))
				other.settled() // first, because a busy machine may take longer than Linger
				f.setNodes(a, b)
				n.settled()
				allReach(a, b)
			}
			before, index := a.state(), a.index()
			roll(a, b, next)
			roll(a, b, old)
			a.eventually("end of the abandoned device", func() bool { return a.ports() == "4789" })
			assert.Equal(t, before, a.state(), "rolled back")
			assert.Equal(t, index, a.index())

			roll(a, b, next)
			a.restart(next, topology(a, b))
			assert.Zero(t, a.backend.Writes(), "a restart in the middle")
			assert.Equal(t, fmt.Sprint("4789 ", k.port), a.ports())
			roll(b, a, next)
			for _, n := range f.nodes {
				n.eventually("end of the old device", func() bool { return n.ports() == strconv.Itoa(k.port) })
			}
			f.settled()
			carries(a, b, k.mtu)
		})
	}
}

// A node boots with a new port while its record has the old one.
func TestListenerIsCreatedAndRepaired(t *testing.T) {
	f := newFabric(t, 2, advertising)
	a, b := f.nodes[0], f.nodes[1]
	a.Run("sysctl net/ipv4/conf/all/rp_filter=1")
	a.start(vxlan.Config{Port: 8472})
	b.start(vxlan.Config{})
	f.setNodes(a, b)
	for _, drift := range []string{
		"ip link", "ip link del v5000p4789", "ip link set v5000p4789 down", "ip address del 10.244.1.0/32 dev v5000p4789",
	} {
		a.Run(drift)
		f.settled()
		allReach(a, b)
	}
	a.stop()
	require.NoError(t, a.backend.Cleanup(t.Context()))
	assert.Empty(t, a.ports())
}

func TestOldPortWorksWhileTheNewOneIsTaken(t *testing.T) {
	f := newFabric(t, 2, advertising)
	f.start(vxlan.Config{Network: "pods"})
	a, b := f.nodes[0], f.nodes[1]
	before := a.state()
	a.Run("ip link add other up type vxlan external dstport 8472")
	for _, vni := range []int{5000, 6000} {
		a.stop()
		a.start(vxlan.Config{Network: "pods", Port: 8472, VNI: vni})
		f.setNodes(a, b)
		a.eventually("refusal", func() bool {
			return strings.Contains(a.failing(), "port=8472: UDP port taken by the device other")
		})
		allReach(a, b)
		assert.Equal(t, before, a.state())
	}
	a.restart(vxlan.Config{Network: "pods"}, topology(a, b))
	assert.Equal(t, "4789 8472", a.ports(), "the own device and the foreign one")
}

// Older kernels have other rules for gateways, names, dumps and events.
func TestInGuests(t *testing.T) {
	testenv.Guest(t)
	ip := testenv.Tool(t, "ip")
	libraries, err := exec.CommandContext(t.Context(), testenv.Tool(t, "ldd"), ip).Output()
	require.NoError(t, err)
	files := map[string][]byte{}
	for _, path := range regexp.MustCompile(`/\S+`).FindAllString(string(libraries), -1) {
		files[path], err = os.ReadFile(path)
		require.NoError(t, err)
	}
	files["/usr/sbin/ip"], err = os.ReadFile(ip)
	require.NoError(t, err)
	for _, kernel := range guest.Kernels(t) {
		t.Run(kernel, func(t *testing.T) {
			t.Parallel()
			// Like WSL2, this guest lacks nft_fib_inet. The filter around the backend must work all the same.
			modules := []string{"veth", "bridge", "vxlan", "nft_chain_nat", "nft_masq", "nft_ct"}
			if kernel == "6.1" || kernel == "6.12" { // their nftables needs a checksum that it does not declare
				modules = append([]string{"crc32c_generic"}, modules...)
			}
			guest.Test(t,
				"^Test(ParametersChange|PathChanges|NodesWithDifferent|OldPort|AddressOffThePath)/^(port|IPv6)$", guest.Options{
					Kernel: kernel, Files: files, Modules: modules,
				})
		})
	}
}
