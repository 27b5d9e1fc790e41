package ifconfig_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/state"
)

// call runs a command of a plugin on the node.
func call(t *testing.T, node space, p cni.Plugin[config], command cni.Command, r *request) error {
	t.Helper()
	prev, err := r.PrevResult.Encode("1.1.0")
	require.NoError(t, err)
	return node.Do(func() error {
		_, err := p.Handler().Handle(t.Context(), cni.Invocation{
			Command: command, ContainerID: r.ContainerID, NetNS: r.NetNS.Path, IfName: r.IfName,
			Config: fmt.Appendf(nil, `{"cniVersion": "1.1.0", "name": "net", "type": %q, "prevResult": %s}`, p.Type, prev),
		})
		return err
	})
}

// Each of two routers reaches the container from an address that is not on the link. The answers need
// the default route of the interface at which the request arrived.
func TestSourceRoutingAnswersThroughBothInterfaces(t *testing.T) {
	t.Run("both networks have a default route", func(t *testing.T) { testSourceRouting(t, 2) })
	t.Run("only the first has one", func(t *testing.T) { testSourceRouting(t, 1) })
}

func testSourceRouting(t *testing.T, withDefaultRoute int) {
	pod, p := newSpace(t), netip.MustParsePrefix
	routers, requests := []space{newSpace(t), newSpace(t)}, make([]*request, 2)
	for n, router := range routers {
		r := attach(t, router, pod, netif.Veth{Name: "port", Peer: fmt.Sprint("net", n)})
		port, inside := router.Named("port"), pod.Named(r.IfName)
		require.NoError(t, port.AddAddresses(p("192.0.2.1/32"), p("2001:db8::1/128")))
		require.NoError(t, port.SetUp())
		for _, family := range [][3]string{{"10.%d.0.2/24", "10.%d.0.1", "0.0.0.0/0"}, {"fd0%d::2/64", "fd0%d::1", "::/0"}} {
			ip := cni.IP{Address: p(fmt.Sprintf(family[0], n)), Gateway: netip.MustParseAddr(fmt.Sprintf(family[1], n))}
			ip.Interface = new(int)
			*ip.Interface = 1
			r.PrevResult.IPs = append(r.PrevResult.IPs, ip)
			if n < withDefaultRoute {
				r.PrevResult.Routes = append(r.PrevResult.Routes, cni.Route{Dst: p(family[2])})
			}
			require.NoError(t, port.AddAddressesWith(netif.AddressOptions{OffLink: true},
				netip.PrefixFrom(ip.Gateway, ip.Address.Bits())))
		}
		require.NoError(t, ifconfig.Apply(inside, r.PrevResult))
		for _, ip := range r.PrevResult.IPs {
			source := map[bool]string{true: "192.0.2.1", false: "2001:db8::1"}[ip.Gateway.Is4()]
			router.routeFrom(t, "port", ip.Address.Masked(), source)
		}
		requests[n] = r
	}
	require.NoError(t, call(t, routers[1], sourceRouting(), cni.CommandAdd, requests[1]))
	require.NoError(t, call(t, routers[1], sourceRouting(), cni.CommandDel, requests[1]))
	routes, err := pod.Named("net1").Routes()
	require.NoError(t, err)
	require.False(t, slices.ContainsFunc(routes, func(r netif.Route) bool { return r.Priority == lastResort }), routes)

	require.NoError(t, call(t, routers[1], sourceRouting(), cni.CommandAdd, requests[1]))
	for n, router := range routers {
		for _, ip := range requests[n].PrevResult.IPs {
			_, err := router.ns.Ping(t.Context(), cnitest.Ping{To: ip.Address.Addr(), Timeout: cnitest.DefaultTimeout})
			require.NoError(t, err)
		}
	}
	require.NoError(t, call(t, routers[1], sourceRouting(), cni.CommandCheck, requests[1]))

	require.NoError(t, pod.Named("net1").SetDown())
	pod.rename(t, "net1", "renamed0")
	require.ErrorIs(t, call(t, routers[1], sourceRouting(), cni.CommandCheck, requests[1]), netif.ErrNotFound)
	require.NoError(t, call(t, routers[1], sourceRouting(), cni.CommandDel, requests[1]))
	left, err := pod.Rules()
	require.NoError(t, err)
	require.Len(t, left, 5, "the kernel's own")
}

func TestFailedAddIsUndone(t *testing.T) {
	node, pod := newSpace(t), newSpace(t)
	r := attach(t, node, pod, netif.Veth{Name: "port", Peer: "eth0"})
	queueLength := func() int {
		link, err := pod.nl.Link("eth0")
		require.NoError(t, err)
		return link.Attrs().TxQLen
	}
	before := queueLength()

	failing, late := sourceRouting(), errors.New("late")
	failing.Add = func(_ context.Context, r *request) (*cni.Result, error) {
		require.NoError(t, ifconfig.InContainer(r, func(_ *netif.Namespace, i netif.Interface) error {
			return i.SetMTU(1400)
		}))
		require.NoError(t, lengthenQueue(r))
		require.Equal(t, 5000, queueLength())
		return nil, late
	}
	require.ErrorIs(t, call(t, node, failing, cni.CommandAdd, r), late)
	link, err := pod.Link("eth0")
	require.NoError(t, err)
	require.Equal(t, 1500, link.MTU)
	require.Equal(t, before, queueLength())
}

// One Release function serves DEL and GC, which does not have a namespace.
func TestReleaseOfStateInGC(t *testing.T) {
	node, pod, dir := newSpace(t), newSpace(t), t.TempDir()
	store := func(r *request) *state.Store[config] {
		return state.Of(r, state.Options[config]{Dir: dir, Release: func(context.Context, cni.Attachment, config) error {
			if _, err := ifconfig.HostEnd(r, node.Namespace); !errors.Is(err, netif.ErrNotFound) || !r.NetNS.Gone {
				return fmt.Errorf("the attachment does not count as gone: %w", err)
			}
			return ifconfig.InContainer(r, func(*netif.Namespace, netif.Interface) error { return errors.New("called") })
		}})
	}
	p := sourceRouting()
	p.Add = func(_ context.Context, r *request) (*cni.Result, error) { return r.PrevResult, store(r).Save(config{}) }
	p.GC = func(ctx context.Context, r *request) error { return store(r).Sweep(ctx) }
	r := attach(t, node, pod, netif.Veth{Name: "port", Peer: "eth0"})
	for _, inherited := range []string{"", pod.path} {
		require.NoError(t, call(t, node, p, cni.CommandAdd, r))
		_, err := p.Handler().Handle(t.Context(), cni.Invocation{
			Command: cni.CommandGC, NetNS: inherited, IfName: "eth0",
			Config: []byte(`{"cniVersion": "1.1.0", "name": "net", "cni.dev/valid-attachments": []}`),
		})
		require.NoError(t, err)
		left, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Empty(t, left)
	}
}
