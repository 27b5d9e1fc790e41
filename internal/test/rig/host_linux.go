package rig

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// A Host is a network namespace: a node, a pod or a router.
type Host struct {
	*cnitest.Namespace
	T     testing.TB
	NS    *netns.NS
	Conn  *nl.Conn
	Addrs []netip.Addr // of a pod
	Port  netlink.Link // of a pod: the node's end of its veth pair

	peers sync.Map // by the name of a link from [Host.Veth], the *Host with its other end
}

// NewHost returns a new namespace with its loopback up, and without duplicate address detection.
func NewHost(t testing.TB) *Host {
	t.Helper()
	testenv.NetAdmin(t)
	ns, err := cnitest.NewNamespace()
	Must(t, err)
	h := HostOf(t, ns)
	h.Sysctl("net/ipv6/conf/default/accept_dad", "0")
	return h
}

// HostOf takes over a namespace, and leaves its settings as they are.
func HostOf(t testing.TB, ns *cnitest.Namespace) *Host {
	t.Helper()
	handle, err := netns.Open(ns.Path())
	Must(t, err)
	conn, err := nl.OpenIn(handle)
	Must(t, err)
	h := &Host{Namespace: ns, T: t, NS: handle, Conn: conn}
	t.Cleanup(h.Close)
	return h
}

// Close releases the namespace before the test ends.
func (h *Host) Close() {
	h.Conn.Close()
	_ = h.NS.Close()
	_ = h.Namespace.Close()
}

// In calls fn inside the namespace.
func (h *Host) In(fn func() error) {
	h.T.Helper()
	Must(h.T, h.Do(fn))
}

// Exec runs a program with a standard input, and returns its output.
func (h *Host) Exec(input, program string, args ...string) string {
	h.T.Helper()
	cmd := h.Command(h.T.Context(), testenv.Tool(h.T, program), args...)
	cmd.Stdin = strings.NewReader(input)
	out, err := cmd.CombinedOutput()
	if err != nil {
		h.T.Fatalf("%v: %v\n%s%s", cmd.Args, err, out, input)
	}
	return string(out)
}

// IP runs commands of ip(8) in one process, and returns their output.
func (h *Host) IP(commands ...string) string {
	h.T.Helper()
	return h.Exec(strings.Join(commands, "\n")+"\n", "ip", "-batch", "-")
}

// Run runs commands that are separated by "; ", and returns their output. A command is a program with arguments, or
// "sysctl net/KEY=VALUE". Quotes around an argument are dropped, so "" is an empty one.
func (h *Host) Run(commands string) string {
	h.T.Helper()
	var out strings.Builder
	for command := range strings.SplitSeq(commands, "; ") {
		if setting, ok := strings.CutPrefix(command, "sysctl "); ok {
			key, value, _ := strings.Cut(setting, "=")
			h.Sysctl(key, value)
			continue
		}
		args := strings.Fields(command)
		for i := range args {
			args[i] = strings.Trim(args[i], `"`)
		}
		out.WriteString(h.Exec("", args[0], args[1:]...))
	}
	return out.String()
}

// Sysctl sets a key such as "net/ipv4/ip_forward".
func (h *Host) Sysctl(key, value string) {
	h.T.Helper()
	_, err := h.Conn.SetSysctl(key, value)
	Must(h.T, err)
}

// Forward makes the host a router for both families.
func (h *Host) Forward() {
	h.Sysctl("net/ipv4/ip_forward", "1")
	h.Sysctl("net/ipv6/conf/all/forwarding", "1")
}

// Link returns the link with a name.
func (h *Host) Link(name string) netlink.Link {
	h.T.Helper()
	link, err := h.Conn.Link(name)
	Must(h.T, err)
	return link
}

// Up sets a link up, and adds addresses such as "10.1.0.1/24". If that completes a pair from [Host.Veth], both ends
// pass packets when Up returns.
func (h *Host) Up(name string, addrs ...string) netlink.Link {
	h.T.Helper()
	link := h.Link(name)
	Must(h.T, h.Conn.SetUp(link))
	for _, text := range addrs {
		addr := &netlink.Addr{IPNet: inet.IPNet(netip.MustParsePrefix(text)), Flags: unix.IFA_F_NODAD}
		Must(h.T, h.Conn.ReplaceAddr(link, addr))
		h.awaitLocal(addr.IP)
	}
	if peer, ok := h.peers.Load(name); ok {
		h.awaitRunning(link.Attrs().Index)
		peer.(*Host).awaitRunning(link.Attrs().ParentIndex)
	}
	return link
}

// awaitLocal waits until the host accepts packets for its new address. Even without duplicate address detection, the
// kernel adds the local route of an IPv6 address in the background.
func (h *Host) awaitLocal(ip net.IP) {
	h.T.Helper()
	if ip.To4() != nil {
		return
	}

	Await(h.T, ip.String()+" has a local route", func() bool {
		local := &netlink.Route{Type: unix.RTN_LOCAL}
		routes, err := h.Conn.RoutesWhere(local, netlink.RT_FILTER_TABLE|netlink.RT_FILTER_TYPE, netlink.FAMILY_V6,
			func(r netlink.Route) bool { return r.Dst.IP.Equal(ip) })
		return err == nil && len(routes) > 0
	})
}

// awaitRunning waits until a link with a carrier passes packets, and its bridge too. The kernel activates a link in the
// background, and drops what is sent before.
func (h *Host) awaitRunning(index int) {
	h.T.Helper()
	var attrs *netlink.LinkAttrs
	Await(h.T, "a link is running", func() bool {
		link, err := h.Conn.BriefLinkByIndex(index)
		Must(h.T, err)
		attrs = link.Attrs()
		if link.Type() == "veth" && attrs.OperState == netlink.OperUnknown { // older kernels call that running
			return attrs.RawFlags&unix.IFF_LOWER_UP == 0
		}
		return attrs.RawFlags&unix.IFF_LOWER_UP == 0 || attrs.RawFlags&unix.IFF_RUNNING != 0
	})
	if attrs.MasterIndex != 0 {
		h.awaitRunning(attrs.MasterIndex)
	}
}

// Gateways adds default routes.
func (h *Host) Gateways(addrs ...string) {
	h.T.Helper()
	for _, addr := range addrs {
		Must(h.T, h.Conn.AddRoute(&netlink.Route{Gw: net.ParseIP(addr)}))
	}
}

// Veth connects two hosts by a veth pair whose ends are down.
func (h *Host) Veth(name string, to *Host, peer string) {
	h.T.Helper()
	Must(h.T, h.Conn.AddLink(&netlink.Veth{
		LinkAttrs: netlink.LinkAttrs{Name: name, TxQLen: -1}, PeerName: peer, PeerNamespace: netlink.NsFd(to.NS.Fd()),
	}))
	h.peers.Store(name, to)
	to.peers.Store(peer, h)
}

// Bridge adds a bridge for pods. Its MAC address is set, because it would otherwise change with the ports.
func (h *Host) Bridge(name string, addrs ...string) netlink.Link {
	h.T.Helper()
	Must(h.T, h.Conn.AddLink(&netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Name: name, TxQLen: -1}}))
	bridge := h.Link(name)
	Must(h.T, h.Conn.SetMAC(bridge, net.HardwareAddr{2, 0, 0, 0, 0, byte(bridge.Attrs().Index)}))
	return h.upAsGateway(name, addrs...)
}

// upAsGateway gives a link a link-local address at once. Without one, the kernel does not solicit a pod for the
// packets that it forwards.
func (h *Host) upAsGateway(name string, addrs ...string) netlink.Link {
	Must(h.T, h.Conn.SetNoLinkLocal(h.Link(name)))
	h.Up(name, addrs...)
	return h.Up(name, "fe80::1/64")
}

// Pod adds a pod with addresses such as "10.1.0.2/24" on eth0. Its gateways are the first addresses of these subnets.
// The node's end, port, joins a [Host.Bridge] that has the gateways' addresses. If bridge is "", the port has them
// itself, and the node routes to the pod as with the ptp plugin.
func (h *Host) Pod(port, bridge string, addrs ...string) *Host {
	h.T.Helper()
	pod := NewHost(h.T)
	h.Veth(port, pod, "eth0")
	pod.Port = h.Link(port)
	if bridge == "" {
		h.upAsGateway(port)
	} else {
		Must(h.T, h.Conn.SetMaster(pod.Port, h.Link(bridge)))
		h.Up(port)
	}
	Must(h.T, pod.Conn.SetNoLinkLocal(pod.Link("eth0")))
	for _, text := range addrs {
		prefix := netip.MustParsePrefix(text)
		addr, gateway := prefix.Addr(), prefix.Masked().Addr().Next()
		pod.Addrs = append(pod.Addrs, addr)
		own := text
		if bridge == "" {
			own = netip.PrefixFrom(addr, addr.BitLen()).String()
			h.Up(port, netip.PrefixFrom(gateway, gateway.BitLen()).String())
			Must(h.T, h.Conn.AddRoute(&netlink.Route{
				LinkIndex: pod.Port.Attrs().Index, Dst: netlink.NewIPNet(addr.AsSlice()), Scope: netlink.SCOPE_LINK,
			}))
		}
		eth0 := pod.Up("eth0", own)
		Must(h.T, pod.Conn.AddRoute(&netlink.Route{
			LinkIndex: eth0.Attrs().Index, Gw: gateway.AsSlice(), Flags: int(netlink.FLAG_ONLINK),
		}))
	}
	return pod
}

// Reach waits until each address answers a ping.
func (h *Host) Reach(addrs ...netip.Addr) {
	h.T.Helper()
	for _, to := range addrs {
		Retry(h.T, to.String()+" answers", func() error {
			_, err := h.Ping(h.T.Context(), cnitest.Ping{To: to, Timeout: 200 * time.Millisecond})
			return err
		})
	}
}

// Broadcast sends one IPv4 datagram to a broadcast address, and fails the test unless it arrives at the other host.
func (h *Host) Broadcast(to *Host, addr string) {
	h.T.Helper()
	const port = 999
	var receiver, sender *net.UDPConn
	to.In(func() (err error) {
		receiver, err = net.ListenUDP("udp4", &net.UDPAddr{Port: port})
		return err
	})
	defer func() { _ = receiver.Close() }()
	h.In(func() (err error) {
		sender, err = net.DialUDP("udp4", nil, &net.UDPAddr{IP: net.ParseIP(addr), Port: port})
		return err
	})
	defer func() { _ = sender.Close() }()
	_, err := sender.Write([]byte("x"))
	Must(h.T, err, receiver.SetDeadline(time.Now().Add(Patience)))
	_, err = receiver.Read(make([]byte, 1))
	Must(h.T, err)
}

// NewUnderlay returns a network for [Host.Join], and the host that has its bridge.
func NewUnderlay(t testing.TB, mtu int) (*cnitest.Underlay, *Host) {
	t.Helper()
	h := NewHost(t)
	underlay, err := cnitest.NewUnderlay(h.Namespace, mtu)
	Must(t, err)
	return underlay, h
}

// Join connects the host to an underlay through eth0, which gets no link-local address unless addrs has one.
func (h *Host) Join(underlay *cnitest.Underlay, addrs ...string) {
	h.T.Helper()
	Must(h.T, underlay.Join(h.T.Context(), h.Namespace, "eth0", netip.MustParsePrefix(addrs[0])))
	h.Up("eth0", addrs[1:]...)
}

// HasKernelMAC reports whether the kernel has picked a link's MAC address at random. By default, udev replaces exactly
// those. do runs a function in the link's network namespace.
func HasKernelMAC(t testing.TB, do func(func() error) error, link string) bool {
	t.Helper()
	const random = "1" // NET_ADDR_RANDOM

	// Only sysfs has the answer, and it shows the namespace of whoever mounts it.
	var config int
	Must(t, do(func() (err error) {
		config, err = unix.Fsopen("sysfs", unix.FSOPEN_CLOEXEC)
		return err
	}))
	defer unix.Close(config) //nolint:errcheck // nothing was written

	Must(t, unix.FsconfigCreate(config))
	mount, err := unix.Fsmount(config, unix.FSMOUNT_CLOEXEC, unix.MOUNT_ATTR_RDONLY)
	Must(t, err)
	defer unix.Close(mount) //nolint:errcheck // nothing was written

	kind, err := os.ReadFile(fmt.Sprintf("/proc/self/fd/%d/class/net/%s/addr_assign_type", mount, link))
	Must(t, err)
	return strings.TrimSpace(string(kind)) == random
}

// Segment adds the bridge of a layer 2 segment whose frames pass the IP hooks, and a pod on it for each address. Such a
// segment has no rules of its own.
func (h *Host) Segment(addrs ...string) (pods []*Host) {
	h.T.Helper()
	testenv.BridgeNetfilter(h.T)
	h.Sysctl("net/bridge/bridge-nf-call-iptables", "1")
	h.Sysctl("net/bridge/bridge-nf-call-ip6tables", "1")

	links := segment.Of("tenants")
	bridge := links.Bridge(fmt.Sprint(addrs))
	Must(h.T, h.Conn.SetGroup(h.Bridge(bridge), int(links.Group())))

	for i, addr := range addrs {
		pod := h.Pod(fmt.Sprint(bridge[len(bridge)-8:], i), bridge, addr)
		Must(h.T, h.Conn.SetGroup(pod.Port, int(links.Group())))
		pods = append(pods, pod)
	}
	return pods
}
