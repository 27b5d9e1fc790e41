package repair

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"net/netip"
	"slices"
	"sync/atomic"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/reconcile"
)

// unreachableRoutes is the target that keeps an unreachable route for each Pod CIDR. ptp routes only the IPs of running
// pods, and a bridge does not exist before the first one, so packets for a deleted pod would follow the default route.
//
// Its only key is the network's name. With a key for each route, the engine could hold back the deletion of a route
// that hides a network of the host.
type unreachableRoutes struct {
	opaque.Table[string, unreachableState]
	network  string
	podCIDRs atomic.Pointer[[]netip.Prefix]
	withheld atomic.Pointer[[]netip.Prefix] // the Pod CIDRs that got no route at the last read
}

// unreachableState is the desired or the observed state of a network's unreachable routes.
type unreachableState struct {
	routes []netip.Prefix

	// onLink has the networks and gateways of the host that overlap a Pod CIDR. It is only observed. ptp works in such
	// a Pod CIDR, and the host still reaches its neighbors there, so it gets no route.
	onLink []netip.Prefix

	withheldBefore []netip.Prefix // at the read before this one
}

// allowed returns those Pod CIDRs whose route would hide nothing of the host.
func (s unreachableState) allowed(podCIDRs []netip.Prefix) []netip.Prefix {
	return slices.DeleteFunc(slices.Clone(podCIDRs), func(cidr netip.Prefix) bool {
		return slices.ContainsFunc(s.onLink, cidr.Overlaps)
	})
}

// changesFor returns the routes that an observed state lacks for these Pod CIDRs, and those that have to go.
func (s unreachableState) changesFor(podCIDRs []netip.Prefix) (add, remove []netip.Prefix) {
	want := s.allowed(podCIDRs)
	return without(want, s.routes), without(s.routes, want)
}

// followsHost reports whether a route has to come or go only because the host has left or joined a network.
func followsHost(desired, observed unreachableState) bool {
	add, remove := observed.changesFor(desired.routes)
	return len(without(add, observed.withheldBefore)) == 0 && len(without(remove, desired.routes)) == 0
}

func (s unreachableState) String() string {
	if len(s.routes) == 0 {
		return "no routes"
	}
	return fmt.Sprint("routes to ", s.routes)
}

func newUnreachableRoutes(network string) *unreachableRoutes {
	u := &unreachableRoutes{network: network}
	u.podCIDRs.Store(new([]netip.Prefix))
	u.withheld.Store(new([]netip.Prefix))

	options := reconcile.TableOptions[string, unreachableState]{
		Phase: phase,
		Equal: func(desired, observed unreachableState) bool {
			add, remove := observed.changesFor(desired.routes)
			return len(add) == 0 && len(remove) == 0
		},
		Expected: followsHost,
	}
	u.Table = reconcile.NewTable("unreachable routes", unreachableStore{u}, options)
	return u
}

// want sets the Pod CIDRs, and reports whether the target needs a new observation.
func (u *unreachableRoutes) want(podCIDRs []netip.Prefix) bool {
	before := u.podCIDRs.Swap(&podCIDRs)
	u.Replace(map[string]unreachableState{u.network: {routes: podCIDRs}})
	return !slices.Equal(*before, podCIDRs)
}

// isOutdatedBy reports whether an event may concern one of the routes, or a network or gateway that it would hide. The
// events of starting pods and of other nodes' routes don't.
func (u *unreachableRoutes) isOutdatedBy(e nl.Event) bool {
	podCIDRs := *u.podCIDRs.Load()
	switch e.Kind {
	case nl.Overflow:
		return true
	case nl.RouteEvent:
		return !e.OtherTable && !e.Dst.IsSingleIP() && slices.ContainsFunc(podCIDRs, e.Dst.Overlaps)
	default:
		return false
	}
}

// unreachableProtocol marks our unreachable routes. It is not registered, and follows the defaults of the backends.
const unreachableProtocol = 157

// metric returns the metric of the routes. It is so high that a leftover loses against the routes of the backends, and
// against flannel's demoted ones. A route has no alias, so the low bits tell the networks of one host apart.
func (u *unreachableRoutes) metric() int {
	return 1<<30 + int(crc32.ChecksumIEEE([]byte(u.network))%(1<<24))
}

// read returns the state of the kernel, as far as it concerns these Pod CIDRs.
func (u *unreachableRoutes) read(podCIDRs []netip.Prefix) (unreachableState, error) {
	has, err := readUnreachable(u.metric(), podCIDRs)
	if err != nil {
		return has, err
	}

	withheld := without(podCIDRs, has.allowed(podCIDRs))
	has.withheldBefore = *u.withheld.Swap(&withheld)
	return has, nil
}

// converge gives these Pod CIDRs their routes, and deletes the network's other ones.
func (u *unreachableRoutes) converge(podCIDRs []netip.Prefix) error {
	has, err := u.read(podCIDRs)
	if err != nil {
		return err
	}

	add, remove := has.changesFor(podCIDRs)
	return writeUnreachable(u.metric(), add, remove)
}

// unreachableStore reads and changes the routes in the kernel.
type unreachableStore struct{ *unreachableRoutes }

// Observe implements [reconcile.Store].
func (s unreachableStore) Observe(context.Context) (map[string]unreachableState, error) {
	has, err := s.read(*s.podCIDRs.Load())
	if errors.Is(err, nl.ErrPartial) {
		err = fmt.Errorf("%w: %w", reconcile.ErrPartial, err)
	}
	return map[string]unreachableState{s.network: has}, err
}

// Apply implements [reconcile.Store].
func (s unreachableStore) Apply(_ context.Context, _ string, desired unreachableState, _ *unreachableState) error {
	return s.converge(desired.routes)
}

// Delete implements [reconcile.Store]. The key is always desired.
func (unreachableStore) Delete(context.Context, string, unreachableState) error { return nil }
