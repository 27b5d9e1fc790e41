package repair_test

import (
	"context"
	"encoding/json"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/cni/repair"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/reconcile"
)

// A node is the network namespace of the process. Behind its uplink is a far host, which stands for other nodes.
type node struct {
	t        *testing.T
	kind     string // "bridge" or "ptp"
	host     *netif.Namespace
	far      *pod
	network  install.Network
	edit     *strings.Replacer // for the template
	conflist []byte
	podCIDRs []netip.Prefix
	notify   func() // runs in an ADD, before the link is on

	view   *nl.View // may be nil
	keeper *repair.Keeper
	engine *reconcile.Engine
}

type pod struct {
	*rig.Host
	id, port string
	socket   *os.File // see socketOf
}

// onNode runs a test in a process with its own namespaces, once for each kind of plugin.
func onNode(t *testing.T, test func(*testing.T, *node), kinds ...string) {
	t.Parallel()
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	for _, kind := range kinds {
		t.Run(kind, func(t *testing.T) {
			if testenv.OwnUser(t) {
				test(t, newNode(t, kind))
			}
		})
	}
}

func newNode(t *testing.T, kind string) *node {
	require.NoError(t, syscall.Mount("tmpfs", "/run", "tmpfs", 0, ""))
	host, err := netif.Current()
	require.NoError(t, err)
	t.Cleanup(host.Close)
	n := &node{t: t, kind: kind, host: host, edit: strings.NewReplacer()}
	n.network = install.Network{Name: "pods", MTU: 1450, DataDir: "/run/leases"}
	if kind == "bridge" {
		n.network.Bridge = "cni0"
	}
	n.far = n.newPod("far")
	n.far.Addrs = []netip.Addr{netip.MustParseAddr("192.0.2.9"), netip.MustParseAddr("2001:db8::9")}
	n.ip("link set lo up", "link add uplink type veth peer name eth0 netns far", "link set uplink up",
		"addr add 192.0.2.1/24 dev uplink", "addr add 2001:db8::1/64 dev uplink nodad",
		"addr add fe80::2/64 dev uplink nodad")
	n.far.IP("link set eth0 up", "addr add 192.0.2.9/24 dev eth0", "addr add 2001:db8::9/64 dev eth0 nodad",
		"route add default via 192.0.2.1", "route add default via 2001:db8::1")
	n.configure("10.1.0.0/24", "fd00:1::/64")
	return n
}

func batch(t *testing.T, commands []string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), testenv.Tool(t, "ip"), append(args, "-batch", "-")...)
	cmd.Stdin = strings.NewReader(strings.Join(commands, "\n"))
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	return string(out)
}

func (n *node) ip(commands ...string) string {
	n.t.Helper()
	return batch(n.t, commands)
}

// configure makes the conflist for Pod CIDRs, in the order of an agent.
func (n *node) configure(podCIDRs ...string) {
	n.t.Helper()
	n.podCIDRs, n.network.Subnets = nil, nil
	for _, text := range podCIDRs {
		n.podCIDRs = append(n.podCIDRs, netip.MustParsePrefix(text))
		n.network.Subnets = append(n.network.Subnets, install.Subnet{Prefix: netip.MustParsePrefix(text)})
	}
	text := map[string]string{"bridge": install.BridgeTemplate, "ptp": install.PTPTemplate}[n.kind]
	template, err := install.ParseTemplate(n.edit.Replace(text))
	require.NoError(n.t, err)
	n.conflist, err = template.Render(n.network)
	require.NoError(n.t, err)
	if n.keeper != nil {
		n.keeper.SetPodCIDRs(n.podCIDRs, n.engine.Trigger)
		n.settle()
		n.keeper.SetConflist(n.conflist, n.podCIDRs)
	}
}

// withKeys adds keys to the plugin.
func (n *node) withKeys(keys string) {
	n.edit = strings.NewReplacer(`"ipam":`, keys+`, "ipam":`)
	n.configure("10.1.0.0/24", "fd00:1::/64")
}

// keep starts a new keeper, and returns after its first repairs.
func (n *node) keep() (stop func()) {
	n.t.Helper()
	return n.start(repair.NewKeeper(repair.Config{Network: "pods", Bridge: n.network.Bridge}))
}

func (n *node) start(keeper *repair.Keeper) (stop func()) {
	n.t.Helper()
	keeper.SetConflist(n.conflist, n.podCIDRs)
	engine, err := reconcile.New(reconcile.Options{Targets: keeper.Targets(), Resync: -1, Timeout: rig.Patience})
	require.NoError(n.t, err)
	n.keeper, n.engine = keeper, engine
	keeper.SetPodCIDRs(n.podCIDRs, engine.Trigger)
	end := rig.Background(n.t,
		func(ctx context.Context) error { return engine.Run(nl.WithView(ctx, n.view)) },
		func(ctx context.Context) error { return keeper.Watch(nl.WithView(ctx, n.view), engine.Trigger) })
	n.settle()
	return func() {
		end()
		n.keeper = nil
	}
}

func (n *node) settle() {
	n.t.Helper()
	rig.Settle(n.t, n.engine)
}

// findings returns the code and the subject of each finding.
func (n *node) findings() (all []string) {
	for _, f := range n.keeper.Findings(n.t.Context()) {
		all = append(all, f.Code+" "+f.Subject)
	}
	return all
}

func (n *node) newPod(id string) *pod {
	n.t.Helper()
	ns, err := cnitest.CreateNamespace("/run/netns", id)
	require.NoError(n.t, err)
	n.t.Cleanup(func() { _ = ns.Remove() })
	return &pod{Host: rig.HostOf(n.t, ns), id: id, port: netif.HostName(id, "eth0")}
}

// runtime returns a runtime with the real plugins, and the conflist.
func (n *node) runtime() (chain.Runner, *chain.List) {
	n.t.Helper()
	type request = cni.Request[json.RawMessage]
	nothing := func(context.Context, *request) error { return nil }
	hook := cni.Plugin[json.RawMessage]{
		Add: func(_ context.Context, r *request) (*cni.Result, error) {
			n.notify()
			return r.PrevResult, nil
		},
		Del: nothing, Check: nothing, Status: nothing, GC: nothing,
	}
	b, p := bridge.Plugin(), ptp.Plugin()
	b.Delegates = cni.Builtin{"cnikit-ipam": plugin.Plugin().Handler(), "hook": hook.Handler()}
	p.Delegates = b.Delegates
	list, err := chain.Parse(n.conflist)
	require.NoError(n.t, err)
	plugins := cni.Builtin{"cnikit-bridge": b.Handler(), "cnikit-ptp": p.Handler()}
	return chain.Runner{Executor: plugins, CacheDir: "/run/cache"}, list
}

func (p *pod) attachment() chain.Attachment {
	return chain.Attachment{ContainerID: p.id, NetNS: p.Path(), IfName: "eth0"}
}

func (n *node) attach(id string) *pod {
	n.t.Helper()
	p := n.newPod(id)
	runner, list := n.runtime()
	result, err := runner.Add(n.t.Context(), list, p.attachment())
	require.NoError(n.t, err)
	for _, ip := range result.IPs {
		p.Addrs = append(p.Addrs, ip.Address.Addr())
	}
	return p
}

func (n *node) check(p *pod) error {
	runner, list := n.runtime()
	return runner.Check(n.t.Context(), list, p.attachment())
}

// reach waits until a pod reaches all addresses of others.
func (n *node) reach(from *pod, others ...*pod) {
	n.t.Helper()
	for _, other := range others {
		from.Reach(other.Addrs...)
	}
}

// sourceAt returns the source with which a datagram of a pod arrives at an address of another pod.
func (n *node) sourceAt(from, to *pod, addr netip.Addr) netip.Addr {
	n.t.Helper()
	var server, client *net.UDPConn
	to.In(func() (err error) {
		server, err = net.ListenUDP("udp", net.UDPAddrFromAddrPort(netip.AddrPortFrom(addr, 0)))
		return err
	})
	defer server.Close()
	from.In(func() (err error) {
		client, err = net.DialUDP("udp", nil, server.LocalAddr().(*net.UDPAddr))
		return err
	})
	defer client.Close()
	_, err := client.Write([]byte("?"))
	require.NoError(n.t, err)
	require.NoError(n.t, server.SetReadDeadline(time.Now().Add(rig.Patience)))
	_, source, err := server.ReadFromUDPAddrPort(make([]byte, 1))
	require.NoError(n.t, err)
	return source.Addr().Unmap()
}

func (n *node) link(name string) netif.Link {
	n.t.Helper()
	link, err := n.host.Link(name)
	require.NoError(n.t, err)
	return link
}

// state returns the addresses and routes of the node.
func (n *node) state() string { return n.ip("addr show", "route show table all") }
