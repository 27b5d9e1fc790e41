package pair_test

import (
	"bytes"
	"errors"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/portmap"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func eachKind(t *testing.T, test func(*testing.T, *node)) {
	t.Parallel()
	for _, kind := range kinds {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			test(t, newNode(t, kind))
		})
	}
}

func TestTraffic(t *testing.T) {
	eachKind(t, func(t *testing.T, n *node) { testTraffic(t, n, newPod(t, 8080), newPod(t, 8081)) })
}

// testTraffic attaches two containers, and sends through masquerading and the port mapping of the first one.
func testTraffic(t *testing.T, n *node, a, b *pod) {
	world := n.uplink(t)
	for _, p := range []*pod{a, b} {
		require.NoError(t, n.run(cni.CommandAdd, p))
		require.NoError(t, n.run(cni.CommandCheck, p))
	}
	a.serve(t)
	world.serve(t)
	for _, way := range []struct {
		name       string
		from       space
		to, source string
	}{
		{"to another machine", a.space, "192.0.2.9:80", "192.0.2.1"},
		{"to another machine", a.space, "[2001:db8::9]:80", "2001:db8::1"},
		{"within the network", b.space, "10.1.0.2:80", "10.1.0.3"},
		{"within the network", b.space, "[fd00:1::2]:80", "fd00:1::3"},
		{"from the node", n.space, "127.0.0.1:8080", "10.1.0.1"},
		{"from the node", n.space, "192.0.2.1:8080", "192.0.2.1"},
		{"from the node", n.space, "[2001:db8::1]:8080", "2001:db8::1"},
		{"from another machine", world, "192.0.2.1:8080", "192.0.2.9"},
		{"from another machine", world, "[2001:db8::1]:8080", "2001:db8::9"},
		{"from a neighbour", b.space, "192.0.2.1:8080", "10.1.0.1"},
		{"from a neighbour", b.space, "[2001:db8::1]:8080", "fd00:1::1"},
		{"from itself", a.space, "192.0.2.1:8080", "10.1.0.1"},
		{"from itself", a.space, "[2001:db8::1]:8080", "fd00:1::1"},
	} {
		for _, network := range []string{"tcp", "udp"} {
			source, err := way.from.ask(network, way.to)
			require.NoError(t, err, "%s, %s %s", way.name, network, way.to)
			require.Equal(t, way.source, source, "%s, %s %s", way.name, network, way.to)
		}
	}
}

// TestAtOnce starts all ADDs of an empty node together, and then two DELs for every container but one.
func TestAtOnce(t *testing.T) {
	count := 6
	if testenv.Everything(t) {
		count = min(testenv.Scale(t, 24), 64)
	}
	eachKind(t, func(t *testing.T, n *node) {
		pods := make([]*pod, count)
		for i := range pods {
			pods[i] = newPod(t, 9000+i)
		}
		together := func(command cni.Command, pods []*pod) {
			var all sync.WaitGroup
			errs := make([]error, len(pods))
			for i, p := range pods {
				all.Go(func() { errs[i] = n.run(command, p) })
			}
			all.Wait()
			require.NoError(t, errors.Join(errs...), command)
		}
		together(cni.CommandAdd, pods)
		together(cni.CommandCheck, pods)
		together(cni.CommandDel, slices.Repeat(pods[1:], 2))
		require.NoError(t, n.run(cni.CommandCheck, pods[0]))
		require.NoError(t, n.run(cni.CommandDel, pods[0]))
		n.requireUnused(t)
	})
}

// requireUnused removes the plugins' tables, which fails or keeps them while they have elements, and requires a node
// without traces of containers.
func (n *node) requireUnused(t *testing.T) {
	t.Helper()
	require.NoError(t, n.Do(func() error { return errors.Join(portmap.Cleanup(), bridge.Cleanup(t.Context(), "cni0")) }))
	require.NotRegexp(t, `(?m)^(nft|lease|link veth)|cni0|10\.1\.0\.`, n.state(t).String())
}

// After a reboot, only the leases are left.
func TestDelAfterReboot(t *testing.T) {
	eachKind(t, func(t *testing.T, n *node) {
		require.NoError(t, n.run(cni.CommandAdd, newPod(t, 8080)))
		n.space = newSpace(t)
		require.Contains(t, n.state(t), "lease 10.1.0.2")
		require.NoError(t, n.run(cni.CommandDel, newPod(t, 8080)))
		require.Equal(t, newNode(t, n.kind).state(t), n.state(t))
	})
}

func TestUnknownLink(t *testing.T) {
	eachKind(t, func(t *testing.T, n *node) {
		n.keys = `, "link": "tap"`
		require.ErrorContains(t, n.run(cni.CommandAdd, newPod(t, 8080)),
			`link="tap": is not a supported link type; use "veth" or "netkit"`)
	})
}

func TestOnlyADDRefusesARouteWithSeveralGateways(t *testing.T) {
	eachKind(t, func(t *testing.T, n *node) {
		running, refused := newPod(t, 8080), newPod(t, 8081)
		require.NoError(t, n.call(n.kind, cni.CommandAdd, running))
		before := n.state(t, refused)

		for _, dst := range []string{"10.5.0.0/16", "10.1.0.0/24"} { // ptp has its own route to the subnet
			n.routes = `, {"dst": "` + dst + `", "gws": ["10.1.0.8", "10.1.0.9"]}`
			plugintest.RequireCode(t, n.call(n.kind, cni.CommandAdd, refused), cni.CodeInvalidConfig, "gws", "10.1.0.8", dst)
			require.Empty(t, before.Diff(n.state(t, refused)))
		}

		// An earlier release has repeated the key in its result.
		running.result = bytes.Replace(running.result, []byte(`"dst"`), []byte(`"gws": ["10.1.0.8"], "dst"`), 1)
		require.NoError(t, n.call(n.kind, cni.CommandCheck, running))
		n.keys = `, "prevResult": ` + string(running.result)
		require.NoError(t, n.call(n.kind, cni.CommandDel, running))
		n.requireUnused(t)
	})
}

// TestNetkit tests the pairs on a kernel that has them, and the errors on another one.
func TestNetkit(t *testing.T) {
	eachKind(t, func(t *testing.T, n *node) {
		const netkit = `, "link": "netkit", "mtu": 1400`
		n.keys = netkit
		a, b := newPod(t, 8080), newPod(t, 8081)
		before, status := n.state(t, a), n.run(cni.CommandStatus, a)
		require.Equal(t, testenv.Probe(testenv.Netkit) != nil, status != nil, "%v", status)
		if status != nil {
			for code, err := range map[cni.Code]error{
				cni.CodeNotAvailable: status, cni.CodeInvalidConfig: n.run(cni.CommandAdd, a),
			} {
				require.ErrorContains(t, err, `link="netkit": netkit needs Linux 6.7`)
				require.Equal(t, code, cni.AsError(err).Code)
			}
			require.Empty(t, before.Diff(n.state(t, a)))
			return
		}
		testTraffic(t, n, a, b)
		for name, s := range map[string]space{"eth0": a.space, netif.HostName(a.id(), "eth0"): n.space} {
			link, err := s.links.Link(name)
			require.NoError(t, err)
			require.Equal(t, []any{"netkit", 1400}, []any{link.Kind, link.MTU})
		}
		require.ErrorContains(t, n.run(cni.CommandAdd, newPod(t, a.port)), "is in use")
		if n.kind == "bridge" {
			n.keys = netkit + `, "args": {"cni": {"mac": "02:00:00:00:00:05"}}`
			chosen := newPod(t, 8082)
			require.NoError(t, n.run(cni.CommandAdd, chosen))
			require.Contains(t, string(chosen.result), "02:00:00:00:00:05")
		}

		n.keys = "" // the network changes back to veth
		require.NoError(t, n.run(cni.CommandCheck, a))
		require.NoError(t, n.run(cni.CommandDel, a))
		_, err := a.links.Link("eth0")
		require.ErrorIs(t, err, netif.ErrNotFound)
		n.keys = `, "cni.dev/valid-attachments": []`
		require.NoError(t, n.run(cni.CommandGC, b))
		n.requireUnused(t)
	})
}

// A node agent leaves a pair alone until it has had a carrier, because its ADD may still run.
func TestHadCarrier(t *testing.T) {
	node, pod := newSpace(t), newSpace(t)
	for name, netkit := range map[string]bool{"veth": false, "netkit": node.links.CheckNetkit() == nil} {
		_, _, err := node.links.CreateVeth(netif.Veth{Name: name, Peer: name, Netkit: netkit}, pod.links)
		require.NoError(t, err)
		var history []bool
		inside, end := pod.links.Named(name), node.links.Named(name)
		for _, step := range []func() error{inside.SetUp, end.SetUp, end.SetDown} {
			require.NoError(t, step())
			had, err := node.links.HadCarrier(name)
			require.NoError(t, err)
			history = append(history, had)
		}
		require.Equal(t, []bool{false, true, true}, history, name)
	}
	_, err := node.links.HadCarrier("absent")
	require.ErrorIs(t, err, netif.ErrNotFound)
}

func TestInGuests(t *testing.T) {
	modules := []string{
		"bridge", "veth", "nf_tables", "nft_chain_nat", "nft_ct", "nft_fib_inet", "nft_masq", "nft_nat",
		"nft_meta_bridge", "nf_conntrack_netlink",
	}
	for _, kernel := range guest.Kernels(t) {
		t.Run(kernel, func(t *testing.T) {
			t.Parallel()
			modules := modules
			if kernel == "6.1" || kernel == "6.12" { // their nf_tables needs it, but modules.dep does not list it
				modules = append([]string{"crc32c_generic"}, modules...)
			}
			guest.Test(t, "^Test(Netkit|HadCarrier|AddressOnNewerBridge|AnnouncementDoesNotReturn)$",
				guest.Options{Kernel: kernel, Modules: modules})
		})
	}
}
