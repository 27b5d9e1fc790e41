package bridge_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const segmentMTU = 1400

var tenants = segment.Of("tenants")

// addSegment creates a segment's bridge as an agent does, and returns the configuration for it.
func (n *node) addSegment(t *testing.T, name string, edits ...any) map[string]any {
	t.Helper()
	attrs := netlink.NewLinkAttrs()
	attrs.Name = tenants.Bridge(name)
	attrs.Group = tenants.Group()
	attrs.HardwareAddr = []byte{2, 0, 0, 0, 0, 1}
	snooping := false // A bridge that snoops sends IGMP reports of its own.
	require.NoError(t, n.Conn.AddLink(&netlink.Bridge{LinkAttrs: attrs, MulticastSnooping: &snooping}))

	link := n.link(t, attrs.Name)
	n.Sysctl("net/ipv6/conf/"+attrs.Name+"/disable_ipv6", "1")
	require.NoError(t, n.Conn.SetAlias(link, tenants.ID(name).Alias(name)))
	require.NoError(t, errors.Join(n.Conn.SetMTU(link, segmentMTU), n.Conn.SetUp(link)))
	return onSegment(name, append([]any{"bridge", attrs.Name}, edits...)...)
}

// onSegment returns a configuration for the commands that need no bridge.
func onSegment(name string, edits ...any) map[string]any {
	return config(append([]any{"name", name, "segment", true, "isDefaultGateway", nil}, edits...)...)
}

func (n *node) send(t *testing.T, command cni.Command, config map[string]any) error {
	_, err := n.call(t.Context(), cni.Invocation{Command: command}, config)
	return err
}

func TestAPodJoinsASegment(t *testing.T) {
	for name, edits := range map[string][]any{
		"host-local": nil,
		"dhcp":       {"ipam", map[string]any{"type": "dhcp"}, "hairpinMode", true},
		"no IPAM":    {"ipam", nil},
		"netkit":     {"link", "netkit"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n, a, b := newNode(t), newSpace(t, "a"), newSpace(t, "b")
			blue := n.addSegment(t, "blue", edits...)
			if name == "netkit" && testenv.Probe(testenv.Netkit) != nil {
				_, err := n.add(a, "net1", blue)
				requireCode(t, err, cni.CodeInvalidConfig, "netkit needs Linux 6.7")
				return
			}
			n.Sysctl("net/ipv4/ip_forward", "0")
			before, err := n.State()
			require.NoError(t, err)

			result, other := n.mustAdd(t, a, "net1", blue), n.mustAdd(t, b, "net1", blue)
			for _, ip := range other.IPs {
				a.Reach(ip.Address.Addr())
			}
			port, bridge := n.hostEnd(t, a, "net1").Attrs(), tenants.Bridge("blue")
			assert.Equal(t, n.link(t, bridge).Attrs().Index, port.MasterIndex)
			assert.Equal(t, tenants.Group(), port.Group)
			assert.NotZero(t, port.RawFlags&unix.IFF_NOARP)
			assert.Equal(t, tenants.ID("blue"), tenants.OfPort(port.AltNames))
			assert.Equal(t, segmentMTU, a.link(t, "net1").Attrs().MTU)

			nameless := onSegment("blue", edits...)
			require.NoError(t, n.check(a, "net1", nameless, result))
			require.NoError(t, n.send(t, cni.CommandStatus, nameless))
			require.NoError(t, n.del(a, "net1", nameless))
			nameless["cni.dev/valid-attachments"] = []any{}
			require.NoError(t, n.send(t, cni.CommandGC, nameless))

			after, err := n.State()
			require.NoError(t, err)
			assert.Empty(t, before.Diff(after))
			assert.Zero(t, n.ipam.held())
			forwards, err := n.Conn.Sysctl("net/ipv4/ip_forward")
			require.NoError(t, err)
			assert.Equal(t, "0", forwards)
		})
	}
}

// Each frame of IPv6 comes from a link with IPv6 enabled, and the first ones leave as soon as the link is up.
func TestTheNodeSendsNothingIntoAPodOfASegment(t *testing.T) {
	t.Parallel()
	n, pod := newNode(t), newSpace(t, "pod")
	n.Forward() // A router also joins multicast groups, even on a link without an address.
	n.mustAdd(t, pod, "net1", n.addSegment(t, "blue", "ipam", nil))

	port := n.hostEnd(t, pod, "net1")
	assert.Never(t, func() bool {
		link, err := pod.Conn.Links()
		return err != nil || link[len(link)-1].Attrs().Statistics.RxPackets > 0
	}, 300*time.Millisecond, 20*time.Millisecond)

	n.Sysctl("net/ipv6/conf/all/disable_ipv6", "0")
	addrs, err := n.Conn.Addrs(port, netlink.FAMILY_ALL)
	require.NoError(t, err)
	assert.Empty(t, addrs)
}

func TestTwoSegmentsHaveEqualAddresses(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	servers := map[string]*space{}
	clients := map[string]*space{}
	for _, name := range []string{"blue", "red"} {
		c := n.addSegment(t, name)
		n.ipam.next = 1
		servers[name], clients[name] = newSpace(t, name+"-server"), newSpace(t, name+"-client")
		for i, pod := range []*space{servers[name], clients[name]} {
			mac := fmt.Sprint("02:00:00:00:01:0", i)
			c["runtimeConfig"] = map[string]any{"mac": mac}
			n.mustAdd(t, pod, "net1", c)
			require.Equal(t, mac, pod.link(t, "net1").Attrs().HardwareAddr.String())
		}
		plugintest.Serve(t, servers[name].Namespace, 80, name)
	}

	for name, client := range clients {
		answer, err := plugintest.Ask(client.Namespace, "tcp", "10.1.0.2:80")
		require.NoError(t, err)
		assert.Contains(t, answer, name)
	}

	require.NoError(t, n.send(t, cni.CommandGC, onSegment("red", "cni.dev/valid-attachments", []any{})))
	assert.Nil(t, n.hostEnd(t, servers["red"], "net1"))
	assert.NotNil(t, n.hostEnd(t, servers["blue"], "net1"))
}

func TestASegmentLeavesThePodNetworkAlone(t *testing.T) {
	t.Parallel()
	n, pod, tenant := newNode(t), newSpace(t, "pod"), newSpace(t, "tenant")
	ip := address(t, n.mustAdd(t, pod, "eth0", config("ipMasq", true)), false)
	_, err := pod.Ping(t.Context(), cnitest.Ping{To: netip.MustParseAddr("10.1.0.1")})
	require.NoError(t, err)
	require.NoError(t, n.Conn.SetAlias(n.hostEnd(t, pod, "eth0"), "")) // The reference plugin sets no alias.
	require.NoError(t, n.Conn.SetDown(n.hostEnd(t, pod, "eth0")))
	require.NoError(t, n.Conn.SetName(n.hostEnd(t, pod, "eth0"), "vethforeign"))

	blue := n.addSegment(t, "blue")
	before, err := n.State()
	require.NoError(t, err)

	n.ipam.next = 1
	result := n.mustAdd(t, tenant, "net1", blue)
	require.Equal(t, ip, address(t, result, false))
	doc, err := result.Encode("1.1.0")
	require.NoError(t, err)

	// DEL runs even with the keys that ADD refuses, and also after an ADD that has found its interface name taken.
	invalid := onSegment("blue", "isGateway", true, "ipMasq", true, "prevResult", json.RawMessage(doc))
	require.NoError(t, n.del(tenant, "net1", invalid))
	require.NoError(t, n.del(pod, "eth0", onSegment("blue", "cniVersion", "0.3.1")))

	after, err := n.State()
	require.NoError(t, err)
	assert.Empty(t, before.Diff(after))

	tracked := false
	require.NoError(t, conntrack.Delete(n.NS, func(f conntrack.Flow) bool {
		tracked = tracked || f.From == ip
		return false
	}))
	assert.True(t, tracked, "the pod's flow is still in conntrack")
}

func TestASegmentRefuses(t *testing.T) {
	t.Parallel()
	n, pod := newNode(t), newSpace(t, "pod")
	n.addSegment(t, "blue")
	n.addSegment(t, "down")
	require.NoError(t, n.Conn.SetDown(n.link(t, tenants.Bridge("down"))))
	n.addSegment(t, "unmarked")
	require.NoError(t, n.Conn.SetAlias(n.link(t, tenants.Bridge("unmarked")), "mine"))
	n.addBridge(t, "cni0")
	n.addBridge(t, tenants.Bridge("lookalike"))
	before := n.state(t)

	refused := func(code cni.Code, word string, edits ...any) {
		t.Helper()
		_, err := n.add(pod, "net1", onSegment("blue", append([]any{"bridge", tenants.Bridge("blue")}, edits...)...))
		requireCode(t, err, code, word)
	}
	for key, value := range map[string]any{
		"isGateway": true, "isDefaultGateway": true, "ipMasq": true, "promiscMode": true, "forceAddress": true,
		"mtu": 1300, "vlan": 5, "vlanTrunk": []any{map[string]int{"id": 5}}, "portIsolation": true, "macspoofchk": true,
		"readyFile": "/run/ready.json",
	} {
		refused(cni.CodeInvalidConfig, key+"=", key, value)
	}
	refused(cni.CodeInvalidConfig, "is missing", "bridge", nil)
	refused(cni.CodeInvalidConfig, "not the bridge of a segment", "bridge", "cni0")
	refused(cni.CodeInvalidConfig, "not the bridge of a segment", "bridge", tenants.Bridge("lookalike"))
	refused(cni.CodeInvalidConfig, `add "segment": true`, "segment", nil)
	refused(cni.CodeTryAgain, "does not exist", "bridge", tenants.Bridge("missing"))
	refused(cni.CodeTryAgain, "is down", "bridge", tenants.Bridge("down"))
	refused(cni.CodeTryAgain, "lacks the alias", "bridge", tenants.Bridge("unmarked"))

	n.ipam.spoil(pod)
	refused(cni.CodeInvalidConfig, "ipam.routes")
	assert.Equal(t, before, n.state(t))
	assert.Zero(t, n.ipam.held())
}

func TestCheckFindsAPortThatHasLeftItsSegment(t *testing.T) {
	t.Parallel()
	n, pod := newNode(t), newSpace(t, "pod")
	n.addSegment(t, "red")
	result := n.mustAdd(t, pod, "net1", n.addSegment(t, "blue"))
	port, blue := n.hostEnd(t, pod, "net1"), n.link(t, tenants.Bridge("blue"))
	check := func() error { return n.check(pod, "net1", onSegment("blue"), result) }

	require.NoError(t, n.Conn.SetMaster(port, n.link(t, tenants.Bridge("red"))))
	require.ErrorContains(t, check(), "not the bridge of its segment")

	require.NoError(t, errors.Join(n.Conn.SetMaster(port, blue), n.Conn.SetGroup(port, 0)))
	require.ErrorContains(t, check(), "link group")

	require.NoError(t, n.Conn.SetGroup(port, int(tenants.Group())))
	require.NoError(t, check())

	require.NoError(t, n.Conn.DelLink(blue))
	require.ErrorContains(t, check(), "may have been deleted")
	require.NoError(t, n.del(pod, "net1", onSegment("blue")))
	assert.Nil(t, pod.link(t, "net1"))
}
