package guard_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/policy/guard"
)

const (
	own4, other4, node4 = "10.1.0.2", "10.1.0.3", "10.1.0.1"
	own6, other6, node6 = "fd00::2", "fd00::3", "fd00::1"
	linkLocal           = "fe80::2"
)

func ip(text string) []byte { return netip.MustParseAddr(text).AsSlice() }

func be(n int) []byte { return binary.BigEndian.AppendUint16(nil, uint16(n)) }

// A frame begins with its type.
type frame []byte

func ipv4(source string) frame {
	header := slices.Concat([]byte{0x45, 0, 0, 24, 0, 0, 0, 0, 64, 253, 0, 0}, ip(source), ip(node4))
	binary.BigEndian.PutUint16(header[10:], inet.Checksum(header))
	return slices.Concat(be(unix.ETH_P_IP), header, []byte("data"))
}

func ipv6(source string, protocol byte, body []byte) frame {
	return slices.Concat(be(unix.ETH_P_IPV6), []byte{0x60, 0, 0, 0}, be(len(body)), []byte{protocol, 255},
		ip(source), ip(node6), body)
}

func data6(source string) frame { return ipv6(source, 253, []byte("data")) }

func message(kind byte, target string) []byte {
	return slices.Concat([]byte{kind, 0, 0, 0, 0, 0, 0, 0}, ip(target))
}

func icmp(source string, kind byte, target string) frame {
	return ipv6(source, unix.IPPROTO_ICMPV6, message(kind, target))
}

// withOptions has a hop-by-hop header before its message.
func withOptions(source string, kind byte, target string) frame {
	return ipv6(source, 0, append([]byte{unix.IPPROTO_ICMPV6, 0, 5, 2, 0, 0, 1, 0}, message(kind, target)...))
}

func arp(sender string) frame {
	return slices.Concat(be(unix.ETH_P_ARP), []byte{0, 1, 8, 0, 6, 4, 0, 2}, make([]byte, 6), ip(sender),
		make([]byte, 6), ip(other4))
}

func tagged(kind int, f frame) frame { return slices.Concat(be(kind), be(0), f) }

// A fixture is a node with the link "port" to a pod.
type fixture struct {
	*testing.T
	guard.Guard
	node      *rig.Host
	link      guard.Link
	pod       int         // socket
	receivers map[int]int // sockets of the node, by type of frame
}

func (r *fixture) socket(h *rig.Host, domain, protocol int) (fd int) {
	h.In(func() (err error) {
		fd, err = unix.Socket(domain, unix.SOCK_RAW|unix.SOCK_CLOEXEC, protocol)
		return err
	})
	r.Cleanup(func() { _ = unix.Close(fd) })
	rig.Must(r, unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &unix.Timeval{Usec: 50_000}))
	return fd
}

func (r *fixture) packetSocket(h *rig.Host, name string) int {
	link := h.Link(name)
	fd := r.socket(h, unix.AF_PACKET, 0)
	rig.Must(r, unix.Bind(fd,
		&unix.SockaddrLinklayer{Ifindex: link.Attrs().Index, Protocol: binary.NativeEndian.Uint16(be(unix.ETH_P_ALL))}))
	return fd
}

func newFixture(t *testing.T, bridged bool) *fixture {
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	r := &fixture{T: t, link: guard.Link{
		Name: "port", Bridged: bridged, Addresses: []netip.Addr{netip.MustParseAddr(own4), netip.MustParseAddr(own6)},
	}}
	node, pod := rig.NewHost(t), rig.NewHost(t)
	r.node = node
	pod.Veth("eth0", node, "port")
	rig.Must(r, pod.Conn.SetNoLinkLocal(pod.Link("eth0")))
	pod.Up("eth0")
	port := node.Up("port")
	r.pod = r.packetSocket(pod, "eth0")
	if bridged {
		bridge := &netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Name: "br0"}, MulticastSnooping: new(bool)}
		rig.Must(r, node.Conn.AddLink(bridge))
		rig.Must(r, node.Conn.SetMaster(port, bridge), node.Conn.SetNoLinkLocal(bridge), node.Conn.SetUp(bridge))
		r.receivers = map[int]int{0: r.packetSocket(node, "br0")}
	} else {
		node.Up("port", node4+"/24", node6+"/120")
		r.receivers = map[int]int{
			unix.ETH_P_IP: r.socket(r.node, unix.AF_INET, 253), unix.ETH_P_IPV6: r.socket(r.node, unix.AF_INET6, 253),
		}
	}
	r.passes(true, ipv4(other4), "without a guard")
	return r
}

// withHeader puts the broadcast address and the pod's MAC address before a frame.
func withHeader(f frame) []byte {
	return slices.Concat([]byte{255, 255, 255, 255, 255, 255, 2, 0, 0, 0, 0, 2}, f)
}

func (r *fixture) send(f frame) {
	_, err := unix.Write(r.pod, withHeader(f))
	rig.Must(r, err)
}

// arrives sends a frame. It takes a short silence for a drop, so a slow machine cannot make a test fail.
func (r *fixture) arrives(f frame) bool {
	r.send(f)
	fd, end := r.receivers[0], f[len(f)-22:]
	if !r.link.Bridged {
		fd, end = r.receivers[int(binary.BigEndian.Uint16(f))], f[len(f)-4:]
	}
	for buffer := make([]byte, 200); ; {
		n, err := unix.Read(fd, buffer)
		if err == nil && bytes.HasSuffix(buffer[:n], end) || errors.Is(err, unix.EAGAIN) {
			return err == nil
		}
	}
}

func (r *fixture) passes(want bool, f frame, what string) {
	r.Helper()
	got := r.arrives(f)
	for end := time.Now().Add(rig.Patience); want && !got && time.Now().Before(end); {
		got = r.arrives(f)
	}
	assert.Equal(r, want, got, what)
}

func (r *fixture) keep(links ...guard.Link) {
	r.Helper()
	rig.Must(r, r.node.Do(func() error { return r.Keep(func() []guard.Link { return links }) }))
}

func (r *fixture) nft(input string, args ...string) string {
	r.Helper()
	return r.node.Exec(input, "nft", args...)
}

func (r *fixture) requireRestricted() {
	r.Helper()
	for what, f := range map[string]frame{
		"another IPv4 address": ipv4(other4), "another IPv6 address": data6(other6), "data from ::": data6("::"),
	} {
		r.passes(false, f, what)
	}
	for what, f := range map[string]frame{
		"its IPv4 address": ipv4(own4), "its IPv6 address": data6(own6), "link-local": data6(linkLocal),
	} {
		r.passes(true, f, what)
	}
	if !r.link.Bridged {
		return
	}
	for what, f := range map[string]frame{
		"ARP for another address": arp(other4), "solicitation from another address": icmp(other6, 135, node6),
		"advertisement of another address": icmp(own6, 136, other6), "the same from link-local": icmp(linkLocal, 136, other6),
		"the same behind options": withOptions(own6, 136, other6), "router advertisement": icmp(linkLocal, 134, own6),
		"redirect": icmp(linkLocal, 137, own6),
		"tag":      tagged(unix.ETH_P_8021Q, ipv4(other4)), "tag with its address": tagged(unix.ETH_P_8021Q, ipv4(own4)),
		"two tags": tagged(unix.ETH_P_8021AD, tagged(unix.ETH_P_8021Q, data6(other6))),

		"service tag with its address": tagged(unix.ETH_P_8021AD, ipv4(own4)),
		"tag with its IPv6 address":    tagged(unix.ETH_P_8021Q, data6(own6)),
		"tag with its ARP":             tagged(unix.ETH_P_8021Q, arp(own4)),
	} {
		r.passes(false, f, what)
	}
	for what, f := range map[string]frame{
		"ARP": arp(own4), "ARP probe": arp("0.0.0.0"), "DAD": icmp("::", 135, own6), "advertisement": icmp(own6, 136, own6),
		"link-local advertisement": icmp(linkLocal, 136, linkLocal), "MLD": withOptions("::", 131, "ff02::1:ff00:2"),
		"MLDv2": withOptions("::", 143, "::"),
	} {
		r.passes(true, f, what)
	}
}

func forEachKind(t *testing.T, test func(*fixture)) {
	for name, bridged := range map[string]bool{"bridged": true, "routed": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(newFixture(t, bridged))
		})
	}
}

func TestLinkAdmitsOnlyItsAddresses(t *testing.T) {
	forEachKind(t, func(r *fixture) {
		earlier := r.link
		earlier.Addresses = []netip.Addr{netip.MustParseAddr(other4), netip.MustParseAddr(other6)}
		rig.Must(r, r.node.Do(func() error {
			if err := r.Restrict(earlier); err != nil {
				return err
			}
			return r.Restrict(r.link)
		}))
		r.requireRestricted()

		earlier.Name = "another"
		r.keep(earlier)
		r.passes(true, data6(other6), "a link that is not listed")
		r.keep(earlier, r.link)
		r.passes(false, data6(other6), "the address of another link")
		rig.Must(r, r.node.Do(r.Remove), r.node.Do(r.Remove))
		r.passes(true, data6(other6), "without the table")
	})
}

func (r *fixture) spoofing() (links []string) {
	r.Helper()
	r.node.In(func() (err error) {
		links, err = r.Spoofing()
		return err
	})
	return links
}

// forgetSpoofing does what the kernel does after a minute.
func (r *fixture) forgetSpoofing() {
	family := "inet"
	if r.link.Bridged {
		family = "bridge"
	}
	r.nft("", "flush", "set", family, r.Table(), "spoofing")
}

func (r *fixture) withTable(do func(*nft.Conn) error) {
	family := byte(unix.NFPROTO_INET)
	if r.link.Bridged {
		family = unix.NFPROTO_BRIDGE
	}

	r.node.In(func() error {
		conn, err := nft.Open(nil, family, r.Table())
		if err != nil {
			return err
		}
		defer conn.Close()
		return do(conn)
	})
}

// refused returns the packets that have reached the verdict for refused packets.
func (r *fixture) refused() (packets uint64) {
	r.withTable(func(conn *nft.Conn) error {
		rules, err := conn.Rules("")
		for _, rule := range rules {
			if !rule.JumpsTo("reported") {
				packets += rule.Packets()
			}
		}
		return err
	})
	return packets
}

// requireRefused sends a frame, and waits until the rules have counted it.
func (r *fixture) requireRefused(f frame, what string) {
	r.Helper()
	before := r.refused()
	r.send(f)
	rig.Await(r, what+" is counted", func() bool { return r.refused() > before })
}

func TestSpoofingNamesTheLinkButIgnoresNoise(t *testing.T) {
	forEachKind(t, func(r *fixture) {
		require.Empty(r, r.spoofing(), "without tables")
		usual := []frame{
			ipv4(own4), data6(own6), arp(own4), arp("0.0.0.0"), icmp("::", 135, own6), icmp("::", 133, "::"),
			icmp(linkLocal, 133, "::"), withOptions("::", 143, "::"), withOptions(linkLocal, 131, "ff02::1:ff00:2"),
		}
		noise := map[string]frame{"IPv4 without a source": ipv4("0.0.0.0"), "IPv6 without a source": data6("::")}
		spoofed := map[string]frame{"IPv4": ipv4(other4), "IPv6": data6(other6)}
		if r.link.Bridged {
			noise["LLDP"] = slices.Concat(be(unix.ETH_P_LLDP), make([]byte, 46))
			noise["redirect"] = icmp(linkLocal, 137, own6)
			spoofed["ARP"], spoofed["advertisement"] = arp(other4), icmp(own6, 136, other6)
			spoofed["router advertisement"] = icmp(linkLocal, 134, own6)
			spoofed["tag"] = tagged(unix.ETH_P_8021Q, ipv4(own4))
		}
		r.keep(r.link)
		for _, f := range usual {
			r.send(f)
		}
		require.Zero(r, r.refused())
		for what, f := range noise {
			r.requireRefused(f, what)
			require.Empty(r, r.spoofing(), what)
		}
		for what, f := range spoofed {
			r.requireRefused(f, what)
			counted := r.refused()
			r.keep(r.link)
			require.Equal(r, counted, r.refused(), "Keep leaves the counters alone")
			require.Equal(r, []string{"port"}, r.spoofing(), what)
			// Older kernels repeat the set's timeout in each element.
			require.Regexp(r, `"port" (timeout 1m )?expires`, r.nft("", "list", "ruleset"))
			r.forgetSpoofing()
			require.Empty(r, r.spoofing(), what)
		}
	})
}

// flood sends a frame without a pause, until stop is called.
func (r *fixture) flood(f frame) (stop func()) {
	ctx, cancel := context.WithCancel(r.Context())
	var sending sync.WaitGroup
	sending.Go(func() {
		for whole := withHeader(f); ctx.Err() == nil; {
			_, _ = unix.Write(r.pod, whole) // a full queue refuses some
		}
	})

	return func() {
		cancel()
		sending.Wait()
	}
}

// toggle releases all links and restricts them again, many times. It commits what Keep would, but much faster.
func (r *fixture) toggle() {
	r.withTable(func(conn *nft.Conn) error {
		release, restrict := conn.Batch(), conn.Batch()
		for _, set := range []string{"ports", "sources4", "sources6", "targets6"} {
			elements, err := conn.Elements(set)
			if err != nil {
				return err
			}
			for _, e := range elements {
				release.DeleteElements(set, nft.Element{Key: e.Key})
				restrict.AddElements(set, nft.Element{Key: e.Key})
			}
		}

		for _, change := range slices.Repeat([]*nft.Batch{release, restrict}, 300) {
			if err := change.Commit(); err != nil {
				return err
			}
			time.Sleep(time.Millisecond) // the rules allow for one commit during a packet's pass
		}
		return nil
	})
}

// The first policy of a cluster restricts pods that are already sending, and a namespace of routers releases them.
func TestOwnPacketsPassWhileTheRestrictionChanges(t *testing.T) {
	forEachKind(t, func(r *fixture) {
		frames := map[string]frame{"IPv4": ipv4(own4), "IPv6": data6(own6)}
		if r.link.Bridged {
			frames["ARP"], frames["advertisement"] = arp(own4), icmp(own6, 136, own6)
		}
		r.keep(r.link)
		r.requireRestricted()
		r.forgetSpoofing()

		for what, f := range frames {
			before := r.refused()
			stop := r.flood(f)
			r.toggle()
			stop()
			assert.Zero(r, r.refused()-before, what)
		}
		assert.Empty(r, r.spoofing())
	})
}

// The kernel loops the node's own multicast back, as if it came from the link. systemd-resolved sends some on each.
func TestTheNodesOwnMulticastIsNotSpoofing(t *testing.T) {
	t.Parallel()
	r := newFixture(t, false)
	r.keep(r.link)

	index := r.node.Link("port").Attrs().Index
	v4, v6 := r.receivers[unix.ETH_P_IP], r.receivers[unix.ETH_P_IPV6]
	rig.Must(r, unix.BindToDevice(v4, "port"), unix.SetsockoptInt(v4, unix.SOL_SOCKET, unix.SO_BROADCAST, 1))
	rig.Retry(r, "DAD has ended", func() error { return unix.Bind(v6, &unix.SockaddrInet6{Addr: [16]byte(ip(node6))}) })
	allNodes := &unix.SockaddrInet6{Addr: [16]byte(ip("ff02::1")), ZoneId: uint32(index)}

	for what, c := range map[string]struct {
		sender, receiver int
		to               unix.Sockaddr
	}{
		"IPv4 multicast": {v4, v4, &unix.SockaddrInet4{Addr: [4]byte{224, 0, 0, 1}}},
		"broadcast":      {v4, v4, &unix.SockaddrInet4{Addr: [4]byte{255, 255, 255, 255}}},
		"IPv6 multicast": {v6, r.socket(r.node, unix.AF_INET6, 253), allNodes},
	} {
		rig.Await(r, what+" returns to the node", func() bool {
			rig.Must(r, unix.Sendto(c.sender, []byte(what), 0, c.to))
			buffer := make([]byte, 200)
			n, err := unix.Read(c.receiver, buffer)
			require.Empty(r, r.spoofing(), what)
			return err == nil && bytes.HasSuffix(buffer[:n], []byte(what))
		})
	}

	// The pod's frames are broadcasts too, and it cannot pass for the node.
	r.requireRefused(ipv4(node4), "the node's IPv4 address")
	r.requireRefused(data6(node6), "the node's IPv6 address")
	require.Equal(r, []string{"port"}, r.spoofing())
}

func TestAuditOnlyCounts(t *testing.T) {
	forEachKind(t, func(r *fixture) {
		r.Audit = true
		r.keep(r.link)
		require.NotContains(r, r.nft("", "list", "ruleset"), "drop")
		r.passes(true, ipv4(other4), "another IPv4 address")
		r.passes(true, data6(other6), "another IPv6 address")
		require.GreaterOrEqual(r, r.refused(), uint64(2))
		require.Equal(r, []string{"port"}, r.spoofing())

		r.Audit = false
		r.keep(r.link)
		r.requireRestricted()
	})
}

func TestTableIsReadableAndRepaired(t *testing.T) {
	forEachKind(t, func(r *fixture) {
		r.keep()
		require.Empty(r, r.nft("", "list", "ruleset"))
		r.keep(r.link)
		saved := r.nft("", "--stateless", "list", "ruleset")
		r.requireRefused(ipv4(other4), "another address")
		r.nft("flush ruleset\n"+r.nft("", "list", "ruleset"), "-f", "-")
		r.requireRestricted()
		r.forgetSpoofing()
		r.keep(r.link)
		require.Equal(r, saved, r.nft("", "--stateless", "list", "ruleset"))

		ctx, cancel := context.WithCancel(r.Context())
		changed, ended := make(chan bool, 100), make(chan error)
		go func() { ended <- r.node.Do(func() error { return r.Watch(ctx, func() { changed <- true }) }) }()
		<-changed // one for each family
		<-changed
		table := strings.TrimSuffix(strings.SplitN(saved, "\n", 2)[0], " {")
		for _, damage := range []string{
			"flush ruleset", "flush ruleset", "flush " + table, "add " + table + " { flags dormant; }",
		} {
			r.nft(damage, "-f", "-")
			<-changed
			r.keep(r.link)
			require.Equal(r, saved, r.nft("", "--stateless", "list", "ruleset"), damage)
		}
		cancel()
		rig.Must(r, <-ended)
	})
}

func TestReleaseTakesAddressesOutOfAllSets(t *testing.T) {
	r := newFixture(t, false)
	release := func() error { return r.Release(r.link.Addresses...) }
	rig.Must(r, r.node.Do(release))
	r.nft(`table inet cnikit_policy_cnikit {
		chain pod {}
		map chains { type ipv4_addr : verdict; elements = { 10.1.0.2 : jump pod, 10.1.0.3 : jump pod }; }
		set pods { type ipv6_addr; elements = { fd00::2, a01:2:: }; }
		set ports { type ipv4_addr . inet_service; elements = { 10.1.0.2 . 80, 10.1.0.2 . 81, 10.1.0.4 . 80 }; }
		set blocks { type ipv4_addr; flags interval; elements = { 10.1.0.2/31 }; }
	}`, "-f", "-")
	rig.Must(r, r.node.Do(release))
	left := r.nft("", "list", "ruleset")
	for _, elements := range []string{"10.1.0.3 : jump pod", "a01:2::", "10.1.0.4 . 80", "10.1.0.2/31"} {
		require.Contains(t, left, "{ "+elements+" }")
	}
}

func TestInGuests(t *testing.T) {
	// nf_tables needs the first, but modules.dep omits it
	modules := []string{"crc32c_generic", "veth", "bridge", "nf_tables", "nft_meta_bridge", "nft_counter"}
	const tests = "^Test(LinkAdmitsOnlyItsAddresses|TheNodesOwnMulticastIsNotSpoofing)$"
	guest.Test(t, tests, guest.Options{Kernel: guest.Oldest, Modules: modules})
}
