package bridge_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The tests of this file use nodes and containers without the kernel's default settings.

// addSpanningTree creates a bridge that blocks new ports for four seconds.
func addSpanningTree(t *testing.T, n *node) {
	t.Helper()
	tool := testenv.Tool(t, "ip")
	n.addBridge(t, "cni0")
	require.NoError(t, n.Do(func() error {
		return exec.Command(tool, "link", "set", "cni0", "type", "bridge", "stp_state", "1", "forward_delay", "200").Run()
	}))
}

func TestSpanningTreeBridge(t *testing.T) {
	t.Parallel()
	n, pod := newNode(t), newSpace(t, "c1")
	addSpanningTree(t, n)
	n.mustAdd(t, pod, "eth0", config())
	requireReach(t, pod, netip.MustParseAddr("10.1.0.1"), 1)
}

// With VLAN support, some kernels give a new bridge a local forwarding entry only for VLAN 1.
func TestEmptyBridgeWithoutLocalEntry(t *testing.T) {
	t.Parallel()
	n, pod := newNode(t), newSpace(t, "c1")
	bridge := n.addBridge(t, "cni0").Attrs()
	require.NoError(t, n.Conn.DelFDB(&netlink.Neigh{
		LinkIndex: bridge.Index, HardwareAddr: bridge.HardwareAddr, Flags: netlink.NTF_SELF,
	}))
	n.mustAdd(t, pod, "eth0", config())
	requireReach(t, pod, netip.MustParseAddr("10.1.0.1"), 1)
	require.Equal(t, bridge.HardwareAddr, n.link(t, "cni0").Attrs().HardwareAddr)
}

// TestAddressesThroughInterface uses an IPAM plugin that asks a server on the link.
func TestAddressesThroughInterface(t *testing.T) {
	dhcp := config("ipam", map[string]any{"type": "dhcp"})
	n, pod := newNode(t), newSpace(t, "c1")
	onNode, inPod := n.state(t), pod.state(t)
	asked := 0
	n.ipam.before = func(cni.Attachment) {
		asked++
		link := pod.link(t, "eth0")
		require.NotNil(t, link)
		require.Equal(t, netlink.LinkOperState(netlink.OperUp), link.Attrs().OperState)
	}
	n.ipam.full = cni.Errorf(cni.CodeTryAgain, "no answer")
	_, err := n.add(pod, "eth0", dhcp)
	requireCode(t, err, cni.CodeTryAgain, "no answer")
	require.Equal(t, onNode, n.state(t))
	require.Equal(t, inPod, pod.state(t))
	n.ipam.full = nil
	r := n.mustAdd(t, pod, "eth0", dhcp)
	require.Equal(t, 2, asked)
	for _, ip := range r.IPs {
		requireReach(t, pod, ip.Gateway, 10)
	}
	require.NoError(t, n.check(pod, "eth0", dhcp, r))
	require.NoError(t, n.del(pod, "eth0", dhcp))
	require.Equal(t, inPod, pod.state(t))
}

// TestForwardingOffByDefault uses a node whose new interfaces do not forward.
func TestForwardingOffByDefault(t *testing.T) {
	n, outside, pod := newNode(t), newSpace(t, "outside"), newSpace(t, "c1")
	for key, value := range map[string]string{"net/ipv4/ip_forward": "1", "net/ipv4/conf/default/forwarding": "0"} {
		_, err := n.Conn.SetSysctl(key, value)
		require.NoError(t, err)
	}
	_, err := n.Conn.SetSysctl("net/ipv4/conf/default/forwarding", "0") // the other key sets it
	require.NoError(t, err)
	n.connect(t, outside, "192.0.2.1/24", "192.0.2.2/24")
	require.NoError(t,
		n.Conn.AddRoute(&netlink.Route{Dst: ipNet("0.0.0.0/0"), Gw: netip.MustParseAddr("192.0.2.2").AsSlice()}))
	require.NoError(t,
		outside.Conn.AddRoute(&netlink.Route{Dst: ipNet("10.1.0.0/24"), Gw: netip.MustParseAddr("192.0.2.1").AsSlice()}))
	n.mustAdd(t, pod, "eth0", config())
	requireReach(t, pod, netip.MustParseAddr("192.0.2.2"), 10)
}

// TestReadOnlySettings uses a node whose settings are sufficient and read-only.
func TestReadOnlySettings(t *testing.T) {
	if !testenv.OwnMounts(t) {
		return
	}
	n, pod := newNode(t), newSpace(t, "c1")
	n.ipam.subnets = parse("10.1.0.0/24")
	_, err := n.Conn.SetSysctl("net/ipv4/ip_forward", "0")
	require.NoError(t, err)
	testenv.ReadOnly(t, n.Conn.NS(), "/proc/sys")
	_, err = n.add(pod, "eth0", config())
	requireCode(t, err, cni.CodeIO, "ip_forward", "read-only")
	require.NoError(t, unix.Unmount("/proc/sys", unix.MNT_DETACH))
	_, err = n.Conn.SetSysctl("net/ipv4/ip_forward", "1")
	require.NoError(t, err)
	testenv.ReadOnly(t, n.Conn.NS(), "/proc/sys")
	n.mustAdd(t, pod, "eth0", config())
	requireReach(t, pod, netip.MustParseAddr("10.1.0.1"), 10)
}

// TestRestartAfterDeath restarts a container under its ID while the kernel removes the
// namespaces of many containers that ended together.
func TestRestartAfterDeath(t *testing.T) {
	n := newNode(t)
	for round := range 5 {
		pod := newSpace(t, "c1")
		n.mustAdd(t, pod, "eth0", config())
		var others []*netns.NS
		for i := range 30 {
			other, err := netns.New()
			require.NoError(t, err)
			others = append(others, other)
			attrs := netlink.NewLinkAttrs()
			attrs.Name = fmt.Sprint("other", i)
			pair := &netlink.Veth{LinkAttrs: attrs}
			pair.PeerName, pair.PeerNamespace = "eth0", netlink.NsFd(other.Fd())
			require.NoError(t, n.Conn.AddLink(pair))
		}
		for _, other := range others {
			require.NoError(t, other.Close())
		}
		pod.Close()
		again := newSpace(t, "c1")
		_, err := n.add(again, "eth0", config())
		require.NoError(t, err, "round %d", round)
		require.NoError(t, n.del(again, "eth0", config()))
		require.Eventually(t, func() bool { return n.link(t, "other0") == nil && n.link(t, "other29") == nil },
			time.Minute, 10*time.Millisecond)
	}
}

// TestRouterOnTheBridge advertises the prefix that the IPAM plugin uses.
func TestRouterOnTheBridge(t *testing.T) {
	t.Parallel()
	for _, ipam := range []string{"host-local", "dhcp"} {
		t.Run(ipam, func(t *testing.T) {
			n, router, pod := newNode(t), newSpace(t, "router"), newSpace(t, "c1")
			n.addBridge(t, "cni0")
			n.connect(t, router, "fd00:9::1/64", "fd00:9::2/64")
			require.NoError(t, n.Conn.SetMaster(n.link(t, "uplink"), n.link(t, "cni0")))
			testenv.Router(t, router.Conn.NS(), "eth0", netip.MustParsePrefix("fd00:1::/64"))
			witness := newSpace(t, "witness")
			n.ipam.before = func(cni.Attachment) { time.Sleep(300 * time.Millisecond) }
			c := config("isDefaultGateway", nil, "ipam", map[string]any{"type": ipam})
			n.mustAdd(t, pod, "eth0", c)
			n.mustAdd(t, witness, "eth0", config("name", "plain", "isDefaultGateway", nil, "ipam", nil))
			require.Eventually(t, func() bool { return len(witness.global6(t)) > 0 }, 20*time.Second, 50*time.Millisecond,
				"a container without IPAM accepts router advertisements")
			require.Len(t, pod.global6(t), 1)
			routes, err := pod.Conn.Routes(nil, 0, unix.AF_INET6)
			require.NoError(t, err)
			for _, r := range routes {
				require.NotEqual(t, netlink.RouteProtocol(unix.RTPROT_RA), r.Protocol, "%v", r)
			}
		})
	}
}

func (s *space) global6(t *testing.T) (found []string) {
	t.Helper()
	addrs, err := s.Conn.Addrs(s.link(t, "eth0"), unix.AF_INET6)
	require.NoError(t, err)
	for _, addr := range addrs {
		if addr.Scope == unix.RT_SCOPE_UNIVERSE {
			found = append(found, addr.IPNet.String())
		}
	}
	return found
}

// TestRequestedMAC uses the sources of the reference plugin for the address, in the
// order of their precedence, in all versions.
func TestRequestedMAC(t *testing.T) {
	t.Parallel()
	const light, wanted = "02:00:00:00:00:01", "02:00:00:00:00:05"
	inArgs := func(mac string) map[string]any { return map[string]any{"cni": map[string]any{"mac": mac}} }
	asks := map[string]struct {
		env    string
		config []any
	}{
		"CNI_ARGS":      {"IgnoreUnknown=1;MAC=" + wanted, nil},
		"args":          {"MAC=" + light, []any{"args", inArgs(wanted)}},
		"runtimeConfig": {"MAC=" + light, []any{"args", inArgs(light), "runtimeConfig", map[string]any{"mac": wanted}}},
		"dashes":        {"MAC=02-00-00-00-00-05", nil},
	}
	for name, ask := range asks {
		t.Run(name, func(t *testing.T) {
			n := newNode(t)
			for _, version := range cni.SupportedVersions() {
				pod := newSpace(t, "c"+version)
				inv := invocation(cni.CommandAdd, pod, "eth0")
				inv.Args = ask.env
				out, err := n.call(t.Context(), inv, config(append(ask.config, "cniVersion", version)...))
				require.NoError(t, err)
				require.Equal(t, wanted, pod.link(t, "eth0").Attrs().HardwareAddr.String(), version)
				r, err := cni.ParseResult(out, version)
				require.NoError(t, err)
				if len(r.Interfaces) > 0 {
					require.Equal(t, wanted, r.Interfaces[2].MAC, version)
				}
			}
		})
	}
	for _, bad := range []string{"tomorrow", "01:00:5e:00:00:01", "00:00:00:00:00:00", "02:00:00:00:00:00:00:01"} {
		t.Run(bad, func(t *testing.T) {
			n, pod := newNode(t), newSpace(t, "c1")
			before := n.state(t)
			for key, value := range map[string]any{"args": inArgs(bad), "runtimeConfig": map[string]any{"mac": bad}} {
				_, err := n.add(pod, "eth0", config(key, value))
				requireCode(t, err, cni.CodeInvalidConfig, key, "mac=", bad)
			}
			inv := invocation(cni.CommandAdd, pod, "eth0")
			inv.Args = "MAC=" + bad
			_, err := n.call(t.Context(), inv, config())
			requireCode(t, err, cni.CodeInvalidEnvironment, "CNI_ARGS", "MAC=", bad)
			require.Equal(t, before, n.state(t))
			require.Zero(t, n.ipam.held())
		})
	}
	t.Run("of another type", func(t *testing.T) {
		_, err := newNode(t).add(newSpace(t, "c1"), "eth0", config("runtimeConfig", json.RawMessage(`{"mac":5}`)))
		requireCode(t, err, cni.CodeInvalidConfig, "runtimeConfig")
	})
}

// addHostEnd creates the remains of a killed ADD: a pair whose other end is in the
// container.
func (n *node) addHostEnd(t *testing.T, pod *space, alias string) netlink.Link {
	t.Helper()
	attrs := netlink.NewLinkAttrs()
	attrs.Name = netif.HostName(pod.id, "eth0")
	pair := &netlink.Veth{LinkAttrs: attrs}
	pair.PeerName = "eth0"
	pair.PeerNamespace = netlink.NsFd(pod.Conn.NS().Fd())
	require.NoError(t, n.Conn.AddLink(pair))
	link := n.hostEnd(t, pod, "eth0")
	require.NoError(t, n.Conn.SetAlias(link, alias))
	return link
}

// TestLiveAttachment repeats an ADD for the same container and interface with another
// network namespace.
func TestLiveAttachment(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		rule  string
		live  func(t *testing.T, n *node, first *space)
		words []string
	}{
		{"in use", func(*testing.T, *node, *space) {}, []string{"is in use", "DEL it first"}},
		{"in use without carrier", func(t *testing.T, _ *node, first *space) {
			require.NoError(t, first.Conn.SetDown(first.link(t, "eth0")))
		}, []string{"is in use"}},
		{"of another network", func(t *testing.T, n *node, first *space) {
			require.NoError(t, n.Conn.SetAlias(n.hostEnd(t, first, "eth0"), "cnikit:storage:c1:eth0"))
		}, []string{`"storage"`, "DEL it there"}},
		{"of something else", func(t *testing.T, n *node, first *space) {
			require.NoError(t, n.Conn.SetAlias(n.hostEnd(t, first, "eth0"), "mine"))
		}, []string{`"mine"`}},
		{"of another network, off", func(t *testing.T, n *node, first *space) {
			require.NoError(t, n.Conn.SetAlias(n.hostEnd(t, first, "eth0"), "cnikit:storage:c1:eth0"))
			require.NoError(t, n.Conn.SetDown(n.hostEnd(t, first, "eth0")))
		}, []string{`"storage"`}},
	} {
		t.Run(test.rule, func(t *testing.T) {
			t.Parallel()
			n, first, second := newNode(t), newSpace(t, "c1"), newSpace(t, "c1")
			n.mustAdd(t, first, "eth0", config())
			test.live(t, n, first)
			onNode, inFirst, inSecond := n.state(t), first.state(t), second.state(t)
			_, err := n.add(second, "eth0", config())
			requireCode(t, err, cni.CodeInvalidEnvironment, append(test.words, "CNI_CONTAINERID=c1, CNI_IFNAME=eth0")...)
			require.Equal(t, onNode, n.state(t))
			require.Equal(t, inFirst, first.state(t))
			require.Equal(t, inSecond, second.state(t))
			require.Equal(t, 1, n.ipam.held(), "the address of the attachment in use")
		})
	}
}

// TestLeftover replaces the remains of a killed ADD.
func TestLeftover(t *testing.T) {
	for rule, alias := range map[string]string{"marked": "cnikit:pods:c1:eth0", "not marked yet": ""} {
		t.Run(rule, func(t *testing.T) {
			n, first, second := newNode(t), newSpace(t, "c1"), newSpace(t, "c1")
			old := n.addHostEnd(t, first, alias)
			n.mustAdd(t, second, "eth0", config())
			require.Nil(t, first.link(t, "eth0"))
			requireReach(t, second, netip.MustParseAddr("10.1.0.1"), 10)
			require.NotEqual(t, old.Attrs().Index, n.hostEnd(t, second, "eth0").Attrs().Index)
		})
	}
}
