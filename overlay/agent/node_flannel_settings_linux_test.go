package agent_test

import (
	"cmp"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

// flannelEnv is subnet.env of node a.
const flannelEnv = `FLANNEL_NETWORK=10.244.0.0/16
FLANNEL_SUBNET=10.244.1.1/24
FLANNEL_IPV6_NETWORK=fd00::/16
FLANNEL_IPV6_SUBNET=fd00:1::1/64
FLANNEL_MTU=1450
FLANNEL_IPMASQ=true
`

func (h *host) subnetEnv() string { return filepath.Join(h.run, "flannel", "subnet.env") }

func (h *host) putSubnetEnv(t *testing.T, text string) {
	require.NoError(t, os.MkdirAll(filepath.Dir(h.subnetEnv()), 0o700))
	require.NoError(t, os.WriteFile(h.subnetEnv(), []byte(text), 0o600))
}

// A flannelSetting is a difference from flannel's defaults.
type flannelSetting struct {
	name      string
	env       []string // a text of subnet.env, and its replacement
	conflist  []string // likewise
	device    []string // likewise, in the command that adds flannel.1
	before    string   // commands
	noOffload bool

	named string // in the refusal
	fix   string // flags; empty: none helps
	mtu   int    // of pods after the fix, unless it is 1450
}

func flannelSettings() []flannelSetting {
	const second = `ip link add eth1 up type veth peer name eth2
		ip link set eth2 up
		ip addr add 198.51.100.1/24 dev eth1`
	return []flannelSetting{
		{name: "MTU", env: []string{"1450", "1350"}, named: "-mtu=1350", fix: "-mtu=1350", mtu: 1350},
		{
			name: "MTU of the device", device: []string{" up ", " up mtu 1400 "},
			named: "-mtu=1400", fix: "-mtu=1380", mtu: 1380,
		},
		{
			name: "MTU of the conflist", conflist: []string{`"ipam"`, `"delegate": {"mtu": 1300}, "ipam"`},
			named: "-mtu=1300", fix: "-mtu=1300", mtu: 1300,
		},
		{name: "no masquerading", env: []string{"true", "false"}, named: "-masquerade=false", fix: "-masquerade=false"},
		{name: "masquerading by others", env: []string{"true", "false"}, named: "-masquerade=true", fix: "-masquerade=true"},
		{
			name: "IPv4 network", before: "ip route add 10.244.128.0/20 via 192.0.2.9",
			named: "-keep-source=10.244.128.0/20", fix: "-keep-source=10.244.0.0/16",
		},
		{
			name: "IPv6 network", before: "ip addr add fd00:99::1/64 dev eth0 nodad",
			named: "-keep-source=fd00:99::/64", fix: "-keep-source=fd00:99::/64",
		},
		{name: "IPv4 subnet", env: []string{"10.244.1.1", "10.244.7.1"}, named: "subnet 10.244.7.0/24 is not"},
		{name: "IPv6 subnet", env: []string{"fd00:1::1", "fd00:7::1"}, named: "subnet fd00:7::/64 is not"},
		{name: "port", device: []string{"8472", "8473"}, named: "-port=8473", fix: "-port=8473"},
		{name: "VNI", device: []string{"id 1", "id 5000"}, named: "-vni=5000: flannel.1 ", fix: "-vni=5001"},
		{name: "GBP", device: []string{"nolearning", "nolearning gbp"}, named: "flannel.1 uses VXLAN GBP", fix: "-port=4789"},
		{
			name: "underlay", before: second, device: []string{"192.0.2.1 dev eth0", "198.51.100.1 dev eth1"},
			named: "-underlay-interface=eth1", fix: "-underlay-interface=eth1",
		},
		{name: "checksum offload", noOffload: true, named: "-checksum-offload=false", fix: "-checksum-offload=false"},
	}
}

// newHost returns node a, alone with flannel.
func (s flannelSetting) newHost(t *testing.T) *host {
	n := nodeA()
	n.Addresses = append(n.Addresses, "198.51.100.1")
	h := newHost(t, n)
	h.flags = append(h.flags, "-port=8472")
	h.putFlannel(t, strings.NewReplacer(s.conflist...).Replace(flannelConflist))
	h.putSubnetEnv(t, strings.NewReplacer(s.env...).Replace(flannelEnv))
	h.runScript(t, "%s", s.before)
	h.do(t, strings.NewReplacer(s.device...).Replace(
		"ip link add flannel.1 up type vxlan id 1 dstport 8472 local 192.0.2.1 dev eth0 nolearning"))
	if s.noOffload {
		require.NoError(t, h.openNetlink(t).DisableChecksumOffload("flannel.1"))
	}
	return h
}

func TestASettingOfFlannelIsNamedBeforeAnyChange(t *testing.T) {
	t.Parallel()
	for i, s := range firstOrAll(t, flannelSettings()) {
		t.Run(s.name, func(t *testing.T) {
			t.Parallel()
			h := s.newHost(t)
			before := h.state(t)

			flag := "-flannel=" + []string{"beside", "bypass", "remove"}[i%3]
			h.start(t, flag)
			require.ErrorAs(t, h.agent.Wait(), new(*exec.ExitError))
			assert.Contains(t, h.log(), s.named)
			assert.Empty(t, before.Diff(h.state(t)))
			assert.NoFileExists(t, h.conflist())
			assert.FileExists(t, h.subnetEnv())
			blocked := finding{Code: codes.FlannelBlocked, Text: []string{s.named}}
			h.check(t, exitFindings, h.fileFlags(flag)...).require(t, "fail", "flannel", blocked)
			if s.fix == "" {
				return
			}

			h.start(t, "-flannel=remove", s.fix)
			awaitNoFile(t, h.subnetEnv())
			r := h.awaitStatus(t, isReady)
			assert.Equal(t, cmp.Or(s.mtu, 1450), r.MTU)
			offloads, err := h.openNetlink(t).ChecksumOffload(r.Device)
			require.NoError(t, err)
			assert.Equal(t, !s.noOffload, offloads)
		})
	}
}

// With DirectRouting, flannel has its device and routes over the uplink.
func TestADirectRouteOfFlannelWithoutANodeDoesNotStopTheAgent(t *testing.T) {
	t.Parallel()
	for _, protocol := range firstOrAll(t, []string{marked, unmarked}) {
		h := flannelSetting{before: "ip route add 10.244.9.0/24 via 192.0.2.9 proto " + protocol}.newHost(t)
		h.start(t, "-flannel=bypass")
		h.awaitStatus(t, isSettled)
		pending := finding{Code: codes.FlannelPending, Text: []string{"only flannel routes 10.244.9.0/24"}}
		h.check(t, exitOK).require(t, "note", "flannel", pending)
	}
}

func TestChecksumOffloadStaysOff(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	conn := h.openNetlink(t)
	isOff := func() bool {
		on, err := conn.ChecksumOffload("cnikit.5000")
		return err == nil && !on
	}

	h.startReady(t)
	require.False(t, isOff())

	h.restart(t, "-checksum-offload=false")
	require.Eventually(t, isOff, patience, step, "on a present device")

	h.do(t, "ip link del cnikit.5000")
	require.Eventually(t, isOff, patience, step, "on a new device")

	h.restart(t)
	require.True(t, isOff(), "an operator may have turned it off")
}

// A refused agent has stored the node that it has refused.
func TestACorrectedNodeEndsARefusal(t *testing.T) {
	long(t)
	h := flannelSetting{}.newHost(t)
	h.publish(t, newNode("a", "192.0.2.1", "10.244.7.0/24", "fd00:1::/64"))
	h.start(t, "-flannel=beside")
	require.Error(t, h.agent.Wait())

	require.NoError(t, os.Remove(h.path("topology.json")))
	logged := len(h.log())
	h.start(t, "-flannel=beside")
	h.awaitLogAfter(t, logged, "rejected the topology")

	h.publish(t, nodeA())
	h.awaitConflistWith(t, "10.244.1.0/24")
}

func TestCheckKeepsFlannelWhileItIsNeeded(t *testing.T) {
	eachFlannelProtocol(t, testCheckKeepsFlannel)
}

func testCheckKeepsFlannel(t *testing.T, protocol string) {
	c := newFlannelCluster(t, 2, flannelVXLAN, protocol)
	a, b := c.hosts[0], c.hosts[1]
	a.putSubnetEnv(t, "FLANNEL_NETWORK=10.244.0.0/16\nFLANNEL_SUBNET=10.244.1.1/24\n")
	a.enterFlannelStep(t, "beside", "no subnet for the Pod CIDR fd00:1::/64")

	a.kill(t)
	a.start(t, "-flannel=bypass")
	a.awaitRouteVia(t, c.pods[1], "cnikit.5000")
	a.awaitStatus(t, isSettled)
	r := a.check(t, exitFindings) // node b does not receive from our tunnel
	r.require(t, "note", "flannel", finding{Code: codes.FlannelPending, Text: []string{"keep it"}})
	assert.Empty(t, r.of("ok", "flannel"))

	b.enterFlannelStep(t, "beside", nextBypass)
	a.do(t, "ip route add 10.244.9.0/24 via 10.244.9.0 dev flannel.1 onlink proto "+protocol)
	a.awaitFlannelCheck(t, "only flannel routes 10.244.9.0/24")
	a.do(t, "ip route del 10.244.9.0/24")
	a.awaitFlannelCheck(t, nextRemove)

	require.NoError(t, a.openNetlink(t).DisableChecksumOffload("flannel-v6.1"))
	a.awaitFlannelCheck(t, "-checksum-offload=false")
}
