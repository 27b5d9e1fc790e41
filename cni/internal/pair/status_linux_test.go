package pair_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// requireVerdict requires that STATUS and ADD both succeed, or both fail, STATUS with these words.
func (n *node) requireVerdict(t *testing.T, p *pod, words string) {
	t.Helper()
	before := n.state(t)
	status := n.call(n.kind, cni.CommandStatus, p)
	require.Equal(t, before, n.state(t), "STATUS changes nothing")

	add := n.call(n.kind, cni.CommandAdd, p)
	if words == "" {
		require.NoError(t, status)
		require.NoError(t, add)
		return
	}
	require.Error(t, add)
	plugintest.RequireCode(t, status, cni.CodeNotAvailable, words)
}

func TestStatusAgreesWithADDOnTheConfiguration(t *testing.T) {
	t.Parallel()
	const ours = `"podCIDRsFor": "pods", `
	for name, c := range map[string]struct{ report, keys, bridge, ptp string }{
		"a lost subnet":         {report: ours + `"podCIDRs": ["10.9.0.0/24"]`, bridge: "10.1.0.0/24", ptp: "10.1.0.0/24"},
		"a further Pod CIDR":    {report: ours + `"podCIDRs": ["10.1.0.0/24", "fd00:1::/64", "10.2.0.0/24"]`},
		"the bridge is retired": {report: `"noBridgeFor": "pods"`, bridge: "uses ptp"},
		"too small for IPv6":    {keys: `, "mtu": 1279`, bridge: "mtu=1279", ptp: "mtu=1279"},
	} {
		t.Run(name, func(t *testing.T) {
			eachKind(t, func(t *testing.T, n *node) {
				n.keys = c.keys
				if c.report != "" {
					n.withAgent(t, c.report)
				}
				n.requireVerdict(t, newPod(t, 8080), map[string]string{"bridge": c.bridge, "ptp": c.ptp}[n.kind])
			})
		})
	}
}

func TestStatusAgreesWithADDOnTheBridge(t *testing.T) {
	t.Parallel()
	const twoRanges = `[[{"subnet": "10.1.0.0/24"}, {"subnet": "10.2.0.0/24"}]]`
	for name, c := range map[string]struct{ ip, keys, ranges, words string }{
		"mtu above the bridge's":    {ip: "link set cni0 mtu 1400", keys: `, "mtu": 1401`, words: "at most 1400"},
		"mtu of the bridge":         {ip: "link set cni0 mtu 1400", keys: `, "mtu": 1400`},
		"bridge too small for IPv6": {ip: "link set cni0 mtu 1200", words: "needs 1280"},
		"another IPv4 subnet":       {ip: "addr add 10.7.0.1/24 dev cni0", words: "10.7.0.1/24"},
		"another IPv6 gateway":      {ip: "addr add fd00:1::9/64 dev cni0", words: "fd00:1::9/64"},
		"forceAddress":              {ip: "addr add 10.7.0.1/24 dev cni0", keys: `, "forceAddress": true`},
		"another range of the set":  {ip: "addr add 10.2.0.1/24 dev cni0", ranges: twoRanges},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := newNode(t, "bridge")
			n.IP("link add cni0 up type bridge", c.ip)
			n.keys = c.keys
			if c.ranges != "" {
				n.ranges = c.ranges
			}
			n.requireVerdict(t, newPod(t, 8080), c.words)
		})
	}
}

func TestStatusAgreesWithADDOnAReadOnlyProcSys(t *testing.T) {
	if !testenv.OwnMounts(t) {
		return
	}

	type variant struct {
		*node
		pod   *pod
		words string
	}
	var all []variant
	for _, kind := range kinds {
		for forwards, words := range map[string]string{"0": "forwarding is off", "1": ""} {
			n := newNode(t, kind)
			n.ranges = `[[{"subnet": "10.1.0.0/24"}]]`
			_, err := n.links.SetSysctl("net.ipv4.ip_forward", forwards)
			require.NoError(t, err)
			all = append(all, variant{n, newPod(t, 8080), words})
		}
	}

	const readOnly = unix.MS_REMOUNT | unix.MS_BIND | unix.MS_RDONLY | unix.MS_NOSUID | unix.MS_NODEV | unix.MS_NOEXEC
	require.NoError(t, unix.Mount("/proc/sys", "/proc/sys", "", unix.MS_BIND|unix.MS_REC, ""))
	require.NoError(t, unix.Mount("", "/proc/sys", "", readOnly, ""))

	for _, v := range all {
		v.requireVerdict(t, v.pod, v.words)
	}
}

func TestStatusAgreesWithADDOnAKernelWithoutIPv6(t *testing.T) {
	if !testenv.OwnMounts(t) {
		return
	}

	for _, kind := range kinds {
		n := newNode(t, kind)
		require.NoError(t, n.Do(func() error { return unix.Mount("none", "/proc/sys/net/ipv6", "tmpfs", 0, "") }))
		n.requireVerdict(t, newPod(t, 8080), "fd00:1::/64 needs IPv6")
	}
}
