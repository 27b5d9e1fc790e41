package ptp_test

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// lab is a node with an uplink to an outside machine, which has no route to the containers.
type lab struct {
	node, world *cnitest.Namespace
	leases      string
	ifName      string      // in containers; default "eth0"
	plugin      cni.Handler // nil: ptp
}

var world = netip.MustParseAddr("192.0.2.2")

func newNamespace(t *testing.T) *cnitest.Namespace {
	t.Helper()
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, ns.Remove()) })
	return ns
}

func newLab(t *testing.T) *lab {
	t.Helper()
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	l := &lab{node: newNamespace(t), world: newNamespace(t), leases: t.TempDir()}
	underlay, err := cnitest.NewUnderlay(newNamespace(t), 1500)
	require.NoError(t, err)
	require.NoError(t, underlay.Join(t.Context(), l.node, "uplink", netip.MustParsePrefix("192.0.2.1/24")))
	require.NoError(t, underlay.Join(t.Context(), l.world, "eth0", netip.PrefixFrom(world, 24)))
	return l
}

// call runs a command for the container with the ID; edits are keys and values of the configuration.
func (l *lab) call(t *testing.T, command cni.Command, id string,
	pod *cnitest.Namespace, edits ...any,
) (*cni.Result, error) {
	t.Helper()
	config := map[string]any{
		"cniVersion": "1.1.0", "name": "pods", "type": "cnikit-ptp", "ipMasq": true, "ipam": map[string]any{
			"type": "cnikit-ipam", "dataDir": l.leases,
			"routes": []any{map[string]any{"dst": "0.0.0.0/0"}, map[string]any{"dst": "::/0"}},
			"ranges": []any{[]any{map[string]any{"subnet": "10.1.0.0/24"}}, []any{map[string]any{"subnet": "fd00:1::/64"}}},
		},
	}
	for i := 0; i < len(edits); i += 2 {
		config[edits[i].(string)] = edits[i+1]
	}
	document, err := json.Marshal(config)
	require.NoError(t, err)
	inv := cni.Invocation{Command: command, Config: document}
	if pod != nil {
		inv.ContainerID, inv.IfName, inv.NetNS = id, cmp.Or(l.ifName, "eth0"), pod.Path()
	}
	p := ptp.Plugin()
	p.Delegates = cni.Builtin{"cnikit-ipam": plugin.Plugin().Handler()}
	handler := p.Handler()
	if l.plugin != nil {
		handler = l.plugin
	}
	var out []byte
	err = l.node.Do(func() (err error) {
		out, err = handler.Handle(t.Context(), inv)
		return err
	})
	if err != nil || command != cni.CommandAdd {
		return nil, err
	}
	return cni.ParseResult(out, "")
}

func (l *lab) add(t *testing.T, id string, pod *cnitest.Namespace, edits ...any) *cni.Result {
	t.Helper()
	r, err := l.call(t, cni.CommandAdd, id, pod, edits...)
	require.NoError(t, err)
	return r
}

func reach(t *testing.T, from *cnitest.Namespace, to netip.Addr) {
	t.Helper()
	_, err := from.Ping(t.Context(), cnitest.Ping{To: to, Timeout: time.Minute})
	require.NoError(t, err)
}

func TestPTP(t *testing.T) {
	l, a, b := newLab(t), newNamespace(t), newNamespace(t)
	first := l.add(t, "a", a, "mtu", 1400)
	second := l.add(t, "b", b, "mtu", 1400)

	t.Run("result", func(t *testing.T) {
		require.Len(t, first.Interfaces, 2)
		require.Equal(t, []string{netif.HostName("a", "eth0"), "eth0"},
			[]string{first.Interfaces[0].Name, first.Interfaces[1].Name})
		require.Equal(t, []string{"", a.Path()}, []string{first.Interfaces[0].Sandbox, first.Interfaces[1].Sandbox})
		require.Equal(t, 1400, first.Interfaces[1].MTU)
		require.Len(t, first.IPs, 2)
		for _, ip := range first.IPs {
			require.Equal(t, 1, *ip.Interface)
		}
		require.Len(t, first.Routes, 2)
	})
	t.Run("traffic", func(t *testing.T) {
		for i, ip := range second.IPs {
			reach(t, a, ip.Gateway)
			reach(t, a, ip.Address.Addr()) // of the same subnet, through the node
			reach(t, l.node, first.IPs[i].Address.Addr())
		}
		reach(t, a, world) // which answers only the node
	})
	t.Run("check", func(t *testing.T) {
		require.NoError(t, l.check(t, "a", a, first))
		node := plugintest.Open(t, l.node.Path())
		host, err := node.Interface(netif.HostName("a", "eth0"))
		require.NoError(t, err)
		own := netip.PrefixFrom(first.IPs[0].Address.Addr(), 32)
		require.NoError(t, host.DeleteRoutes(netif.Route{Dst: own}))
		require.ErrorContains(t, l.check(t, "a", a, first), "lost the route to "+own.String())
		require.NoError(t, host.AddRoutes(netif.Route{Dst: own}))
		require.NoError(t, l.check(t, "a", a, first))
		require.NoError(t, host.DeleteAddresses(netip.MustParsePrefix("10.1.0.1/32")))
		require.ErrorContains(t, l.check(t, "a", a, first), "lost the gateway address 10.1.0.1/32")
	})
	t.Run("the reference plugin's keys", func(t *testing.T) {
		for edit, words := range map[string]string{
			`{"ipam":{}}`:                    `ipam.type="": is missing`,
			`{"mtu":67}`:                     "mtu=67: is not within 68 to 65535",
			`{"ipMasqBackend":"pf"}`:         `ipMasqBackend="pf": is not a supported backend`,
			`{"ipMasqBackend":"iptables"}`:   "",
			`{"ipam":{"type":"none-there"}}`: "none-there",
		} {
			var change map[string]any
			require.NoError(t, json.Unmarshal([]byte(edit), &change))
			for key, value := range change {
				_, err := l.call(t, cni.CommandStatus, "", nil, key, value)
				if words == "" {
					require.NoError(t, err, edit)
					continue
				}
				require.ErrorContains(t, err, words, edit)
			}
		}
	})
}

// Two links to one network both work, and the second one takes over when the first is gone.
func TestTwoLinks(t *testing.T) {
	l, pod := newLab(t), newNamespace(t)
	first := l.add(t, "a", pod)
	l.ifName = "eth1"
	second := l.add(t, "a", pod)
	for _, ip := range append(first.IPs, second.IPs...) {
		reach(t, l.node, ip.Address.Addr())
	}
	reach(t, pod, world)
	require.NoError(t, l.check(t, "a", pod, second))
	l.ifName = "eth0"
	require.NoError(t, l.check(t, "a", pod, first))
	_, err := l.call(t, cni.CommandDel, "a", pod)
	require.NoError(t, err)
	reach(t, pod, world)
	reach(t, l.node, second.IPs[0].Address.Addr())
}

// A route on the link to the container's own subnet must not replace the one through the node.
func TestRoutesWithUnspecifiedGateway(t *testing.T) {
	l, a, b := newLab(t), newNamespace(t), newNamespace(t)
	ipam := json.RawMessage(fmt.Sprintf(`{"type": "cnikit-ipam", "dataDir": %q,
		"ranges": [[{"subnet": "10.1.0.0/24"}], [{"subnet": "fd01::/64"}]],
		"routes": [{"dst": "10.1.0.0/24", "gw": "0.0.0.0"}, {"dst": "fd01::/64", "gw": "::"},
			{"dst": "10.77.0.0/16", "gw": "0.0.0.0"}, {"dst": "fd77::/48", "gw": "::"}]}`, l.leases))
	first := l.add(t, "a", a, "ipam", ipam)
	for _, ip := range l.add(t, "b", b, "ipam", ipam).IPs {
		reach(t, a, ip.Address.Addr())
	}
	routes, err := plugintest.Open(t, a.Path()).Named("eth0").Routes()
	require.NoError(t, err)
	for _, dst := range []string{"10.77.0.0/16", "fd77::/48"} {
		require.Contains(t, routes, netif.Route{Dst: netip.MustParsePrefix(dst)})
	}
	require.NoError(t, l.check(t, "a", a, first))
}

// check passes the result on as a runtime does.
func (l *lab) check(t *testing.T, id string, pod *cnitest.Namespace, r *cni.Result) error {
	t.Helper()
	_, err := l.call(t, cni.CommandCheck, id, pod, "prevResult", r)
	return err
}

// A failed ADD, a DEL and a GC leave the node as it was.
func TestNothingIsLeft(t *testing.T) {
	l, a, b := newLab(t), newNamespace(t), newNamespace(t)
	l.add(t, "a", a) // creates the tables of the firewall, which stay
	_, err := l.call(t, cni.CommandDel, "a", a)
	require.NoError(t, err)
	before, err := l.node.State()
	require.NoError(t, err)
	inside, err := a.State()
	require.NoError(t, err)
	same := func(t *testing.T) {
		t.Helper()
		after, err := l.node.State()
		require.NoError(t, err)
		require.Empty(t, before.Diff(after))
		after, err = a.State()
		require.NoError(t, err)
		require.Empty(t, inside.Diff(after))
		leases, err := filepath.Glob(filepath.Join(l.leases, "pods", "10.1.0.*"))
		require.NoError(t, err)
		require.Empty(t, leases)
	}

	t.Run("failed ADD", func(t *testing.T) {
		node := plugintest.Open(t, l.node.Path())
		taken := netif.Route{Dst: netip.MustParsePrefix("10.1.0.3/32"), Via: world} // the next address
		require.NoError(t, node.Named("uplink").AddRoutes(taken))
		_, err = l.call(t, cni.CommandAdd, "a", a)
		require.ErrorContains(t, err, "10.1.0.3/32 conflicts")
		require.NoError(t, node.Named("uplink").DeleteRoutes(taken))
		same(t)
	})
	t.Run("DEL", func(t *testing.T) {
		l.add(t, "a", a)
		for range 2 {
			_, err := l.call(t, cni.CommandDel, "a", a)
			require.NoError(t, err)
			same(t)
		}
	})
	t.Run("DEL without the namespace, after ipMasq was taken out", func(t *testing.T) {
		l.add(t, "b", b)
		require.NoError(t, b.Remove())
		_, err := l.call(t, cni.CommandDel, "b", b, "ipMasq", false)
		require.NoError(t, err)
		same(t)
	})
	t.Run("GC", func(t *testing.T) {
		l.add(t, "a", a)
		c := newNamespace(t)
		kept := l.add(t, "c", c)
		_, err := l.call(t, cni.CommandGC, "", nil,
			"cni.dev/valid-attachments", []any{map[string]any{"containerID": "c", "ifname": "eth0"}})
		require.NoError(t, err)
		require.NoError(t, l.check(t, "c", c, kept))
		reach(t, c, world)
		_, err = l.call(t, cni.CommandDel, "c", c)
		require.NoError(t, err)
		same(t)
	})
}

// A network changes its type while containers run: each plugin deletes the interfaces of the other.
func TestChangeOfType(t *testing.T) {
	l, a := newLab(t), newNamespace(t)
	other := bridge.Plugin()
	other.Delegates = cni.Builtin{"cnikit-ipam": plugin.Plugin().Handler()}
	l.add(t, "a", a)
	l.plugin = other.Handler()
	_, err := l.call(t, cni.CommandDel, "a", a)
	require.NoError(t, err)
	node := plugintest.Open(t, l.node.Path())
	host := netif.HostName("a", "eth0")
	_, err = node.Link(host)
	require.ErrorIs(t, err, netif.ErrNotFound)

	l.add(t, "a", a)
	l.plugin = nil
	_, err = l.call(t, cni.CommandGC, "", nil, "cni.dev/valid-attachments", []any{})
	require.NoError(t, err)
	_, err = node.Link(host)
	require.ErrorIs(t, err, netif.ErrNotFound)
}

func TestConformance(t *testing.T) {
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	target, err := cnitest.KnownTarget("cnikit-ptp", "cnikit-ipam")
	require.NoError(t, err)
	target.Path = plugintest.Path(t, "cnikit-ptp")
	plugintest.Conform(t, target, "^check/", 4)
}

func ExampleConfig_Validate() {
	fmt.Println(ptp.Config{}.Validate())
	// Output:
	// ipam.type="": is missing: the node needs a container IP to route to; set it to an IPAM plugin such as cnikit-ipam
}

// With arp_ignore=2, the kernel answers only a sender in the subnet of the requested address, and a gateway is a /32.
func TestContainersFindTheirGatewayWhateverTheHostIgnores(t *testing.T) {
	for _, scope := range []string{"all", "default"} {
		t.Run(scope, func(t *testing.T) {
			l, pod := newLab(t), newNamespace(t)
			key := "/proc/sys/net/ipv4/conf/" + scope + "/arp_ignore"
			require.NoError(t, l.node.Do(func() error { return os.WriteFile(key, []byte("2"), 0) }))

			result := l.add(t, "a", pod)
			reach(t, pod, world)

			var onHost []byte
			require.NoError(t, l.node.Do(func() (err error) {
				onHost, err = os.ReadFile(key)
				return err
			}))
			require.Equal(t, "2\n", string(onHost))

			// The containers of earlier releases lack the setting.
			end := plugintest.Open(t, l.node.Path()).Named(netif.HostName("a", "eth0"))
			_, err := end.SetSetting("ipv4/conf/arp_ignore", "0")
			require.NoError(t, err)
			require.NoError(t, l.check(t, "a", pod, result))
		})
	}
}

// udev applies net.ipv4.conf.*.arp_ignore to each new link, and "sysctl --system" to all links at any time.
func TestContainersFindTheirGatewayDespiteAWildcard(t *testing.T) {
	l, pod := newLab(t), newNamespace(t)
	result := l.add(t, "a", pod)
	end := plugintest.Open(t, l.node.Path()).Named(netif.HostName("a", "eth0"))
	eth0 := plugintest.Open(t, pod.Path()).Named("eth0")

	_, err := end.SetSetting("ipv4/conf/arp_ignore", "2")
	require.NoError(t, err)
	reach(t, pod, world)
	require.NoError(t, l.check(t, "a", pod, result))

	// A chained plugin may change the addresses of both ends, which empties the container's ARP cache.
	require.NoError(t, end.SetMAC(net.HardwareAddr{2, 0, 0, 0, 0, 1}))
	require.NoError(t, eth0.SetMAC(net.HardwareAddr{2, 0, 0, 0, 0, 2}))
	reach(t, pod, world)

	_, err = plugintest.Open(t, l.node.Path()).LinkTo(netip.MustParseAddr("10.1.0.99"))
	require.ErrorIs(t, err, syscall.ENETUNREACH, "the link must not attract the rest of the subnet")
}

func TestAGatewayOutsideTheSubnetIsFoundWhateverTheHostIgnores(t *testing.T) {
	l, pod := newLab(t), newNamespace(t)
	_, err := plugintest.Open(t, l.node.Path()).SetSysctl("net.ipv4.conf.all.arp_ignore", "2")
	require.NoError(t, err)

	static := plugin.Plugin()
	static.Add = func(context.Context, *cni.Request[plugin.Config]) (*cni.Result, error) {
		ip := cni.IP{Address: netip.MustParsePrefix("10.1.0.2/24"), Gateway: netip.MustParseAddr("10.9.0.1")}
		return &cni.Result{IPs: []cni.IP{ip}}, nil
	}
	p := ptp.Plugin()
	p.Delegates = cni.Builtin{"cnikit-ipam": static.Handler()}
	l.plugin = p.Handler()

	reach(t, pod, l.add(t, "a", pod).IPs[0].Gateway)
}
