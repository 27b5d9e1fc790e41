package overlaytest

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

const routerProtocol = 156

// A hop is a key with more fields than the kernel's: routes to one prefix replace each other.
type hop struct {
	to  netip.Prefix
	via netip.Addr
}

func (h hop) route() *netlink.Route {
	return &netlink.Route{Dst: inet.IPNet(h.to), Gw: h.via.AsSlice(), Protocol: routerProtocol, Priority: routerProtocol}
}

// A router is a sound backend for IPv4 whose steps a fault can replace. Unlike a subject it does not watch the kernel,
// so nothing repairs its mistakes.
type router struct {
	*reconcile.Table[hop, bool]
	accept  func(map[hop]bool) error // before Replace
	observe func() (map[hop]bool, error)
	apply   func(hop) error
	remove  func(hop) error
	watch   func(context.Context) error
}

func newRouter() *router {
	r := &router{
		accept: func(map[hop]bool) error { return nil }, observe: listHops, apply: addHop, remove: deleteHop,
		watch: func(ctx context.Context) error { <-ctx.Done(); return nil },
	}
	r.Table = reconcile.NewTable("routes", r, reconcile.TableOptions[hop, bool]{})
	return r
}

func (r *router) Describe() overlay.Description                         { return overlay.Description{} }
func (r *router) Overhead() int                                         { return 0 }
func (r *router) Targets() []reconcile.Target                           { return []reconcile.Target{r.Table} }
func (r *router) Observe(context.Context) (map[hop]bool, error)         { return r.observe() }
func (r *router) Apply(_ context.Context, h hop, _ bool, _ *bool) error { return r.apply(h) }
func (r *router) Delete(_ context.Context, h hop, _ bool) error         { return r.remove(h) }

func (r *router) Watch(ctx context.Context, _ func(...reconcile.Target)) error { return r.watch(ctx) }

func (r *router) SetTopology(t overlay.Topology) error {
	hops := map[hop]bool{}
	for _, p := range t.Peers {
		for _, cidr := range p.PodCIDRs {
			hops[hop{cidr, p.Underlay}] = true
		}
	}
	if err := r.accept(hops); err != nil {
		return err
	}
	r.Replace(hops)
	return nil
}

func (r *router) Cleanup(context.Context) error {
	hops, err := r.observe()
	for h := range hops {
		err = errors.Join(err, r.remove(h))
	}
	return err
}

func listHops() (map[hop]bool, error) {
	own := &netlink.Route{Protocol: routerProtocol}
	routes, err := netlink.RouteListFiltered(netlink.FAMILY_V4, own, netlink.RT_FILTER_PROTOCOL)
	hops := map[hop]bool{}
	for _, r := range routes {
		via, _ := netip.AddrFromSlice(r.Gw)
		hops[hop{netip.MustParsePrefix(r.Dst.String()), via}] = true
	}
	return hops, err
}

func addHop(h hop) error { return netlink.RouteReplace(h.route()) }

func deleteHop(h hop) error {
	if err := netlink.RouteDel(h.route()); !errors.Is(err, syscall.ESRCH) {
		return err
	}
	return nil
}

type routerFault struct {
	name, fails, says string
	do                func(*router)
}

func routerFaults() []routerFault {
	const packets, leaves = "packets/pass between IPv4 nodes", "peer/is removed after it leaves"
	return []routerFault{
		{"deletes the new route with the old key", "peer/is reached at a new address", "ping 10.1.2.2", func(r *router) {
			r.remove = func(h hop) error { return deleteHop(hop{to: h.to}) }
		}},
		{"deletes only what it has observed", leaves, "+ route ipv4 10.1.3.0/25", func(r *router) {
			var seen map[hop]bool
			r.observe = func() (hops map[hop]bool, err error) {
				seen, err = listHops()
				return maps.Clone(seen), err
			}
			r.remove = func(h hop) error {
				if !seen[h] {
					return nil
				}
				return deleteHop(h)
			}
		}},
		{"observes another form than it applies", packets, "next resync", func(r *router) {
			r.observe = func() (map[hop]bool, error) { return nil, nil }
		}},
		{"stops watching when a peer leaves", leaves, "Watch has failed", func(r *router) {
			ctx, fail := context.WithCancel(context.Background())
			r.remove = func(h hop) error { fail(); return deleteHop(h) }
			r.watch = func(running context.Context) error {
				defer context.AfterFunc(running, fail)()
				<-ctx.Done()
				return errors.New("unexpected event")
			}
		}},
		{"assumes eth0", packets, "ping 10.1.2.2", func(r *router) {
			r.apply = func(h hop) error {
				if _, err := netlink.LinkByName("eth0"); err != nil {
					return nil // an error would keep the case waiting
				}
				return addHop(h)
			}
		}},
		{"assumes /24", "peer/takes over a Pod CIDR", "send from the pod", func(r *router) {
			r.apply = func(h hop) error { return addHop(hop{netip.PrefixFrom(h.to.Addr(), 24).Masked(), h.via}) }
		}},
		{"writes in SetTopology", "plan/does not write", "+ route ipv4 10.1.2.0/25", func(r *router) {
			r.accept = func(hops map[hop]bool) error {
				return each(slices.Collect(maps.Keys(hops)), func(h *hop) error { return addHop(*h) })
			}
		}},
		{"drops the errors of Apply", "errors/of a write reach the engine", "+ {", func(r *router) {
			r.apply = func(h hop) error { _ = addHop(h); return nil }
		}},
		{"cannot delete an absent route", "errors/not for deleting what is absent", "no such process", func(r *router) {
			r.remove = func(h hop) error { return netlink.RouteDel(h.route()) }
		}},
		{"drops the errors of Delete", "errors/of Cleanup are returned", "returned nil", func(r *router) {
			r.remove = func(h hop) error { _ = deleteHop(h); return nil }
		}},
	}
}

func TestABackendThatLeavesDriftToTheResyncPasses(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	Backend(t, BackendOptions{OnlyIPv4: true}, func(*testing.T, Host) overlay.Backend { return newRouter() })
}

func TestTheKitDoesNotHelpABackend(t *testing.T) {
	cnitest.Need(t, "bridge", "veth")
	t.Parallel()
	rules := backendRules()
	for _, fault := range routerFaults() {
		t.Run(fault.name, func(t *testing.T) {
			t.Parallel()
			rule := rules[slices.IndexFunc(rules, func(r backendRule) bool { return r.name == fault.fails })]
			mustFail(t, fault.says, func(e caseEnv) {
				rule.run(e, BackendOptions{OnlyIPv4: true}, func(Host) overlay.Backend {
					r := newRouter()
					fault.do(r)
					return r
				})
			})
		})
	}
}

// unstable has no description, and a new target on each call.
type unstable struct{ *router }

func (unstable) Targets() []reconcile.Target {
	other := newRouter()
	other.observe = func() (map[hop]bool, error) { return nil, nil }
	other.Replace(nil)
	return other.Targets()
}

func TestTargetsAreCheckedWithoutADescription(t *testing.T) {
	cnitest.Need(t, "bridge", "veth")
	mustFail(t, "targets on each call", func(e caseEnv) {
		checkTargets(newNetwork(e, []family{ipv4}, func(Host) overlay.Backend { return unstable{newRouter()} }))
	})
}

func TestARefusedTopologyIsNotDeliveredAgain(t *testing.T) {
	cnitest.Need(t, "bridge", "veth")
	calls := 0
	n := newNetwork(caseEnv{t, patience}, []family{ipv4}, nil).node()
	a := newAgent(n, func(Host) overlay.Backend {
		r := newRouter()
		r.accept = func(map[hop]bool) error { calls++; return errors.New("not yet") }
		return r
	})
	for range 2 {
		a.deliver(n.topology([]overlay.Node{n.listing()}))
	}
	require.Equal(t, 1, calls)
	require.ErrorContains(t, a.unsettled(), "not yet")
}
