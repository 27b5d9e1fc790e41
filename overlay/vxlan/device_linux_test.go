package vxlan_test

import (
	"errors"
	"net"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

// refusal waits until the creation of the device fails and returns the reason.
func (n *node) refusal() (field *vxlan.FieldError, finding reconcile.Finding) {
	n.T.Helper()
	n.eventually("refusal", func() bool {
		for _, target := range n.engine.Status().Targets {
			if target.Name == "vxlan device" && len(target.Failing) > 0 && errors.As(target.Failing[0].Err, &field) {
				return errors.As(target.Failing[0].Err, &finding)
			}
		}
		return false
	})
	assert.Equal(n.T, field.Error(), finding.Error())
	return field, finding
}

// A conflicting object is named with a fix, and not changed.
func TestObstaclesAreNamed(t *testing.T) {
	for _, k := range []struct {
		name   string
		config vxlan.Config
		before string
		want   string   // code and subject
		words  []string // the first one is the key
		after  string
	}{
		{"device with the VNI and port", vxlan.Config{}, "ip link add flannel.1 type vxlan id 5000 dstport 4789",
			"vni-taken flannel.1", []string{"vni=5000", "flannel.1", "port 4789"}, "ip link del flannel.1"},
		{"link with the name", vxlan.Config{}, "ip link add cnikit.5000 type bridge",
			"device-taken cnikit.5000", []string{"device=cnikit.5000", "bridge link"}, "ip link del cnikit.5000"},
		{"foreign vxlan device with the name", vxlan.Config{}, "ip link add cnikit.5000 type vxlan id 5000 dstport 4789",
			"device-taken cnikit.5000", []string{"device=cnikit.5000", "vxlan link"}, "ip link del cnikit.5000"},
		{"device that takes the whole port", vxlan.Config{},
			"ip link add cilium type vxlan external dstport 4789; ip link set cilium up",
			"port-taken 4789", []string{"port=4789", "cilium"}, "ip link del cilium"},
		{"MTU beyond the underlay", vxlan.Config{MTU: 1451}, "ip link",
			"mtu-too-large eth0", []string{"mtu=1451", "MTU of 1500", "adds 50", "at most 1450"}, ""},
		{"no underlay address", vxlan.Config{}, "ip address del 192.0.2.1/24 dev eth0",
			"underlay-address 192.0.2.1", []string{"underlay=192.0.2.1"}, "ip address add 192.0.2.1/24 dev eth0"},
	} {
		t.Run(k.name, func(t *testing.T) {
			t.Parallel()
			f := newFabric(t, 1)
			n := f.nodes[0]
			n.Run("sysctl net/ipv6/conf/all/forwarding=1; " + k.before)
			before, err := n.State()
			require.NoError(t, err)
			n.start(k.config)
			f.setNodes(n)
			refusal, finding := n.refusal()
			assert.Equal(t, k.want, brief(finding))
			assert.NotEmpty(t, finding.Fix)
			assert.True(t, strings.HasPrefix(k.words[0], refusal.Key+"="))
			for _, words := range k.words {
				assert.ErrorContains(t, refusal, words)
			}
			if refusal.Key != "port" { // there the device exists, down, and waits for the port
				after, err := n.State()
				require.NoError(t, err)
				assert.Empty(t, before.Diff(after), "nothing made, nothing removed")
			}
			if k.after != "" {
				n.Run(k.after)
				n.settled()
				assert.Contains(t, n.state(), `alias "cnikit vxlan cnikit.5000"`)
			}
		})
	}
}

func TestProgramThatHasThePort(t *testing.T) {
	f := newFabric(t, 1)
	n := f.nodes[0]
	require.NoError(t, n.Do(func() error {
		socket, err := net.ListenPacket("udp", "127.0.0.1:4789")
		t.Cleanup(func() { _ = socket.Close() })
		return err
	}))
	n.start(vxlan.Config{})
	f.setNodes(n)
	_, finding := n.refusal()
	assert.Equal(t, "port-taken 4789", brief(finding))
	assert.Contains(t, finding.Message, "a program")
}

// A configured MTU that has become too large is reported, and the device is not
// changed.
func TestUnderlayShrinksBelowTheConfiguredMTU(t *testing.T) {
	f := newFabric(t, 1)
	f.start(vxlan.Config{MTU: 1450})
	n := f.nodes[0]
	assert.Equal(t, 1450, n.backend.MTU())
	before := n.state()
	n.Run("ip link set eth0 mtu 1400")
	_, finding := n.refusal()
	assert.Contains(t, finding.Fix, "at most 1350")
	assert.Equal(t, before, n.state())
	assert.Zero(t, n.backend.MTU())
	n.Run("ip link set eth0 mtu 1500")
	n.settled()
	assert.Equal(t, before, n.state())
}

// Left-overs of an earlier configuration with the network's mark are removed.
func TestEarlierConfigurationIsRemoved(t *testing.T) {
	f := newFabric(t, 2)
	f.start(vxlan.Config{VNI: 4000, Network: "pods"})
	for _, n := range f.nodes {
		n.stop()
	}
	f.start(vxlan.Config{VNI: 5000, Network: "pods"})
	for _, n := range f.nodes {
		assert.NotContains(t, n.Run("ip link"), "cnikit.4000")
	}
	allReach(f.nodes...)

	t.Run("another network's stays", func(t *testing.T) {
		n := f.nodes[0]
		second, err := vxlan.New(vxlan.Config{VNI: 6000, RouteProtocol: 156, NetNS: n.Path()})
		require.NoError(t, err)
		defer second.Close()
		require.NoError(t, second.Cleanup(t.Context()))
		n.index()
	})
}

// An agent that was killed between the creation and the marking of its device
// recognizes the device.
func TestDeviceWithoutMarkIsKnownByItsMAC(t *testing.T) {
	f := newFabric(t, 1)
	n := f.nodes[0]
	n.Run("ip link add cnikit.5000 address " + n.peer.MAC.String() + " type vxlan id 5000 dstport 4789 local 192.0.2.1")
	index := n.index()
	f.start(vxlan.Config{})
	assert.Contains(t, n.state(), `alias "cnikit vxlan cnikit.5000"`)
	assert.Equal(t, index, n.index(), "adopted, not made again")
}

// The device is repaired after an earlier version or another program changed it.
func TestDeviceOfOursWithOtherSettingsIsPutRight(t *testing.T) {
	for name, settings := range map[string]string{
		"another VNI":  "id 77 dstport 4789 local 192.0.2.1 dev eth0",
		"another port": "id 5000 dstport 8472 local 192.0.2.1 dev eth0",
		"a group":      "id 5000 dstport 4789 local 192.0.2.1 dev eth0 group 239.1.1.1",
		"external":     "external dstport 4789 dev eth0",
		"no local":     "id 5000 dstport 4789 dev eth0",
		"no underlay":  "id 5000 dstport 4789 local 192.0.2.1",
		"group policy": "id 5000 dstport 4789 local 192.0.2.1 dev eth0 gbp",
		"an FDB limit": "id 5000 dstport 4789 local 192.0.2.1 dev eth0 maxaddress 1",
		"in a bridge": "id 5000 dstport 4789 local 192.0.2.1 dev eth0; " +
			"ip link add other type bridge; ip link set cnikit.5000 master other",
	} {
		t.Run(name, func(t *testing.T) {
			f := newFabric(t, 2)
			n := f.nodes[0]
			n.Run("ip link add cnikit.5000 type vxlan " + settings)
			n.IP(`link set cnikit.5000 alias "cnikit vxlan cnikit.5000"`)
			f.start(vxlan.Config{})

			require.NotRegexp(t, "master|gbp|maxaddr", n.Run("ip -details link show cnikit.5000"))
			allReach(f.nodes...)
			assert.Contains(t, n.state(), "vni 5000 port 4789 dev eth0 local 192.0.2.1")

			acceptRA, err := n.Conn.Sysctl("net/ipv6/conf/cnikit.5000/accept_ra")
			require.NoError(t, err)
			assert.Equal(t, "0", acceptRA)
		})
	}
}

func TestChecksumOffloadIsTurnedOffOnAnExistingDevice(t *testing.T) {
	f := newFabric(t, 1)
	n := f.nodes[0]
	f.start(vxlan.Config{})
	offloads := func() bool {
		on, err := n.Conn.ChecksumOffload("cnikit.5000")
		require.NoError(t, err)
		return on
	}
	require.True(t, offloads())

	n.restart(vxlan.Config{SkipChecksumOffload: true}, topology(n, n))
	n.settled()
	assert.False(t, offloads())
}

// An unprivileged container has such a mount.
func TestNoLinkLocalAddressWithReadOnlySysctls(t *testing.T) {
	if !cnitest.OwnMounts(t) {
		return
	}
	f := newFabric(t, 1)
	n := f.nodes[0]
	require.NoError(t, unix.Mount("/proc/sys", "/proc/sys", "", unix.MS_BIND, ""))
	require.NoError(t, unix.Mount("", "/proc/sys", "",
		unix.MS_REMOUNT|unix.MS_BIND|unix.MS_RDONLY|unix.MS_NOSUID|unix.MS_NODEV|unix.MS_NOEXEC, ""))

	n.start(vxlan.Config{})
	f.setNodes(n)
	n.eventually("the device is up", func() bool { return strings.Contains(n.IP("link show up"), "cnikit.5000") })
	assert.Contains(t, n.Run("ip -details link show cnikit.5000"), "addrgenmode none")
}

func TestSkipForwarding(t *testing.T) {
	f := newFabric(t, 1)
	f.start(vxlan.Config{SkipForwarding: true})
	assert.Contains(t, f.nodes[0].state(), "ipv4/ip_forward 0")
}

// A node with only one family has no state of the other.
func TestFamiliesAreIndependent(t *testing.T) {
	f := newFabric(t, 2)
	n := f.nodes[0]
	n.peer.PodCIDRs = n.peer.PodCIDRs[:1]
	f.start(vxlan.Config{})
	assert.NotContains(t, n.state(), "fd00")
	assert.Contains(t, n.state(), "ipv6/conf/all/forwarding 0")
	assert.NotContains(t, f.nodes[1].state(), "route ipv6")
	reach(n, f.nodes[1], 0)
}

// If the kernel refuses a family, its failure is reported, and the other family works.
func TestRefusedFamilyLeavesTheOther(t *testing.T) {
	f := newFabric(t, 2)
	n := f.nodes[0]
	n.Run("sysctl net/ipv6/conf/default/disable_ipv6=1") // for the future device
	for _, each := range f.nodes {
		each.start(vxlan.Config{})
	}
	f.setNodes(f.nodes...)
	f.nodes[1].settled()
	n.eventually("IPv4 route, or error of IPv6", func() bool {
		return strings.Contains(n.state(), "route ipv4 10.244.2.0/24") && strings.Contains(n.failing(), "fd00:10:244:1::/128")
	})
	reach(n, f.nodes[1], 0)
	essential := map[string]bool{}
	for _, target := range n.backend.Essential() {
		essential[target.Name()] = true
	}
	for _, s := range n.engine.Status().Targets {
		assert.True(t, s.Converged || !essential[s.Name], "%s does not wait for a family", s.Name)
	}
}
