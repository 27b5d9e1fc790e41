package policy

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	patience = rig.Patience
	silence  = 30 * time.Millisecond // for denied packets; a slow machine cannot make a test fail
)

// A testNode is a node with an enforcer. It does not run other programs, so it works in guests.
type testNode struct {
	testing.TB
	*Enforcer
	node    *rig.Host
	at      map[netip.Addr]*rig.Host
	engine  *reconcile.Engine
	stop    func()
	options []func(*Config)
	port    uint16 // the last source port; a reused one could match a tracked connection

	withoutBridgeNetfilter bool // the test is about the missing module
}

func (r *testNode) must(errs ...error) {
	r.Helper()
	rig.Must(r, errs...)
}

// ownNode applies egress policies to the node too. A test node doesn't by default, so that its pods always reach it.
func ownNode(c *Config) { c.SkipOwnNode = false }

// routed gives each local host a link of its own in place of a port, like the plugin ptp.
func routed(c *Config) { c.Bridge = "" }

func newTestNode(t testing.TB, options ...func(*Config)) *testNode {
	r := &testNode{TB: t, at: map[netip.Addr]*rig.Host{}, port: 1024, options: options}
	r.node = rig.NewHost(t)
	r.start()
	return r
}

// start runs a new enforcer. Its engine observes the kernel only after events.
func (r *testNode) start() {
	var err error
	config := Config{Node: "here", Bridge: "br0", NetNS: r.node.Path(), SkipOwnNode: true}
	for _, change := range r.options {
		change(&config)
	}
	r.Enforcer, err = New(config)
	r.must(err)
	r.engine, r.stop = rig.Start(r, reconcile.Options{
		Targets: r.Targets(), Coalesce: -1, BackoffMin: time.Millisecond, BackoffMax: 50 * time.Millisecond,
	}, r.Watch)
}

func (r *testNode) settle() {
	r.Helper()
	rig.Settle(r, r.engine)
}

func (r *testNode) enforce(c Cluster) {
	r.Helper()
	r.Sink().replace(c)
	r.settle()
}

func (r *testNode) read() (have nft.Table) {
	r.must(r.kernel.withTable(func(w *nft.Conn) (err error) {
		have, err = w.Read()
		return err
	}))
	return have
}

// desired returns the table that the enforcer wants, without the isolated ports. The engine may run meanwhile.
func (r *testNode) desired() nft.Table {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.want.Table
}

// portSets returns the sets of the isolated ports that the enforcer has found. The engine may run meanwhile.
func (r *testNode) portSets() map[string]nft.Set {
	r.kernel.mu.Lock()
	defer r.kernel.mu.Unlock()
	return r.kernel.isolatedPorts.sets()
}

// run runs a program on the node.
func (r *testNode) run(tool string, args ...string) string {
	r.Helper()
	return r.node.Exec("", tool, args...)
}

func gatewaysOf(host int) []netip.Addr {
	a := addressesOf(host)
	return []netip.Addr{subnetOf(a[0]).Addr().Next(), subnetOf(a[1]).Addr().Next()}
}

func subnetOf(a netip.Addr) netip.Prefix { return netip.PrefixFrom(a, a.BitLen()-8).Masked() }

func linkLocalOf(host int) netip.Addr { return netip.MustParseAddr(fmt.Sprint("fe80::", 2+host)) }

// wire adds the hosts, with servers on all ports.
func (r *testNode) wire(protocols ...Protocol) *testNode {
	testenv.Kernel(r, testenv.Bridge, testenv.Veth)
	if r.config.Bridge != "" && !r.withoutBridgeNetfilter {
		testenv.BridgeNetfilter(r)
	}
	r.node.Forward()
	for host := range hosts {
		bridge := fmt.Sprint("br", host/localHosts*localHosts)
		gateways := append(gatewaysOf(host), linkLocalOf(-1))
		bridged := r.config.Bridge != "" || host >= localHosts
		if host%localHosts == 0 && bridged {
			r.must(r.node.Conn.AddLink(&netlink.Bridge{LinkAttrs: netlink.LinkAttrs{
				Name: bridge, HardwareAddr: net.HardwareAddr{2, 0, 0, 0, 0, byte(host)},
			}}))
			r.configure(r.node, bridge, gateways)
		}
		pod, name := rig.NewHost(r), fmt.Sprint("port", host)
		r.node.Veth(name, pod, "eth0")
		node, port := r.node.Conn, r.node.Link(name)
		if bridged {
			r.must(node.SetMaster(port, r.node.Link(bridge)))
			r.must(node.SetBridgePort(port, nl.BridgePort{Hairpin: true}))
			r.node.Up(name)
		} else {
			r.configure(r.node, name, gateways)
			for _, a := range addressesOf(host) {
				r.must(node.AddRoute(&netlink.Route{LinkIndex: port.Attrs().Index, Dst: netlink.NewIPNet(a.AsSlice())}))
			}
		}
		r.configure(pod, "eth0", append(addressesOf(host), linkLocalOf(host)))
		pod.Gateways(gateways[0].String(), gateways[1].String())
		r.serve(pod, protocols)
	}
	r.serve(r.node, protocols)
	return r
}

func (r *testNode) configure(h *rig.Host, link string, addresses []netip.Addr) {
	r.must(h.Conn.SetNoLinkLocal(h.Link(link)))
	for _, a := range addresses {
		r.at[a] = h
		h.Up(link, netip.PrefixFrom(a, subnetOf(a).Bits()).String())
	}
}

// sockaddr returns an address for a socket of both families.
func sockaddr(a netip.Addr, port uint16) unix.Sockaddr {
	return &unix.SockaddrInet6{Addr: a.As16(), Port: int(port)}
}

func (r *testNode) socket(ns *rig.Host, protocol Protocol, a netip.Addr, port uint16) (fd int) {
	kind := unix.SOCK_STREAM
	if protocol == UDP {
		kind = unix.SOCK_DGRAM
	}
	r.must(ns.Do(func() (err error) {
		fd, err = unix.Socket(unix.AF_INET6, kind|unix.SOCK_CLOEXEC, int(protocol))
		return err
	}))
	if ns != r.node {
		r.must(unix.BindToDevice(fd, "eth0")) // for link-local addresses
	}
	r.must(unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_BROADCAST, 1), unix.Bind(fd, sockaddr(a, port)))
	return fd
}

// serve sends a byte for each datagram and connection.
func (r *testNode) serve(ns *rig.Host, protocols []Protocol) {
	for _, protocol := range protocols {
		for _, port := range ports {
			fd := r.socket(ns, protocol, netip.IPv6Unspecified(), port)
			r.must(unix.SetNonblock(fd, true))
			if protocol != UDP {
				r.must(unix.Listen(fd, 100))
			}
			file := os.NewFile(uintptr(fd), "server")
			r.Cleanup(func() { _ = file.Close() })
			server, err := file.SyscallConn()
			r.must(err)
			go server.Read(func(uintptr) bool { //nolint:errcheck // ends with the file
				for {
					if errors.Is(answer(fd, protocol), unix.EAGAIN) {
						return false
					}
				}
			})
		}
	}
}

func answer(fd int, protocol Protocol) error {
	data := make([]byte, 1)
	if protocol == UDP {
		_, from, err := unix.Recvfrom(fd, data, 0)
		if err == nil {
			_ = unix.Sendto(fd, data, 0, from)
		}
		return err
	}
	client, _, err := unix.Accept4(fd, unix.SOCK_CLOEXEC)
	if err == nil {
		_, _ = unix.Write(client, data)
		_ = unix.Close(client)
	}
	return err
}

// A probe is the client of a connection.
type probe struct {
	connection
	fd   int
	mark byte // of datagrams; replies to earlier marks do not count
}

func (r *testNode) dial(c connection) probe {
	r.port++
	p := probe{c, r.socket(r.at[c.from], c.protocol, c.from, r.port), 0}
	r.must(unix.SetNonblock(p.fd, true))
	if c.protocol == UDP {
		p.send()
	} else if err := unix.Connect(p.fd, sockaddr(c.to.Addr(), c.to.Port())); !errors.Is(err, unix.EINPROGRESS) {
		r.must(err)
	}
	return p
}

func (p probe) send() { _ = unix.Sendto(p.fd, []byte{p.mark}, 0, sockaddr(p.to.Addr(), p.to.Port())) }

// awaitInput returns when a socket has data, or after a time.
func awaitInput(fd int, most time.Duration) {
	_, _ = unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, int(most.Milliseconds()))
}

// answered waits for the byte of the server.
func (p probe) answered(within time.Duration) bool {
	data := make([]byte, 1)
	for began := time.Now(); ; awaitInput(p.fd, 5*time.Millisecond) {
		for n := 1; n == 1; {
			n, _ = unix.Read(p.fd, data)
			if n == 1 && data[0] == p.mark {
				return true
			}
		}
		if time.Since(began) >= within {
			return false
		}
		if p.protocol == UDP {
			p.send()
		}
	}
}

// require tries all connections at once.
func (r *testNode) require(all []connection, allowed func(connection) bool) {
	r.Helper()
	probes := map[bool][]probe{}
	for _, c := range all {
		p := r.dial(c)
		defer unix.Close(p.fd)
		probes[allowed(c)] = append(probes[allowed(c)], p)
	}
	for _, p := range probes[true] {
		require.True(r, p.answered(patience), "%v is allowed\n%v", p, r.Rules())
	}
	time.Sleep(silence)
	for _, p := range probes[false] {
		require.False(r, p.answered(0), "%v is denied\n%v", p, r.Rules())
	}
}

// reach requires an outcome for TCP and UDP between each pair of addresses.
func (r *testNode) reach(allowed bool, from, to []netip.Addr, port uint16) {
	r.Helper()
	var all []connection
	for i, a := range to {
		all = append(all, connection{TCP, from[i], netip.AddrPortFrom(a, port)},
			connection{UDP, from[i], netip.AddrPortFrom(a, port)})
	}
	r.require(all, func(connection) bool { return allowed })
}
