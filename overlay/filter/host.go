package filter

import (
	"cmp"
	"context"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/internal/hostfirewall"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// hostFacts are the properties of the host that the rules depend on.
type hostFacts struct {
	hostfirewall.TunnelNeeds
	sources         []sourceRoute
	masqueradedNode netip.Addr // see tableConfig
	revision        int        // counts the changes after the first check
}

// sourceAddresses returns the addresses that the rules name as sources.
func (h hostFacts) sourceAddresses() (addrs []netip.Addr) {
	for _, route := range h.sources {
		if route.Source.IsValid() {
			addrs = append(addrs, route.Source)
		}
	}
	return addrs
}

// hostWatch polls for the [hostFacts]. We can't use events: iptables-legacy has none, and an nftables listener makes
// the kernel keep a message for each object in other programs' transactions.
type hostWatch struct {
	current atomic.Pointer[hostFacts] // nil before the first check

	mu                          sync.Mutex // orders the checks, and guards the rest
	cache                       firewall.Cache
	exits                       [2]hostnet.Exit // to the internet, at the last check of the routes
	due, firewallDue, routesDue time.Time
}

func (h *hostWatch) facts() hostFacts { return *cmp.Or(h.current.Load(), &hostFacts{}) }

const (
	tick         = time.Second
	hostInterval = 2 * time.Second
	restPerRoute = 5 * time.Millisecond // about 500 times the time to read it
)

// pollHost adapts the rules to the firewall and the routes of the host until ctx ends.
func (f *Backend) pollHost(ctx context.Context, trigger func(...reconcile.Target)) error {
	poll := func(ctx context.Context) error {
		for wait.Tick(ctx, hostInterval) {
			if f.checkHost() {
				f.wantRules()
			}
		}
		return nil
	}

	if !f.accepts {
		return poll(ctx)
	}
	return wait.Together(ctx, poll, func(ctx context.Context) error { return f.forwarding.Watch(ctx, trigger) })
}

// firstHostCheck reads the facts before the first rules are written, so that a restart does not change the rules.
func (f *Backend) firstHostCheck() {
	if f.host.current.Load() == nil && f.checkHost() {
		f.wantRules()
	}
}

// checkHost refreshes the facts, and reports whether they have changed since an earlier check. After an error they stay
// as they are.
func (f *Backend) checkHost() bool {
	h := &f.host
	h.mu.Lock()
	defer h.mu.Unlock()

	n, now := f.cluster.Nodes(), time.Now()
	if n == nil || now.Before(h.due) {
		return false
	}
	h.due = now.Add(hostInterval * 3 / 4)

	before := h.facts()
	found := before
	if f.tracking == TrackAlways {
		found.Arriving, found.Leaving = f.trackedBy, f.trackedBy
	}
	_ = hostnet.WithRoutes(f.netNS, func(r *hostnet.Routes) error { // the targets report a namespace that cannot be read
		if f.tracking == TrackWhenNeeded && !now.Before(h.firewallDue) {
			if needs, err := f.inspector.TunnelNeeds(&h.cache, n, r); err == nil {
				found.TunnelNeeds = needs
			}
			h.firewallDue = now.Add(h.cache.Rest)
		}
		if !f.config.keepSources {
			found.sources = h.refreshSources(n, r, f.leadsToPods, before.sources)
			found.masqueradedNode = f.unanswerableAddress(n, r)
		}
		return nil
	})

	sameTracking := (found.Arriving == "") == (before.Arriving == "") && (found.Leaving == "") == (before.Leaving == "")
	sameSources := slices.Equal(found.sources, before.sources) && found.masqueradedNode == before.masqueradedNode
	same := sameTracking && sameSources && found.Translated == before.Translated
	changed := !same && h.current.Load() != nil
	if changed {
		found.revision++
	}
	h.current.Store(&found)
	return changed
}

// unanswerableAddress returns the node's IPv4 address if remote pods cannot answer it: their replies bypass the tunnel,
// and a strict rp_filter on the uplink drops them.
func (f *Backend) unanswerableAddress(n *hostfirewall.Nodes, r *hostnet.Routes) netip.Addr {
	if f.translates || f.tunnel.device == "" {
		return netip.Addr{}
	}
	if !slices.ContainsFunc(r.LinksTo(n.TunnelSamples), r.HasStrictRPFilter) {
		return netip.Addr{}
	}
	return n.Self.Address(netip.IPv4Unspecified())
}

// refreshSources returns the source routes. It reads all routes again after a pause that grows with their number, or at
// once if the route to the internet has changed.
func (h *hostWatch) refreshSources(n *hostfirewall.Nodes, r *hostnet.Routes, inside linkTest, before []sourceRoute,
) []sourceRoute {
	exits := [2]hostnet.Exit{r.To(firewall.InternetAddress(true)), r.To(firewall.InternetAddress(false))} // IPv4, IPv6
	if exits == h.exits && time.Now().Before(h.routesDue) {
		return before
	}

	all, count, err := outward(r, n, inside)
	h.exits = exits
	h.routesDue = time.Now().Add(hostInterval + time.Duration(count)*restPerRoute)
	if err != nil {
		return before
	}
	return sourceRoutes(all)
}
