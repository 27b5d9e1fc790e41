package vxlan

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// routes is the store of the backend's routes in the main table.
type routes struct {
	kernel *kernel
	size   int        // number of routes at the last observation
	buffer []nl.Route // reused by send

	// taken has the keys of foreign routes to pods. A replacement would affect the first route of a key, whoever owns it.
	taken map[routeKey]bool
}

type routeWrite = reconcile.Write[routeKey, route]

func routeStore(k *kernel) batch.Store[routeKey, route] {
	s := &routes{kernel: k}
	return batch.Store[routeKey, route]{Read: s.observe, Write: s.write}
}

// observe returns the backend's routes, each with the path MTU to its peer. It also updates the list of conflicting
// foreign routes from the same dump.
func (s *routes) observe(context.Context) (map[routeKey]route, error) {
	conn, err := s.kernel.connect()
	if err != nil {
		return nil, err
	}

	on := s.kernel.cachedLinks()
	if on.tunnel, on.mtu, err = s.kernel.device(conn); err != nil {
		return nil, err
	}
	if err := s.kernel.paths.lookUpPending(conn, on); err != nil {
		return nil, err
	}

	seen := make(map[routeKey]route, s.size)
	var last routeKey
	foreign, err := s.scan(conn, on, func(r *nl.Route) {
		key, have := keyOf(r), describeRoute(r, on)
		// Routes with the same key are adjacent. A dump may repeat a route, so an identical one is no duplicate.
		if key == last && seen[key] != have {
			have.Odd = twice
		}
		seen[key] = have
		last = key
	})
	if err != nil && !errors.Is(err, nl.ErrPartial) {
		return nil, err
	}

	// This can't run during the dump: a route lookup may hold the paths' lock while it waits for the connection.
	for key, have := range seen {
		if !have.Blackhole {
			have.PathMTU = s.kernel.routeMTU(key.prefix(), on.mtu)
			seen[key] = have
		}
	}

	s.size = len(seen)
	s.kernel.conflicts.Update(conn, s.kernel.pods, foreign, hostnet.AnyRoute)
	return seen, hostnet.Partial(err)
}

// scan passes the backend's routes to own, and returns the foreign routes that divert pod traffic.
func (s *routes) scan(conn netConn, on links, own func(*nl.Route)) (foreign []nl.Route, err error) {
	s.kernel.routesTouched.Store(false)
	s.taken = map[routeKey]bool{}

	err = hostnet.EachMainRoute(conn, func(r *nl.Route) {
		if s.ours(r, on) {
			own(r)
		} else if s.kernel.pods.TakesLocal(r, on.parent) || s.kernel.pods.TakesRemote(r, Metric(r.Dst)) {
			foreign = append(foreign, *r)
			s.taken[keyOf(r)] = true
		}
	})
	if err != nil {
		s.kernel.routesTouched.Store(true)
	}
	return foreign, err
}

// ours reports whether the backend owns a route. The route has the backend's protocol, and either leads to one
// of its devices or has its metric, as direct routes do. Our IPv6 metric is the kernel's default, so an IPv6 route that
// matches only by metric must also have a gateway, unless it is a pod range's blackhole.
func (s *routes) ours(r *nl.Route, on links) bool {
	if r.Protocol != s.kernel.config.RouteProtocol {
		return false
	}

	onTunnel := on.tunnel != 0 && (r.Link == on.tunnel || slices.Contains(r.Paths, on.tunnel))
	if onTunnel || slices.Contains(on.others, r.Link) || isBlackhole(r) {
		return true
	}
	if r.Metric == r.Protocol && r.Gateway.IsValid() {
		return true // left by overlay/routed before the network switched backends; it would bypass the tunnel
	}
	return r.Metric == Metric(r.Dst) && (r.Dst.Addr().Is4() || r.Gateway.IsValid())
}

// isBlackhole reports whether a route is like those for pod ranges.
func isBlackhole(r *nl.Route) bool {
	return r.Type == unix.RTN_BLACKHOLE && keyOf(r) == blackholeKey(r.Dst)
}

func keyOf(r *nl.Route) routeKey { return newRouteKey(r.Dst, r.Metric, r.TOS) }

// describeRoute converts a kernel route to the form of a wanted route.
func describeRoute(r *nl.Route, on links) route {
	if isBlackhole(r) {
		return route{Blackhole: true}
	}

	have := route{
		Via: ipOf(hostnet.NextHop(r)), Src: ipOf(r.Src), Direct: r.Link == on.parent && on.parent != 0,
		MTU: int32(r.MTU), DeviceMTU: int32(on.mtu),
	}

	odd := func(on bool, o routeFlaws) {
		if on {
			have.Odd |= o
		}
	}
	odd(r.Link != on.tunnel && r.Link != on.parent, onAnotherLink)
	odd(r.Link == on.tunnel && !r.OnLink && !r.Dst.IsSingleIP(), notOnLink)
	odd(r.Type != unix.RTN_UNICAST, notUnicast)
	odd(len(r.Paths) > 0, multipath)
	odd(r.Encapsulated, encapsulated)
	odd(r.Tuned, tuned)
	return have
}

// write adds new routes, which never replace another route, and replaces changed routes in one step.
func (s *routes) write(_ context.Context, writes []routeWrite) error {
	if writes[0].Op == reconcile.Remove {
		return s.remove(writes)
	}

	conn, on, err := s.kernel.requireDevice()
	if err != nil {
		return err
	}
	if err := s.kernel.paths.lookUpPending(conn, on); err != nil {
		return err
	}

	var added, changed []*routeWrite
	for i := range writes {
		switch w := &writes[i]; {
		case w.Desired.Direct && on.offLink:
			w.Err = fmt.Errorf("direct route to %v: the node's address is on a loopback or dummy interface, "+
				"which does not lead to the peer; use the tunnel",
				w.Key.prefix())
		case w.Observed == nil:
			added = append(added, w)
		default:
			changed = append(changed, w)
		}
	}

	s.send(conn, on, nl.Add, added)
	for _, w := range added {
		if errors.Is(w.Err, nl.ErrExists) {
			changed = append(changed, w)
			s.kernel.routesTouched.Store(true) // so that prepareReplace finds out who owns the existing route
		}
	}

	s.send(conn, on, nl.Set, s.prepareReplace(conn, on, changed))
	return nil
}

// prepareReplace returns the writes that may replace a route, and sets the error of the other writes.
func (s *routes) prepareReplace(conn netConn, on links, writes []*routeWrite) []*routeWrite {
	var err error
	own := map[routeKey]bool{}
	if len(writes) > 0 && (s.kernel.routesTouched.Load() || s.kernel.watchers.Load() == 0) {
		_, err = s.scan(conn, on, func(r *nl.Route) { own[keyOf(r)] = true })
	}

	return slices.DeleteFunc(writes, func(w *routeWrite) bool {
		exists := w.Err
		w.Err = err
		switch {
		case err != nil:
		case s.taken[w.Key]:
			w.Err = hostnet.RouteTaken(w.Key.prefix(), int(w.Key.Metric))
		case exists != nil && !own[w.Key]: // the dump may have missed a foreign route
			w.Err = exists
		case w.Observed != nil && w.Observed.Odd&^onAnotherLink != 0:
			w.Err = s.purge(conn, w.Key)
		}
		return w.Err != nil
	})
}

// purge deletes one of the backend's routes with a key that may have several. The request is not part of a batch,
// so that Watch receives its event and the next observation finds the other routes.
func (s *routes) purge(conn netConn, key routeKey) error {
	return conn.DelRoute(&netlink.Route{
		Dst: inet.IPNet(key.prefix()), Priority: int(key.Metric), Tos: int(key.TOS),
		Protocol: netlink.RouteProtocol(s.kernel.config.RouteProtocol), Scope: netlink.SCOPE_NOWHERE,
	})
}

// send writes the desired routes.
func (s *routes) send(conn netConn, on links, op nl.Op, writes []*routeWrite) {
	s.buffer = s.buffer[:0]
	for _, w := range writes {
		if w.Desired.Blackhole {
			s.buffer = append(s.buffer, s.kernel.blackhole(w.Key))
			continue
		}

		r := s.kernel.anyRoute(w.Key)
		r.Gateway, r.Src = w.Desired.Via.Addr(), w.Desired.Src.Addr()
		r.MTU = int(w.Desired.mtuOn(int32(on.mtu), s.kernel.routeMTU(r.Dst, on.mtu)))
		r.Link = on.parent
		if !w.Desired.Direct {
			r = hostnet.ThroughTunnel(r, on.tunnel)
		}
		s.buffer = append(s.buffer, r)
	}

	for i, err := range hostnet.SendRoutes(conn, op, s.buffer) {
		writes[i].Err = err
	}
}

// remove deletes routes in one batch, and sends another request for each key that was observed with several routes.
func (s *routes) remove(writes []routeWrite) error {
	conn, err := s.kernel.connect()
	if err != nil {
		return err
	}

	all := make([]nl.Route, len(writes))
	for i, w := range writes {
		all[i] = s.kernel.anyRoute(w.Key)
		if !all[i].Dst.IsSingleIP() { // the route to a tunnel IP has no gateway
			all[i].Gateway = w.Observed.Via.Addr()
		}
	}

	for i, err := range conn.WriteRoutes(nl.Delete, all) {
		if err == nil && writes[i].Observed.Odd == twice {
			err = s.purge(conn, writes[i].Key)
		}
		writes[i].Err = err
	}
	return nil
}

// anyRoute matches the backend's route of this key with any gateway and link.
func (k *kernel) anyRoute(key routeKey) nl.Route {
	return nl.Route{Dst: key.prefix(), Metric: int(key.Metric), TOS: int(key.TOS), Protocol: k.config.RouteProtocol}
}

func (k *kernel) blackhole(key routeKey) nl.Route {
	r := k.anyRoute(key)
	r.Type = unix.RTN_BLACKHOLE
	return r
}

// blockPodRanges adds the blackhole routes ahead of their target, which comes after the device. Other nodes send as
// soon as the device exists, and their packets for the pods from before a reboot would take the default route.
func (k *kernel) blockPodRanges(conn netConn) {
	for _, key := range blackholeKeys(k.config, k.pods.Self()) {
		_ = conn.WriteRoutes(nl.Add, []nl.Route{k.blackhole(key)}) // the target reports a failure
	}
}
