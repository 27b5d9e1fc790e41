package portmap_test

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/portmap"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// space is a network namespace.
type space struct {
	ns *rig.Host
	*netif.Namespace
	id     string
	ifName string      // of a container; default eth0
	result *cni.Result // of a container

}

func newSpace(t testing.TB, id string) *space {
	h := plugintest.NewHost(t)
	return &space{ns: h, Namespace: plugintest.Open(t, h.Path()), id: id}
}

func prefixes(list ...string) (all []netip.Prefix) {
	for _, text := range list {
		all = append(all, netip.MustParsePrefix(text))
	}
	return all
}

// node has containers on the bridge cni0, and another machine at 192.0.2.9 and 2001:db8::9.
type node struct {
	*space
	world   *space
	hairpin bool
	prepare func() error // runs on the thread of the plugin, unless it is nil
}

// filterBridge enables or disables the filtering of bridged packets by IP rules.
func (n *node) filterBridge(t *testing.T, on bool) {
	t.Helper()
	n.hairpin = on
	if !on && !testenv.HasBridgeNetfilter() {
		return
	}

	testenv.BridgeNetfilter(t)
	value := map[bool]string{true: "1", false: "0"}[on]
	require.NoError(t, n.ns.Do(func() error {
		return errors.Join(os.WriteFile("/proc/sys/net/bridge/bridge-nf-call-iptables", []byte(value), 0o644),
			os.WriteFile("/proc/sys/net/bridge/bridge-nf-call-ip6tables", []byte(value), 0o644))
	}))
}

func newNode(t testing.TB) *node {
	t.Helper()
	cnitest.Need(t, "nft_fib")
	n := &node{space: newSpace(t, "node"), world: newSpace(t, "world")}
	_, _, err := n.EnsureBridge(netif.Bridge{Name: "cni0"})
	require.NoError(t, err)
	require.NoError(t, n.Named("cni0").AddAddresses(prefixes("10.1.0.1/24", "fd01::1/64")...))
	require.NoError(t, n.Named("cni0").SetUp())
	_, _, err = n.CreateVeth(netif.Veth{Name: "uplink", Peer: "eth0"}, n.world.Namespace)
	require.NoError(t, err)
	require.NoError(t, n.Named("uplink").AddAddresses(prefixes("192.0.2.1/24", "192.0.2.2/24", "2001:db8::1/64")...))
	require.NoError(t, n.world.Named("eth0").AddAddresses(prefixes("192.0.2.9/24", "2001:db8::9/64")...))
	require.NoError(t, errors.Join(n.Named("uplink").SetUp(), n.world.Named("eth0").SetUp()))
	require.NoError(t, n.EnableForwarding(t.Context(), prefixes("10.1.0.1/24", "fd01::1/64")...))
	for _, link := range []string{"cni0", "uplink"} {
		_, err = n.Named(link).SetSetting("ipv4/conf/forwarding", "1")
		require.NoError(t, err)
	}
	n.await(t, "uplink", "2001:db8::1/64")
	n.world.await(t, "eth0", "2001:db8::9/64")
	return n
}

// await waits until an interface answers for its addresses. The kernel completes a link in the background, and gives a
// neighbor up after three seconds.
func (s *space) await(t testing.TB, link string, addrs ...string) {
	t.Helper()
	require.NoError(t, s.Named(link).WaitRunning(t.Context()))
	for _, addr := range prefixes(addrs...) {
		require.NoError(t, s.Named(link).WaitAnswering(t.Context(), addr.Addr()))
	}
}

// container attaches a container, like a plugin before this one.
func (n *node) container(t testing.TB, id string, addrs ...string) *space {
	t.Helper()
	c := newSpace(t, id)
	_, _, err := n.CreateVeth(netif.Veth{Name: "veth" + id, Peer: "eth0"}, c.Namespace)
	require.NoError(t, err)
	require.NoError(t, n.Named("veth"+id).SetPort(n.Named("cni0"), netif.PortOptions{Hairpin: n.hairpin}))
	require.NoError(t, c.Named("eth0").AddAddresses(prefixes(addrs...)...))
	require.NoError(t, errors.Join(n.Named("veth"+id).SetUp(), c.Named("eth0").SetUp()))
	require.NoError(t, n.Named("veth"+id).WaitForwarding(t.Context()))
	n.await(t, "cni0", "fd01::1/64")
	c.await(t, "eth0", addrs...)
	c.result = &cni.Result{Interfaces: []cni.Interface{{Name: "cni0"}, {Name: "eth0", Sandbox: c.ns.Path()}}}
	index := 1
	for _, addr := range prefixes(addrs...) {
		gateway, route := netip.MustParseAddr("10.1.0.1"), netip.MustParsePrefix("0.0.0.0/0")
		if addr.Addr().Is6() {
			gateway, route = netip.MustParseAddr("fd01::1"), netip.MustParsePrefix("::/0")
		}
		require.NoError(t, c.Named("eth0").AddRoutes(netif.Route{Dst: route, Via: gateway}))
		c.result.IPs = append(c.result.IPs, cni.IP{Address: addr, Gateway: gateway, Interface: &index})
	}
	return c
}

// mapped returns a configuration with port mappings, such as "8080:80/udp" and
// "192.0.2.1:8080:80".
func mapped(ports ...string) map[string]any {
	var list []map[string]any
	for _, port := range ports {
		port, protocol, _ := strings.Cut(port, "/")
		hostIP, port := "", port
		if i := strings.LastIndex(port[:strings.LastIndex(port, ":")], ":"); i > 0 {
			hostIP, port = port[:i], port[i+1:]
		}
		m := map[string]any{"hostIP": hostIP, "protocol": "tcp"}
		if protocol != "" {
			m["protocol"] = protocol
		}
		var on, to int
		_, _ = fmt.Sscanf(port, "%d:%d", &on, &to)
		m["hostPort"], m["containerPort"] = on, to
		list = append(list, m)
	}
	return map[string]any{"runtimeConfig": map[string]any{"portMappings": list}}
}

// call runs the plugin on a thread of the node, with the keys of several objects.
func (n *node) call(command cni.Command, c *space, configs ...map[string]any) ([]byte, error) {
	config := map[string]any{"cniVersion": "1.1.0", "name": "pods", "type": "cnikit-portmap"}
	inv := cni.Invocation{Command: command}
	if c != nil {
		inv.ContainerID, inv.IfName, inv.NetNS = c.id, cmp.Or(c.ifName, "eth0"), c.ns.Path()
		prev, err := c.result.Encode("1.1.0")
		if err != nil {
			return nil, err
		}
		config["prevResult"] = json.RawMessage(prev)
	}
	for _, extra := range configs {
		maps.Copy(config, extra)
	}
	var err error
	if inv.Config, err = json.Marshal(config); err != nil {
		return nil, err
	}
	var out []byte
	err = n.ns.Do(func() error {
		if n.prepare != nil {
			if err := n.prepare(); err != nil {
				return err
			}
		}
		out, err = portmap.Plugin().Handler().Handle(context.Background(), inv)
		return err
	})
	return out, err
}

func (n *node) must(t testing.TB, command cni.Command, c *space, configs ...map[string]any) {
	t.Helper()
	_, err := n.call(command, c, configs...)
	require.NoError(t, err)
}

const patience = time.Minute

// serve answers on a port with the name of the container and the address of the client.
func (s *space) serve(t *testing.T, port int) (stop func()) {
	return plugintest.Serve(t, s.ns.Namespace, port, s.id+" ")
}

func (s *space) ask(network, address string) (string, error) {
	return plugintest.Ask(s.ns.Namespace, network, address)
}
