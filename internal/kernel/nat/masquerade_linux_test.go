package nat_test

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func newRouter(t *testing.T) *rig.Host {
	t.Helper()
	testenv.Kernel(t, testenv.Veth)
	h := rig.NewHost(t)
	h.Forward()
	return h
}

// connect connects two namespaces. Without a link-local address a router does not solicit neighbors, so each end gets
// one at once.
func connect(a, b *rig.Host, nameInA, nameInB string, ofA, ofB []string) {
	a.Veth(nameInA, b, nameInB)
	a.Up(nameInA, append(ofA, "fe80::1/64")...)
	b.Up(nameInB, append(ofB, "fe80::2/64")...)
}

// source sends a datagram and returns its source address at the destination. The answer must arrive.
func source(t *testing.T, from, to *rig.Host, addr string) string {
	t.Helper()
	open := func(s *rig.Host, addr net.IP) (conn *net.UDPConn) {
		require.NoError(t, s.Do(func() (err error) { conn, err = net.ListenUDP("udp", &net.UDPAddr{IP: addr}); return err }))
		t.Cleanup(func() { _ = conn.Close() })
		require.NoError(t, conn.SetDeadline(time.Now().Add(rig.Patience)))
		return conn
	}
	here, there := open(from, nil), open(to, net.ParseIP(addr))
	_, err := here.WriteTo([]byte("x"), there.LocalAddr())
	require.NoError(t, err)
	buf := make([]byte, 8)
	_, sender, err := there.ReadFromUDPAddrPort(buf)
	require.NoError(t, err, "to %s", addr)
	_, err = there.WriteToUDPAddrPort(buf[:1], sender)
	require.NoError(t, err)
	_, _, err = here.ReadFromUDPAddrPort(buf)
	require.NoError(t, err, "back from %s", addr)
	return sender.Addr().Unmap().String()
}

// site is a node that routes between two containers of a network and an outside machine, which could answer both
// addresses.
type site struct{ node, pod, other, world *rig.Host }

func newSite(t *testing.T) site {
	s := site{newRouter(t), newRouter(t), newRouter(t), newRouter(t)}
	connect(s.node, s.pod, "pod", "eth0", []string{"10.1.0.1/25", "fd01::1/112"},
		[]string{"10.1.0.5/25", "fd01::5/112"})
	connect(s.node, s.other, "other", "eth0", []string{"10.1.0.129/25", "fd01::1:1/112"},
		[]string{"10.1.0.133/25", "fd01::1:5/112"})
	connect(s.node, s.world, "world", "eth0", []string{"192.0.2.1/24", "2001:db8::1/64"},
		[]string{"192.0.2.9/24", "2001:db8::9/64", "198.51.100.9/32", "2001:db8:1::9/128"})
	s.pod.Gateways("10.1.0.1", "fd01::1")
	s.other.Gateways("10.1.0.129", "fd01::1:1")
	s.world.Gateways("192.0.2.1", "2001:db8::1")
	s.node.Gateways("192.0.2.9", "2001:db8::9")
	return s
}

// masquerade runs a function with the node's table.
func (s site) masquerade(t *testing.T, do func(m *nat.Masquerade) error) {
	t.Helper()
	require.NoError(t, s.node.Do(func() error { return masquerade(do) }))
}

// masquerade runs a function with the table of the thread's namespace.
func masquerade(do func(m *nat.Masquerade) error) error {
	m, err := nat.OpenMasquerade("")
	if err != nil {
		return err
	}
	defer m.Close()
	return do(m)
}

var (
	owner     = nat.Owner{Network: "pods", ContainerID: "a", IfName: "eth0"}
	addresses = prefixes("10.1.0.5/24", "fd01::5/64")
)

func prefixes(list ...string) (all []netip.Prefix) {
	for _, text := range list {
		all = append(all, netip.MustParsePrefix(text))
	}
	return all
}

func TestMasquerade(t *testing.T) {
	testenv.NetAdmin(t)
	s := newSite(t)
	direct, masqueraded := []string{"10.1.0.5", "fd01::5"}, []string{"192.0.2.1", "2001:db8::1"}
	for _, step := range []struct {
		name  string
		do    func(m *nat.Masquerade) error
		world []string
	}{
		{"nothing", func(*nat.Masquerade) error { return nil }, direct},
		{"added", func(m *nat.Masquerade) error { return m.Add(owner, addresses...) }, masqueraded},
		{"deleted", func(m *nat.Masquerade) error { return m.Delete(owner) }, direct},
	} {
		s.masquerade(t, step.do)
		seen := func(by *rig.Host, at ...string) []string {
			return []string{source(t, s.pod, by, at[0]), source(t, s.pod, by, at[1])}
		}
		require.Equal(t, step.world, seen(s.world, "192.0.2.9", "2001:db8::9"), step.name)
		require.Equal(t, step.world, seen(s.world, "198.51.100.9", "2001:db8:1::9"), step.name)
		require.Equal(t, direct, seen(s.other, "10.1.0.133", "fd01::1:5"), step.name)
		require.Equal(t, []string{"10.1.0.133", "fd01::1:5"},
			[]string{source(t, s.other, s.world, "192.0.2.9"), source(t, s.other, s.world, "2001:db8::9")},
			"%s: a container without", step.name)
	}
}

// The node itself sends to the group from a container's address, because forwarding to groups needs a multicast router.
func TestMasqueradeKeepsMulticast(t *testing.T) {
	testenv.NetAdmin(t)
	s := newSite(t)
	s.masquerade(t, func(m *nat.Masquerade) error { return m.Add(owner, prefixes("10.1.0.1/24", "fd01::1/64")...) })
	for group, from := range map[string]string{"239.1.1.1": "10.1.0.1", "ff15::1": "fd01::1"} {
		var receiver *net.UDPConn
		var sender net.Conn
		require.NoError(t, s.world.Do(func() (err error) {
			eth0, err := net.InterfaceByName("eth0")
			if err == nil {
				receiver, err = net.ListenMulticastUDP("udp", eth0, &net.UDPAddr{IP: net.ParseIP(group)})
			}
			return err
		}))
		t.Cleanup(func() { _ = receiver.Close() })
		uplink := net.Dialer{
			LocalAddr: &net.UDPAddr{IP: net.ParseIP(from)}, Control: func(_, _ string, c syscall.RawConn) (err error) {
				return errors.Join(c.Control(func(fd uintptr) { err = unix.BindToDevice(int(fd), "world") }), err)
			},
		}
		port := receiver.LocalAddr().(*net.UDPAddr).Port
		require.NoError(t, s.node.Do(func() (err error) {
			sender, err = uplink.DialContext(t.Context(), "udp", net.JoinHostPort(group, strconv.Itoa(port)))
			return err
		}))
		t.Cleanup(func() { _ = sender.Close() })
		_, err := sender.Write([]byte("x"))
		require.NoError(t, err)
		require.NoError(t, receiver.SetReadDeadline(time.Now().Add(rig.Patience)))
		_, seen, err := receiver.ReadFromUDPAddrPort(make([]byte, 8))
		require.NoError(t, err, group)
		require.Equal(t, from, seen.Addr().Unmap().String())
	}
}

// elements returns the elements of the node's sets, by attachment.
func (s site) elements(t *testing.T) map[string]int {
	t.Helper()
	r, err := nft.Open(s.node.NS, unix.NFPROTO_INET, "cnikit_masquerade")
	require.NoError(t, err)
	defer r.Close()
	all := map[string]int{}
	for _, set := range []string{"sources4", "sources6"} {
		members, err := r.Elements(set)
		require.NoError(t, err)
		for _, m := range members {
			all[m.Comment]++
		}
	}
	return all
}

func TestMasqueradeByOwner(t *testing.T) {
	testenv.NetAdmin(t)
	s := site{node: newRouter(t)}
	s.masquerade(t, func(m *nat.Masquerade) error { return m.Delete(owner) })
	s.masquerade(t, func(m *nat.Masquerade) error { return m.GC("pods") })
	require.Empty(t, s.elements(t))

	second := nat.Owner{Network: "pods", ContainerID: "a", IfName: "eth1"}
	long := nat.Owner{Network: strings.Repeat("n", 100), ContainerID: strings.Repeat("c", 200), IfName: "eth0"}
	longer := nat.Owner{Network: long.Network, ContainerID: long.ContainerID + "c", IfName: "eth0"}
	for i, o := range []nat.Owner{owner, second, long, longer} {
		s.masquerade(t, func(m *nat.Masquerade) error {
			return m.Add(o, prefixes(fmt.Sprintf("10.1.0.%d/24", i), fmt.Sprintf("fd01::%d/64", i))...)
		})
	}
	before := s.elements(t)
	require.Len(t, before, 4)
	s.masquerade(t, func(m *nat.Masquerade) error { return m.Add(owner, prefixes("10.1.0.0/24", "fd01::0/64")...) })
	require.Equal(t, before, s.elements(t), "added twice")

	s.masquerade(t, func(m *nat.Masquerade) error { return m.GC("other") })
	s.masquerade(t, func(m *nat.Masquerade) error { return m.GC("pod") })
	s.masquerade(t, func(m *nat.Masquerade) error { return m.GC("pods", owner, second) })
	s.masquerade(t, func(m *nat.Masquerade) error { return m.GC(long.Network, long, longer) })
	require.Equal(t, before, s.elements(t))
	s.masquerade(t, func(m *nat.Masquerade) error { return m.GC("pods", second, long) })
	s.masquerade(t, func(m *nat.Masquerade) error { return m.GC(long.Network, long) })
	require.Len(t, s.elements(t), 2)
	s.masquerade(t, func(m *nat.Masquerade) error { return m.Check(second, prefixes("10.1.0.1/24", "fd01::1/64")...) })
	s.masquerade(t, func(m *nat.Masquerade) error { return m.Delete(long) })
	require.Equal(t, map[string]int{"pods:a:eth1": 2}, s.elements(t))

	// The address was assigned to another container, in a network of another size, before the elements of the first
	// container were deleted.
	s.masquerade(t, func(m *nat.Masquerade) error { return m.Add(owner, prefixes("10.1.0.1/16")...) })
	s.masquerade(t, func(m *nat.Masquerade) error { return m.Delete(second) })
	require.Equal(t, map[string]int{"pods:a:eth0": 1}, s.elements(t))
	s.masquerade(t, func(m *nat.Masquerade) error { return m.Check(owner, prefixes("10.1.0.1/16")...) })
}

func TestMasqueradeIsChecked(t *testing.T) {
	testenv.NetAdmin(t)
	const table = " inet cnikit_masquerade "
	for name, damage := range map[string]string{
		"table":    "delete table" + table,
		"chain":    "delete chain" + table + "postrouting",
		"rules":    "flush table" + table,
		"rule":     "delete rule" + table + "postrouting handle RULE",
		"verdict":  "replace rule" + table + `postrouting handle RULE accept comment "masquerade the rest"`,
		"elements": "flush set" + table + "sources6",
	} {
		t.Run(name, func(t *testing.T) {
			s := site{node: newRouter(t)}
			check := func() error {
				return s.node.Do(func() error {
					return masquerade(func(m *nat.Masquerade) error { return m.Check(owner, addresses...) })
				})
			}
			require.Error(t, check())
			s.masquerade(t, func(m *nat.Masquerade) error { return m.Add(owner, addresses...) })
			s.masquerade(t, func(m *nat.Masquerade) error { return m.Check(owner, addresses...) })
			c, err := nft.Open(s.node.NS, unix.NFPROTO_INET, "cnikit_masquerade")
			require.NoError(t, err)
			defer c.Close()
			rules, err := c.Rules("postrouting")
			require.NoError(t, err)
			command := strings.ReplaceAll(damage, "RULE", fmt.Sprint(rules[2].Handle))
			require.NoError(t, s.node.Do(exec.CommandContext(t.Context(), testenv.Tool(t, "nft"), command).Run))
			require.ErrorContains(t, check(), "table cnikit_masquerade")
			s.masquerade(t, func(m *nat.Masquerade) error { return m.Add(owner, addresses...) })
			s.masquerade(t, func(m *nat.Masquerade) error { return m.Check(owner, addresses...) })
		})
	}
}

// The first attachments of a node create the table at the same time.
func TestMasqueradeAtOnce(t *testing.T) {
	testenv.NetAdmin(t)
	s := site{node: newRouter(t)}
	at := func(i int) (nat.Owner, []netip.Prefix) {
		return nat.Owner{Network: "pods", ContainerID: fmt.Sprint(i), IfName: "eth0"},
			prefixes(fmt.Sprintf("10.1.0.%d/24", i), fmt.Sprintf("fd01::%x/64", i))
	}
	inParallel := func(do func(m *nat.Masquerade, o nat.Owner, addresses []netip.Prefix) error) {
		var all sync.WaitGroup
		for i := range 64 {
			o, addresses := at(i)
			all.Go(func() {
				assert.NoError(t, s.node.Do(func() error {
					return masquerade(func(m *nat.Masquerade) error { return do(m, o, addresses) })
				}))
			})
		}
		all.Wait()
	}
	inParallel(func(m *nat.Masquerade, o nat.Owner, addresses []netip.Prefix) error { return m.Add(o, addresses...) })
	inParallel(func(m *nat.Masquerade, o nat.Owner, addresses []netip.Prefix) error { return m.Check(o, addresses...) })
	require.Len(t, s.elements(t), 64)
	inParallel(func(m *nat.Masquerade, o nat.Owner, _ []netip.Prefix) error { return m.Delete(o) })
	require.Empty(t, s.elements(t))
}

// BenchmarkAdd runs with different numbers of existing attachments.
func BenchmarkAdd(b *testing.B) {
	for _, others := range []int{0, 500, 5000} {
		b.Run(fmt.Sprint(others), func(b *testing.B) {
			ns, err := netns.New()
			require.NoError(b, err)
			defer ns.Close()
			next := 0
			add := func(m *nat.Masquerade) error {
				next++
				o := nat.Owner{Network: "pods", ContainerID: fmt.Sprint(next), IfName: "eth0"}
				return m.Add(o, prefixes(fmt.Sprintf("10.1.%d.%d/16", next>>8, next&0xff), fmt.Sprintf("fd01::%x/64", next))...)
			}
			require.NoError(b, ns.Do(func() error {
				for next < others {
					if err := masquerade(add); err != nil {
						return err
					}
				}
				for b.Loop() {
					if err := masquerade(add); err != nil {
						return err
					}
				}
				return nil
			}))
		})
	}
}

// TestMasqueradeOfReference deletes a container that the reference plugin attached.
func TestMasqueradeOfReference(t *testing.T) {
	testenv.Long(t)
	testenv.Tool(t, "nft")
	testenv.Tool(t, "iptables")
	const plugins = "github.com/containernetworking/plugins/plugins/"
	dir := testenv.Peers(t, plugins+"main/ptp", plugins+"ipam/static")
	for _, backend := range []string{"iptables", "nftables"} {
		t.Run(backend, func(t *testing.T) {
			s, pod := site{node: newRouter(t)}, newRouter(t)
			rules := func() (count int) {
				objects, err := nft.Objects(s.node.NS)
				require.NoError(t, err)
				for _, o := range objects {
					if o.Name == "POSTROUTING" && o.Kind == nft.KindRule || strings.HasPrefix(o.Name, "CNI-") ||
						o.Name == "masq_checks" && o.Kind == nft.KindRule {
						count++
					}
				}
				return count
			}
			require.NoError(t, s.node.Do(func() error {
				add := exec.CommandContext(t.Context(), filepath.Join(dir, "ptp"))
				add.Stdin = strings.NewReader(
					`{"cniVersion": "1.0.0", "name": "pods", "type": "ptp", "ipMasq": true, "ipMasqBackend": "` + backend + `",
					"ipam": {"type": "static", "addresses": [{"address": "10.1.0.5/24", "gateway": "10.1.0.1"}, {"address": "fd01::5/64", "gateway": "fd01::1"}]}}`)
				add.Env = append(os.Environ(), "CNI_COMMAND=ADD", "CNI_CONTAINERID=a", "CNI_IFNAME=eth0",
					"CNI_NETNS="+pod.Path(), "CNI_PATH="+dir)
				out, err := add.CombinedOutput()
				require.NoError(t, err, "%s", out)
				return nil
			}))
			require.NotZero(t, rules())
			s.masquerade(t, func(m *nat.Masquerade) error { return m.Delete(owner) })
			require.Zero(t, rules())
		})
	}
}
