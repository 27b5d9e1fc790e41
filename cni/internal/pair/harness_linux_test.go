package pair_test

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/portmap"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// kinds are the plugins that use this package. The tests run them as a node does: with the IPAM plugin,
// and before portmap.
var kinds = []string{"bridge", "ptp"}

// space is a network namespace.
type space struct {
	*rig.Host
	links *netif.Namespace
}

func newSpace(t *testing.T) space {
	h := plugintest.NewHost(t)
	return space{h, plugintest.Open(t, h.Path())}
}

// pod is a container whose port 80 is at a port of the node.
type pod struct {
	space
	port   int
	result []byte
}

func newPod(t *testing.T, port int) *pod { return &pod{space: newSpace(t), port: port} }

func (p *pod) id() string { return fmt.Sprint("c", p.port) }

type node struct {
	space
	kind, leases string
	keys         string // further keys of the configuration, each after a comma
	ranges       string // of the IPAM plugin
	routes       string // further routes of the IPAM plugin, each after a comma
	keepSource   bool   // no ipMasq
	delegates    cni.Builtin
}

func newNode(t *testing.T, kind string) *node {
	cnitest.Need(t, "nft_fib")
	return &node{
		space: newSpace(t), kind: kind, leases: t.TempDir(),
		ranges:    `[[{"subnet": "10.1.0.0/24"}], [{"subnet": "fd00:1::/64"}]]`,
		delegates: cni.Builtin{"cnikit-ipam": plugin.Plugin().Handler()},
	}
}

// handle runs one plugin on the calling thread.
func (n *node) handle(name string, command cni.Command, p *pod) error {
	b, r := bridge.Plugin(), ptp.Plugin()
	b.Delegates, r.Delegates = n.delegates, n.delegates
	config := fmt.Sprintf(`{"cniVersion": "1.1.0", "name": "pods", "type": %q, "isGateway": true, "hairpinMode": true, "ipMasq": %t, "macspoofchk": true,
		"ipam": {"type": "cnikit-ipam", "dataDir": %q, "ranges": %s,
			"routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}%s]},
		"runtimeConfig": {"portMappings": [{"hostPort": %d, "containerPort": 80, "protocol": "tcp"}, {"hostPort": %[6]d, "containerPort": 80, "protocol": "udp"}]}`,
		name, !n.keepSource, n.leases, n.ranges, n.routes, p.port) + n.keys
	if command == cni.CommandCheck || command == cni.CommandAdd && name == "portmap" {
		config += `, "prevResult": ` + string(p.result)
	}
	all := cni.Builtin{"bridge": b.Handler(), "ptp": r.Handler(), "portmap": portmap.Plugin().Handler()}
	out, err := all[name].Handle(context.Background(),
		cni.Invocation{Command: command, ContainerID: p.id(), IfName: "eth0", NetNS: p.Path(), Config: []byte(config + "}")})
	if len(out) > 0 {
		p.result = out
	}
	return err
}

// call runs one plugin on the node.
func (n *node) call(name string, command cni.Command, p *pod) error {
	return n.Do(func() error { return n.handle(name, command, p) })
}

// run runs the chain.
func (n *node) run(command cni.Command, p *pod) error {
	first, second := n.kind, "portmap"
	if command == cni.CommandDel {
		first, second = second, first
	}
	if err := n.call(first, command, p); err != nil {
		return err
	}
	return n.call(second, command, p)
}

// state returns the content of node and containers, the leases, and a setting that portmap changes.
// It omits the link-local addresses and the routes that the kernel adds in the background.
func (n *node) state(t *testing.T, pods ...*pod) cnitest.State {
	t.Helper()
	state, err := n.State()
	require.NoError(t, err)
	for _, p := range pods {
		inside, err := p.State()
		require.NoError(t, err)
		for _, line := range inside {
			state = append(state, p.id()+": "+line)
		}
	}
	files, _ := os.ReadDir(filepath.Join(n.leases, "pods"))
	for _, file := range files {
		if _, err := netip.ParseAddr(file.Name()); err == nil {
			state = append(state, "lease "+file.Name())
		}
	}
	localnet, _ := n.links.Named("cni0").Setting("ipv4/conf/route_localnet")
	state = append(state, "route_localnet "+localnet)
	slices.Sort(state)
	return slices.DeleteFunc(state, func(line string) bool {
		return strings.Contains(line, "fe80:") || strings.Contains(line, "ff00:")
	})
}

// uplink connects the node, 192.0.2.1 and 2001:db8::1, to a machine without routes to the containers, 192.0.2.9
// and 2001:db8::9.
func (n *node) uplink(t *testing.T) space {
	t.Helper()
	world := newSpace(t)
	_, _, err := n.links.CreateVeth(netif.Veth{Name: "uplink", Peer: "uplink"}, world.links)
	require.NoError(t, err)
	ends := map[string]space{"1": n.space, "9": world}
	for last, s := range ends {
		require.NoError(t, s.links.Named("uplink").AddAddresses(netip.MustParsePrefix("192.0.2."+last+"/24"),
			netip.MustParsePrefix("2001:db8::"+last+"/64")))
		require.NoError(t, s.links.Named("uplink").SetUp())
	}
	for last, s := range ends {
		require.NoError(t, s.links.Named("uplink").WaitRunning(t.Context()))
		require.NoError(t, s.links.Named("uplink").WaitAnswering(t.Context(), netip.MustParseAddr("2001:db8::"+last)))
	}
	return world
}

// serve answers at port 80 with the address of the client.
func (s space) serve(t *testing.T) { plugintest.Serve(t, s.Namespace, 80, "") }

func (s space) ask(network, address string) (string, error) {
	return plugintest.Ask(s.Namespace, network, address)
}
