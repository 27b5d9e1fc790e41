package netif_test

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestAnnounce uses a neighbor with an entry for an earlier owner of the address.
func TestAnnounce(t *testing.T) {
	changed := net.HardwareAddr{2, 7, 7, 7, 7, 7}
	for rule, test := range map[string]struct {
		addr     string
		announce func(space, netip.Addr) error
	}{
		"IPv4": {"10.1.0.2", func(pod space, addr netip.Addr) error {
			return pod.Named("eth0").Announce(addr)
		}},
		"IPv6": {"fd00::2", func(pod space, addr netip.Addr) error {
			return pod.Named("eth0").Announce(addr)
		}},
		"IPv4 by the kernel":      {"10.1.0.2", func(pod space, _ netip.Addr) error { return pod.announceChanges(nil) }},
		"IPv6 by the kernel":      {"fd00::2", func(pod space, _ netip.Addr) error { return pod.announceChanges(nil) }},
		"IPv4, a new MAC address": {"10.1.0.2", func(pod space, _ netip.Addr) error { return pod.announceChanges(changed) }},
		"IPv6, a new MAC address": {"fd00::2", func(pod space, _ netip.Addr) error { return pod.announceChanges(changed) }},
	} {
		t.Run(rule, func(t *testing.T) {
			addr := test.addr
			node, pod, neighbour := newSpace(t), newSpace(t), newSpace(t)
			link := plug(t, node, pod, "veth1", "10.1.0.2/24", "fd00::2/64")
			other := plug(t, node, neighbour, "veth2", "10.1.0.3/24", "fd00::3/64")
			require.NoError(t, neighbour.nl.SetNeighbor(&netlink.Neigh{LinkIndex: other.Index, IP: net.ParseIP(addr),
				HardwareAddr: net.HardwareAddr{2, 9, 9, 9, 9, 9}, State: unix.NUD_REACHABLE}))
			events, err := nl.Subscribe(neighbour.nl.NS(), nl.NeighEvent)
			require.NoError(t, err)
			defer func() { _ = events.Close() }()

			require.NoError(t, test.announce(pod, netip.MustParseAddr(addr)))
			link, err = pod.Link("eth0")
			require.NoError(t, err)
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			for mac := ""; mac != link.MAC.String(); mac = macOf(t, neighbour, other.Index, addr) {
				_, err := events.Receive(ctx)
				require.NoError(t, err, "the neighbour has not learned the address")
			}
		})
	}
}

// Some networks give their pods a permanent entry for the gateway, which nobody would answer for.
func TestAnnounceChangesKeepsPermanentNeighbors(t *testing.T) {
	for _, gateway := range []string{"169.254.1.1", "fe80::1"} {
		node, pod := newSpace(t), newSpace(t)
		link := plug(t, node, pod, "veth1", "10.1.0.2/24", "fd00::2/64")
		mac := net.HardwareAddr{2, 9, 9, 9, 9, 9}
		entry := &netlink.Neigh{LinkIndex: link.Index, IP: net.ParseIP(gateway), HardwareAddr: mac}
		require.NoError(t, pod.nl.SetNeighbor(entry))

		require.NoError(t, pod.announceChanges(nil))
		require.Equal(t, mac.String(), macOf(t, pod, link.Index, gateway))
	}
}

// A path below /proc/sys/net is slow on a node with many containers.
func TestIPv4DoesNotUseProcSys(t *testing.T) {
	node, pod := newSpace(t), newSpace(t)
	plug(t, node, pod, "veth1", "10.1.0.2/24")
	gateway := netip.MustParsePrefix("10.1.0.1/24")
	require.NoError(t, node.EnableForwarding(t.Context(), gateway))
	t.Setenv("CNIKIT_PROC_SYS", "/dev/null")
	require.NoError(t, node.EnableForwarding(t.Context(), gateway))
	require.NoError(t, node.ForwardFrom("veth1"))
	require.NoError(t, pod.announceChanges(nil))
}

// announceChanges lets the kernel announce, and then changes the MAC address unless it is nil.
func (s space) announceChanges(mac net.HardwareAddr) error {
	eth0, err := s.Interface("eth0")
	if err != nil {
		return err
	}
	if err := eth0.AnnounceChanges(); err != nil || mac == nil {
		return err
	}
	link, err := s.nl.Link("eth0")
	if err != nil {
		return err
	}
	return s.nl.SetMAC(link, mac)
}

func macOf(t *testing.T, s space, index int, addr string) string {
	t.Helper()
	entries, err := s.nl.Neighbors(index, unix.AF_UNSPEC)
	require.NoError(t, err)
	for _, entry := range entries {
		if entry.IP.Equal(net.ParseIP(addr)) {
			return entry.HardwareAddr.String()
		}
	}
	return ""
}

func TestAnnounceErrors(t *testing.T) {
	pod := newSpace(t)
	require.ErrorContains(t, pod.Named("none").Announce(netip.MustParseAddr("10.1.0.2")), "none")
	pod.addLink(t, "off")
	require.ErrorIs(t, pod.Named("off").Announce(netip.MustParseAddr("10.1.0.2")), unix.ENETDOWN)
}

func TestAnnounceInGuest(t *testing.T) {
	guest.Test(t, "^TestGuestAnnounce", guest.Options{Kernel: guest.Usual, Modules: []string{"bridge", "veth", "ipvlan"}})
}

// The driver of ipvlan does not take a MAC address. In mode l2 its addresses are at the MAC address of the parent.
func TestGuestAnnounceOnIPVLAN(t *testing.T) {
	testenv.InGuest(t)
	for _, mode := range []string{"l2", "l3", "l3s"} {
		node, pod, neighbor := newSpace(t), newSpace(t), newSpace(t)
		parent, port, err := node.CreateVeth(netif.Veth{Name: "parent", Peer: "port"}, neighbor.Namespace)
		require.NoError(t, err)
		node.ns.Up("parent")
		neighbor.ns.Up("port", "10.1.0.3/24", "fd00::3/64")
		_, err = node.CreateLink(netif.Device{Kind: "ipvlan", Name: "eth0", Parent: "parent", Mode: mode}, pod.Namespace)
		require.NoError(t, err)
		pod.ns.Up("eth0", "10.1.0.2/24", "fd00::2/64")
		require.NoError(t, pod.Named("eth0").WaitRunning(t.Context()))
		require.NoError(t, neighbor.Named("port").WaitRunning(t.Context()))
		addrs := []string{"10.1.0.2", "fd00::2"}
		for _, addr := range addrs {
			require.NoError(t, neighbor.nl.SetNeighbor(&netlink.Neigh{LinkIndex: port.Index, IP: net.ParseIP(addr),
				HardwareAddr: net.HardwareAddr{2, 9, 9, 9, 9, 9}, State: unix.NUD_REACHABLE}))
		}
		require.NoError(t, pod.Named("eth0").AnnounceChanges(), mode)
		rig.Await(t, "the neighbor has learned the addresses", func() bool {
			stale := func(addr string) bool { return macOf(t, neighbor, port.Index, addr) != parent.MAC.String() }
			return mode != "l2" || !slices.ContainsFunc(addrs, stale)
		})
	}
}
