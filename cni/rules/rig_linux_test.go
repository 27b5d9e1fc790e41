package rules_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/portmap"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/cni/rules"
	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/reconcile"
)

// A space is a network namespace with the helpers of these tests.
type space struct{ *rig.Host }

func newSpace(t *testing.T) *space {
	t.Helper()
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	return &space{rig.NewHost(t)}
}

// A node has the address 192.0.2.1. Its world, 192.0.2.9, does not have routes to the containers.
type node struct {
	*space
	t      *testing.T
	world  *space
	kind   string // of the plugin that attaches
	config rules.Config
	keys   map[string]any // of all plugins
}

func newNode(t *testing.T, kind string) *node {
	t.Helper()
	cnitest.Need(t, "nft_fib")
	n := &node{t: t, space: newSpace(t), world: newSpace(t), kind: kind}
	n.config = rules.Config{Network: "pods", Bridge: "cni0", Dir: t.TempDir() + "/rules", NetNS: n.Path()}
	n.keys = map[string]any{
		"cniVersion": "1.1.0", "name": "pods", "rulesDir": n.config.Dir, "isGateway": true,
		"ipMasq": true, "macspoofchk": true,
	}
	n.newLeases()
	n.Veth("uplink", n.world.Host, "uplink")
	n.Up("uplink", "192.0.2.1/24")
	n.world.Up("uplink", "192.0.2.9/24")
	n.Gateways("192.0.2.9")
	return n
}

// newLeases makes the next container get the first addresses.
func (n *node) newLeases() {
	n.keys["ipam"] = json.RawMessage(
		fmt.Sprintf(`{"type": "cnikit-ipam", "dataDir": %q, "routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}],
		"ranges": [[{"subnet": "10.1.0.0/24"}], [{"subnet": "fd00:1::/64"}]]}`, n.t.TempDir()))
}

type pod struct {
	*space
	id     string
	netns  string
	keys   map[string]any
	result json.RawMessage
}

// attach starts a container whose port 80 is at these ports of the node.
func (n *node) attach(id string, ports ...int) *pod {
	n.t.Helper()
	var mappings []portmap.PortMapping
	for _, port := range ports {
		mappings = append(mappings, portmap.PortMapping{HostPort: port, ContainerPort: 80},
			portmap.PortMapping{HostPort: port, ContainerPort: 80, Protocol: "udp"})
	}
	p := &pod{space: newSpace(n.t), id: id, keys: maps.Clone(n.keys)}
	p.netns = p.Path()
	p.keys["runtimeConfig"] = map[string]any{"portMappings": mappings}
	require.NoError(n.t, n.call(n.kind, cni.CommandAdd, p))
	if len(ports) > 0 {
		require.NoError(n.t, n.call("portmap", cni.CommandAdd, p))
	}
	return p
}

func (n *node) call(name string, command cni.Command, p *pod) error {
	b, r := bridge.Plugin(), ptp.Plugin()
	b.Delegates = cni.Builtin{"cnikit-ipam": plugin.Plugin().Handler()}
	r.Delegates = b.Delegates
	keys := maps.Clone(p.keys)
	keys["type"] = name
	if p.result != nil {
		keys["prevResult"] = p.result
	}
	config, err := json.Marshal(keys)
	require.NoError(n.t, err)
	return n.Do(func() error {
		handler := cni.Builtin{"bridge": b.Handler(), "ptp": r.Handler(), "portmap": portmap.Plugin().Handler()}[name]
		out, err := handler.Handle(context.Background(),
			cni.Invocation{Command: command, ContainerID: p.id, IfName: "eth0", NetNS: p.netns, Config: config})
		if len(out) > 0 {
			p.result = out
		}
		return err
	})
}

func (n *node) check(p *pod) error {
	return errors.Join(n.call(n.kind, cni.CommandCheck, p), n.call("portmap", cni.CommandCheck, p))
}

// kill ends a container without a DEL.
func (n *node) kill(p *pod) {
	require.NoError(n.t, n.Conn.DelLink(n.Link(netif.HostName(p.id, "eth0"))))
	p.Close()
	p.netns = n.t.TempDir() + "/gone" // the number in the old path may be given to another namespace
}

// lock takes the lock that plugins and keeper share.
func (n *node) lock() (unlock func(), err error) {
	ns, err := netif.Open(n.Path())
	require.NoError(n.t, err)
	n.t.Cleanup(ns.Close)
	return ns.Lock(n.t.Context())
}

func (n *node) newKeeper() *rules.Keeper {
	keeper, err := rules.NewKeeper(n.config)
	require.NoError(n.t, err)
	return keeper
}

// keep runs a keeper, and returns after its first repairs.
func (n *node) keep() (stop func()) {
	keeper := n.newKeeper()
	engine, stop := rig.Start(n.t, reconcile.Options{Targets: []reconcile.Target{keeper.Target()}}, keeper.Watch)
	rig.Settle(n.t, engine)
	return stop
}

func (s *space) nft(command string) string { return s.Exec("", "nft", command) }

func (s *space) saved() string { return s.nft("list ruleset") }

func (s *space) load(ruleset string) { s.Exec("flush ruleset\n"+ruleset, "nft", "-f", "-") }

// content returns the words of the ruleset, because the order of tables and elements varies.
func (s *space) content() []string {
	return slices.Sorted(strings.FieldsSeq(strings.ReplaceAll(s.saved(), ",", " ")))
}

// serve answers at a UDP port with the address of the client.
func (s *space) serve(port int) (stop func()) {
	s.T.Helper()
	var conn *net.UDPConn
	s.In(func() (err error) {
		conn, err = net.ListenUDP("udp4", &net.UDPAddr{Port: port})
		return err
	})
	go func() {
		buf := make([]byte, 1)
		for _, client, err := conn.ReadFromUDP(buf); err == nil; _, client, err = conn.ReadFromUDP(buf) {
			_, _ = conn.WriteTo([]byte(client.IP.String()), client)
		}
	}()
	stop = func() { _ = conn.Close() }
	s.T.Cleanup(stop)
	return stop
}

// ask sends a datagram from a port, and returns the answer; "" if it does not come soon.
func (s *space) ask(from int, to string) string {
	s.T.Helper()
	var conn *net.UDPConn
	s.In(func() (err error) {
		conn, err = net.DialUDP("udp4", &net.UDPAddr{Port: from}, net.UDPAddrFromAddrPort(netip.MustParseAddrPort(to)))
		return err
	})
	defer conn.Close()
	_, _ = conn.Write([]byte("?"))
	_ = conn.SetReadDeadline(time.Now().Add(200 * time.Millisecond))
	buf := make([]byte, 64)
	size, _ := conn.Read(buf)
	return string(buf[:size])
}

// answers repeats ask until the answer comes.
func (s *space) answers(want string, from int, to string) {
	s.T.Helper()
	rig.Await(s.T, fmt.Sprintf("%s answers %q", to, want), func() bool { return s.ask(from, to) == want })
}

// tracked returns the number of connections from and to the first container.
func (n *node) tracked() (count int) {
	first := netip.MustParseAddr("10.1.0.2")
	require.NoError(n.t, conntrack.Delete(n.NS, func(f conntrack.Flow) bool {
		if f.From == first || f.To.Addr() == first {
			count++
		}
		return false
	}))
	return count
}

func forEachKind(t *testing.T, test func(*testing.T, *node)) {
	t.Parallel()
	for _, kind := range []string{"bridge", "ptp"} {
		t.Run(kind, func(t *testing.T) { test(t, newNode(t, kind)) })
	}
}
