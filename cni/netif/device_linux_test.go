package netif_test

import (
	"errors"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// create creates eth0 in a container, while the node has an eth0, too. It checks the undo at the end of the test.
func create(t *testing.T, d netif.Device) netlink.Link {
	t.Helper()
	node, pod := newSpace(t), newSpace(t)
	node.addLink(t, "eth0")
	d.Name, d.Alias, d.MTU = "eth0", "mark", 1400
	var undo undoStack
	link, err := node.WithUndo(undo.push).CreateLink(d, pod.Namespace)
	require.NoError(t, err)
	has, err := pod.Link("eth0")
	require.NoError(t, err)
	require.Equal(t, has, link)
	require.Equal(t, []any{d.Kind, "mark", 1400, false}, []any{has.Kind, has.Alias, has.MTU, has.Up})
	_, err = node.CreateLink(d, pod.Namespace)
	require.ErrorIs(t, err, netif.ErrExists)
	made := pod.link(t, "eth0")
	require.False(t, rig.HasKernelMAC(t, pod.ns.Do, "eth0"), "udev would change the address of the %s", d.Kind)
	require.NoError(t, undo.run(t))
	require.Equal(t, []string{"lo"}, pod.names(t))
	require.Len(t, node.names(t), 3)
	return made
}

func TestCreateLink(t *testing.T) {
	testenv.Kernel(t, testenv.MACVLAN, testenv.IFB)
	mac := net.HardwareAddr{2, 0, 0, 0, 0, 7}
	link := create(t, netif.Device{Kind: "macvlan", Parent: "eth0", MAC: mac}).(*netlink.Macvlan)
	require.Equal(t, []any{netlink.MACVLAN_MODE_BRIDGE, mac}, []any{link.Mode, link.HardwareAddr})
	link = create(t, netif.Device{Kind: "macvlan", Parent: "eth0", Mode: "vepa"}).(*netlink.Macvlan)
	require.Equal(t, netlink.MACVLAN_MODE_VEPA, link.Mode)
	create(t, netif.Device{Kind: "ifb"})

	node := newSpace(t)
	node.addLink(t, "eth0")
	for words, d := range map[string]netif.Device{
		`kind "tap"`:         {Kind: "tap"},
		`mode "l2"`:          {Kind: "macvlan", Parent: "eth0", Mode: "l2"},
		"parent is missing":  {Kind: "macvlan"},
		"no such interface":  {Kind: "macvlan", Parent: "none"},
		"use at most 1500":   {Kind: "macvlan", Parent: "eth0", MTU: 9000},
		"not a unicast":      {Kind: "macvlan", Parent: "eth0", MAC: net.HardwareAddr{1, 0, 0, 0, 0, 1}},
		"VLAN 4095":          {Kind: "vlan", Parent: "eth0", VLAN: 4095},
		"does not have one":  {Kind: "ifb", Parent: "eth0"},
		"is not a size":      {Kind: "ifb", MTU: -1},
		"set alias":          {Kind: "ifb", Alias: string(make([]byte, 300))},
		"address of its par": {Kind: "ipvlan", Parent: "eth0", MAC: mac},
	} {
		d.Name = "new0"
		_, err := node.CreateLink(d, node.Namespace)
		require.ErrorContains(t, err, words)
		require.Len(t, node.names(t), 3, words)
	}
}

func TestUdevLeavesNewLinksAlone(t *testing.T) {
	node := newSpace(t)
	node.addLink(t, "foreign")
	require.True(t, rig.HasKernelMAC(t, node.ns.Do, "foreign"))

	_, _, err := node.EnsureBridge(netif.Bridge{Name: "bridge"})
	require.NoError(t, err)
	_, _, err = node.CreateVeth(netif.Veth{Name: "end", Peer: "peer"}, node.Namespace)
	require.NoError(t, err)
	for _, name := range []string{"bridge", "end", "peer"} {
		require.False(t, rig.HasKernelMAC(t, node.ns.Do, name), name)
	}
}

// The oldest kernel differs in the names of new and moved interfaces, and has the further kinds.
func TestInGuests(t *testing.T) {
	guest.Test(t, "^Test(Guest.*|CreateLink|MoveTo|Rules)$", guest.Options{
		Kernel: guest.Oldest, Modules: []string{"bridge", "veth", "macvlan", "ipvlan", "8021q", "dummy", "ifb"},
	})
}

func TestGuestKinds(t *testing.T) {
	testenv.InGuest(t)
	ipvlan := create(t, netif.Device{Kind: "ipvlan", Parent: "eth0", Mode: "l3s"}).(*netlink.IPVlan)
	require.Equal(t, netlink.IPVLAN_MODE_L3S, ipvlan.Mode)
	require.Equal(t, 100, create(t, netif.Device{Kind: "vlan", Parent: "eth0", VLAN: 100}).(*netlink.Vlan).VlanId)
	create(t, netif.Device{Kind: "dummy"})
}

func TestMoveTo(t *testing.T) {
	node, pod := newSpace(t), newSpace(t)
	node.addLink(t, "eth0")
	pod.addLink(t, "eth0")
	require.NoError(t, node.Named("eth0").SetAlias("mark"))
	_, err := node.Named("eth0").MoveTo(pod.Namespace, "eth0x")
	require.ErrorIs(t, err, netif.ErrExists)
	_, err = node.Named("lo").MoveTo(pod.Namespace, "net1")
	require.ErrorContains(t, err, "cannot leave")

	moved, err := node.Named("eth0").MoveTo(pod.Namespace, "net1")
	require.NoError(t, err)
	require.Equal(t, []string{"net1", "mark"}, []string{moved.Name, moved.Alias})
	require.ElementsMatch(t, []string{"lo", "eth0x"}, node.names(t))
	require.Equal(t, moved.Index, pod.link(t, "net1").Attrs().Index)
}

func TestSettersRefuse(t *testing.T) {
	s := newSpace(t)
	s.addLink(t, "eth0")
	eth0, before := s.Named("eth0"), s.snapshot(t)
	require.ErrorIs(t, eth0.SetName("eth0x"), netif.ErrExists)
	for words, err := range map[string]error{
		`name "eth%d"`:         eth0.SetName("eth%d"),
		"MTU 0":                eth0.SetMTU(0),
		"does not support tha": eth0.SetMTU(1 << 20),
		"has 8 bytes":          eth0.SetMAC(net.HardwareAddr{2, 0, 0, 0, 0, 0, 0, 1}),
		"use a unicast":        eth0.SetMAC(net.HardwareAddr{1, 0, 0, 0, 0, 1}),
	} {
		require.ErrorContains(t, err, words)
	}
	require.Equal(t, before, s.snapshot(t))
}

// The kernel files settings under the name of an interface.
func TestSettingsFollowARenamedInterface(t *testing.T) {
	s := newSpace(t)
	s.addLink(t, "old0")
	handle, err := s.Interface("old0")
	require.NoError(t, err)
	require.NoError(t, errors.Join(handle.SetName("new0"), s.Named("old0x").SetName("old0")))
	_, err = handle.SetSetting("ipv4/conf/arp_filter", "1")
	require.NoError(t, errors.Join(err, handle.IgnoreAdvertisements(), handle.AddAddresses(parse("fd00::2/64")...)))
	for setting, want := range map[string]string{
		"ipv4/conf/arp_filter": "1", "ipv6/conf/accept_ra": "0", "ipv6/conf/keep_addr_on_down": "1",
	} {
		own, err := handle.Setting(setting)
		require.NoError(t, err)
		namesake, err := s.Named("old0").Setting(setting)
		require.NoError(t, err)
		require.Equal(t, want, own, setting)
		require.NotEqual(t, want, namesake, setting)
	}
}
