package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/reconcile"
)

// routedPods is the target that keeps the host-side links of ptp pods as the plugin created them. Its only key is the
// network's name.
type routedPods struct {
	opaque.Table[string, faults]
	network      string
	addrs        atomic.Pointer[addressing]
	unrepairable atomic.Pointer[reconcile.Finding] // the first pod whose routes cannot be restored

	mu      sync.Mutex
	known   map[int]routedPod // by ifindex
	knownBy *addressing       // with which known was computed
}

// faults describes the damaged links; it is empty without any.
type faults string

// onlyARP stands for links that lack nothing but the address of [netif.Interface.AnswerARP]. That is no drift, because
// a link outlives the upgrade from a release whose plugin did not add it.
const onlyARP faults = "some links would not answer ARP with arp_ignore=2"

func newRoutedPods(network string) *routedPods {
	r := &routedPods{network: network}
	r.addrs.Store(&addressing{})
	r.Table = reconcile.NewTable("links of pods", routedStore{r}, reconcile.TableOptions[string, faults]{
		Phase:  phase,
		Format: func(network string, f faults) string { return network + ": " + cmp.Or(string(f), "healthy") },

		Expected: func(_, observed faults) bool { return observed == onlyARP },
	})
	return r
}

// want sets the addressing, and reports whether the target needs a new observation.
func (r *routedPods) want(addrs *addressing) bool {
	changed := !reflect.DeepEqual(addrs, r.addrs.Load())
	if changed {
		r.addrs.Store(addrs)
	}
	r.Replace(map[string]faults{r.network: ""})
	return changed
}

func (r *routedPods) findings() reconcile.Findings {
	if f := r.unrepairable.Load(); f != nil {
		return reconcile.Findings{*f}
	}
	return nil
}

// A damage has the differences between a pod's host-side link and the result of its ADD.
type damage struct {
	link netif.Link
	pod  routedPod

	missingGateways, missingRoutes []netip.Prefix
	formerGateways, formerRoutes   []netip.Prefix // of ranges that the node no longer has
	noLinkLocal, noForwarding      bool

	unanswered []netip.Prefix // the gateways that need [netif.Interface.AnswerARP], with the lengths of their subnets
}

// String is empty if the link is intact, apart from d.unanswered.
func (d damage) String() string {
	var all []string
	note := func(fault bool, text string) {
		if fault {
			all = append(all, text)
		}
	}
	list := func(text string, prefixes []netip.Prefix) {
		if len(prefixes) > 0 {
			all = append(all, fmt.Sprint(text, prefixes))
		}
	}

	note(!d.link.Up, "is down")
	list("lacks the gateway addresses ", d.missingGateways)
	list("lacks the routes to ", d.missingRoutes)
	note(d.noLinkLocal, "lacks an IPv6 link-local address")
	note(d.noForwarding, "does not forward")
	list("has addresses or routes of a former range, ", slices.Concat(d.formerGateways, d.formerRoutes))
	return strings.Join(all, " and ")
}

// findDamage returns the damaged links. Without the node's lock it may report the state in the middle of an ADD.
func (r *routedPods) findDamage(ctx context.Context, host *netif.Namespace) (damaged []damage, _ error) {
	r.mu.Lock()
	defer r.mu.Unlock()

	links, err := r.podLinks(ctx, host)
	if err != nil {
		return nil, err
	}
	if len(links) == 0 {
		r.known = nil
		r.unrepairable.Store(nil)
		return nil, nil
	}

	node, err := readNode(ctx, links)
	if err != nil {
		return nil, err
	}

	addrs := r.addrs.Load()
	if addrs != r.knownBy {
		r.known, r.knownBy = nil, addrs
	}
	leases := sync.OnceValues(func() (leases, error) { return addrs.readLeases(ctx, r.network) })

	var unknown *reconcile.Finding
	known := make(map[int]routedPod, len(links))
	for _, link := range links {
		pod := r.known[link.Index]
		if pod.alias != link.Alias || pod.ambiguity != nil || len(pod.addresses) == 0 {
			pod, err = addrs.identifyPod(host, link, node, leases)
			if err = unlessGone(host, link, err); err != nil {
				return nil, err
			}
		}
		known[link.Index] = pod

		if pod.ambiguity != nil && unknown == nil && isAlive(host, link) {
			unknown = &reconcile.Finding{
				Code: codes.PodAddressUnknown, Subject: link.Name,
				Message: fmt.Sprintf("%s: lacks a route to its pod, whose address is unknown: %v", link.Name, pod.ambiguity),
				Fix:     "recreate the pod",
			}
		}

		d := compareLink(link, pod, node, addrs)
		needsRepair := d.String() != "" || len(d.unanswered) > 0
		if needsRepair && isAlive(host, link) {
			damaged = append(damaged, d)
		}
	}

	r.known = known
	r.unrepairable.Store(unknown)
	return damaged, nil
}

// podLinks returns the pods' host-side links. A link that has never had a carrier belongs to an unfinished ADD, which
// does not hold the lock while it waits for rules and hooks.
func (r *routedPods) podLinks(ctx context.Context, host *netif.Namespace) (pods []netif.Link, _ error) {
	links, err := host.Snapshot(ctx)
	if err != nil {
		return nil, err
	}

	pods = make([]netif.Link, 0, len(links))
	for _, link := range links {
		owner, _ := netif.ParseOwner(link.Alias)
		if owner.Plugin != pair.PTP || owner.Network != r.network || !link.Paired() || link.Master != 0 {
			continue
		}

		attached := link.Carrier
		if !attached {
			attached, err = host.HadCarrier(link.Name)
		}
		if err = unlessGone(host, link, err); err != nil {
			return nil, err
		}
		if attached {
			pods = append(pods, link)
		}
	}
	return pods, nil
}

// compareLink returns what a pod's host-side link lacks, and what it still has from former ranges.
func compareLink(link netif.Link, pod routedPod, node nodeState, addrs *addressing) damage {
	d := damage{link: link, pod: pod}
	has := node.links[link.Index]

	var kept []netip.Prefix
	for _, a := range pod.addresses {
		if addrs.isFormer(a.ip.Addr()) {
			continue
		}

		kept = append(kept, a.gateways...)
		if !slices.Contains(has.routes, a.ip) {
			d.missingRoutes = append(d.missingRoutes, a.ip)
		}
		if isIPv6(a.ip) {
			// The kernel makes the link-local address when the link begins to run.
			d.noLinkLocal = link.Running && !slices.ContainsFunc(has.addrs, isLinkLocal)
			d.noForwarding = d.noForwarding || !node.forwardsIPv6
		} else {
			d.noForwarding = d.noForwarding || !has.forwards
			d.unanswered = append(d.unanswered, addrs.unansweredGateways(a, has.addrs)...)
		}
	}
	d.missingGateways = without(kept, has.addrs)

	for _, a := range pod.addresses {
		if addrs.isFormer(a.ip.Addr()) {
			d.formerGateways = append(d.formerGateways, withAnyLength(without(a.gateways, kept), has.addrs)...)
			d.formerRoutes = append(d.formerRoutes, among([]netip.Prefix{a.ip}, has.routes)...)
		}
	}
	return d
}

// withAnyLength returns those addresses of a link that are among the gateways, whatever their prefix length.
func withAnyLength(gateways, has []netip.Prefix) []netip.Prefix {
	return slices.DeleteFunc(slices.Clone(has), func(p netip.Prefix) bool {
		return !slices.Contains(gateways, hostPrefix(p.Addr()))
	})
}

func isLinkLocal(p netip.Prefix) bool { return pair.LinkLocal(p.Addr()) }

// isAlive is false for a link that a DEL has removed, or that the kernel is about to remove with its namespace.
func isAlive(host *netif.Namespace, link netif.Link) bool {
	orphaned, err := host.On(link).Orphaned()
	return err == nil && !orphaned
}

// unlessGone drops the error if the link's pod has been deleted meanwhile.
func unlessGone(host *netif.Namespace, link netif.Link, err error) error {
	if err == nil || errors.Is(err, netif.ErrNotFound) || !isAlive(host, link) {
		return nil
	}
	return err
}

// repair continues after errors. The caller holds the node's lock.
func (d damage) repair(host *netif.Namespace) error {
	end := host.On(d.link)
	if !d.link.Up { // first: the kernel refuses routes through a link that is down
		if err := end.SetUp(); err != nil {
			return err
		}
	}

	errs := []error{end.DeleteRoutes(routesTo(d.formerRoutes)...), end.DeleteAddresses(d.formerGateways...)}
	errs = append(errs, end.AddAddresses(d.missingGateways...))
	for _, gateway := range d.unanswered {
		errs = append(errs, end.AnswerARP(gateway.Addr(), gateway.Masked()))
	}
	errs = append(errs, end.AddRoutes(routesTo(d.missingRoutes)...))
	if d.noLinkLocal {
		errs = append(errs, restoreLinkLocal(host, d.link.Name, d.pod.ips()))
	}
	if d.noForwarding && slices.ContainsFunc(d.pod.ips(), func(p netip.Prefix) bool { return !isIPv6(p) }) {
		errs = append(errs, host.ForwardFrom(d.link.Name))
	}
	return errors.Join(errs...)
}

func routesTo(destinations []netip.Prefix) (routes []netif.Route) {
	for _, dst := range destinations {
		routes = append(routes, netif.Route{Dst: dst})
	}
	return routes
}

// routedStore reads and changes the links in the kernel.
type routedStore struct{ *routedPods }

// Observe implements [reconcile.Store]. It confirms a fault under the node's lock, because an ADD may be at work.
func (s routedStore) Observe(ctx context.Context) (map[string]faults, error) {
	host, err := netif.Current()
	if err != nil {
		return nil, err
	}
	defer host.Close()

	damaged, err := s.findDamage(ctx, host)
	if err == nil && len(damaged) > 0 {
		err = s.withNodeLock(ctx, func(_ *netif.Namespace, confirmed []damage) error {
			damaged = confirmed
			return nil
		})
	}

	return map[string]faults{s.network: summarize(damaged)}, err
}

// summarize describes the first of the damaged links.
func summarize(damaged []damage) faults {
	if len(damaged) == 0 {
		return ""
	}

	broken := slices.DeleteFunc(slices.Clone(damaged), func(d damage) bool { return d.String() == "" })
	if len(broken) == 0 {
		return onlyARP
	}
	return faults(fmt.Sprintf("%s %s (damaged links: %d)", broken[0].link.Name, broken[0], len(broken)))
}

// withNodeLock calls fn with the damaged links, while ADDs wait.
func (s routedStore) withNodeLock(ctx context.Context, fn func(*netif.Namespace, []damage) error) error {
	host, release, err := lockHost(ctx)
	if err != nil {
		return err
	}
	defer release()

	damaged, err := s.findDamage(uncached(ctx), host)
	if err != nil {
		return err
	}
	return fn(host, damaged)
}

// Apply implements [reconcile.Store].
func (s routedStore) Apply(ctx context.Context, _ string, _ faults, _ *faults) error {
	var unforwarded []netip.Prefix
	err := s.withNodeLock(ctx, func(host *netif.Namespace, damaged []damage) error {
		var errs []error
		for _, d := range damaged {
			if err := unlessGone(host, d.link, d.repair(host)); err != nil {
				errs = append(errs, fmt.Errorf("%s %s: %w", d.link.Name, d, err))
			}
			if d.noForwarding {
				unforwarded = append(unforwarded, d.pod.ips()...)
			}
		}

		if len(errs) > 1 {
			return fmt.Errorf("%d links are still damaged: %w", len(errs), errs[0])
		}
		return errors.Join(errs...)
	})

	return errors.Join(err, enableForwarding(ctx, unforwarded))
}

// enableForwarding takes the node's lock itself, so the caller must not hold it.
func enableForwarding(ctx context.Context, addrs []netip.Prefix) error {
	host, err := netif.Current()
	if err != nil {
		return err
	}
	defer host.Close()
	return host.EnableForwarding(ctx, addrs...)
}

// Delete implements [reconcile.Store]. The key is always desired.
func (routedStore) Delete(context.Context, string, faults) error { return nil }
