package filter

import (
	"cmp"
	"context"
	"encoding/binary"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// hostFacts are the properties of the host that the rules depend on.
type hostFacts struct {
	tunnelNeeds
	sources         []sourceRoute
	masqueradedNode netip.Addr // see tableConfig
	revision        int        // counts the changes after the first check
}

// tunnelNeeds says what the host's own rules do with tunnel packets.
type tunnelNeeds struct {
	arriving, leaving string // why tunnel packets in that direction are tracked; "": they are not
	translated        bool   // a DNAT rule applies to those for other nodes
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
	return wait.Together(ctx, poll, func(ctx context.Context) error { return f.watchForward(ctx, trigger) })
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

	n, now := f.cluster.nodes(), time.Now()
	if n == nil || now.Before(h.due) {
		return false
	}
	h.due = now.Add(hostInterval * 3 / 4)

	before := h.facts()
	found := before
	if f.tracking == TrackAlways {
		found.arriving, found.leaving = f.trackedBy, f.trackedBy
	}
	_ = hostnet.WithRoutes(f.netNS, func(r *hostnet.Routes) error { // the targets report a namespace that cannot be read
		if f.tracking == TrackWhenNeeded && !now.Before(h.firewallDue) {
			if needs, err := f.needsTracking(&h.cache, n, r); err == nil {
				found.tunnelNeeds = needs
			}
			h.firewallDue = now.Add(h.cache.Rest)
		}
		if !f.config.keepSources {
			found.sources = h.refreshSources(n, r, f.leadsToPods, before.sources)
			found.masqueradedNode = f.unanswerableAddress(n, r)
		}
		return nil
	})

	sameTracking := (found.arriving == "") == (before.arriving == "") && (found.leaving == "") == (before.leaving == "")
	sameSources := slices.Equal(found.sources, before.sources) && found.masqueradedNode == before.masqueradedNode
	same := sameTracking && sameSources && found.translated == before.translated
	changed := !same && h.current.Load() != nil
	if changed {
		found.revision++
	}
	h.current.Store(&found)
	return changed
}

// unanswerableAddress returns the node's IPv4 address if remote pods cannot answer it: their replies bypass the tunnel,
// and a strict rp_filter on the uplink drops them.
func (f *Backend) unanswerableAddress(n *nodes, r *hostnet.Routes) netip.Addr {
	if f.translates || f.tunnel.device == "" {
		return netip.Addr{}
	}
	if !slices.ContainsFunc(r.LinksTo(n.samples[tunnelPath]), r.HasStrictRPFilter) {
		return netip.Addr{}
	}
	return n.self.Address(netip.IPv4Unspecified())
}

// refreshSources returns the source routes. It reads all routes again after a pause that grows with their number, or at
// once if the route to the internet has changed.
func (h *hostWatch) refreshSources(n *nodes, r *hostnet.Routes, inside linkTest, before []sourceRoute) []sourceRoute {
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

// clientPort stands for the ephemeral ports.
const clientPort = 40000

// tunnelPackets returns the tracked packets of the tunnel from and to all peers.
func (f *Backend) tunnelPackets(n *nodes, r *hostnet.Routes) (arriving, leaving firewall.Packet) {
	t, link := f.config.tunnel, r.LinkTo(n.samples[tunnelPath])
	arriving = firewall.Packet{Peers: n.tunneled, UDP: true, DstPort: uint16(t.Port), Protocol: byte(t.Protocol)}
	if t.VNI != 0 { // source port and content of other tunnels are unknown
		arriving.SrcPort = clientPort
		// This is the VXLAN header, in which flag 8 marks the VNI as valid.
		arriving.Data = binary.BigEndian.AppendUint32([]byte{8, 0, 0, 0}, uint32(t.VNI)<<8)
	}

	leaving = arriving
	arriving.Path = firewall.Input
	arriving.In, arriving.Dst = link, n.self.Underlay
	leaving.Path = firewall.Output
	leaving.Out, leaving.Src = link, n.self.Underlay
	leaving.FollowNAT = true

	switch dialsOut := n.self.Private && !n.self.Public.IsValid(); {
	case dialsOut && len(n.inSite) > 0: // only these can dial this node
		arriving.Peers = n.inSite
	case dialsOut:
		arriving.Reply = true
	}
	return arriving, leaving
}

func untracked(p firewall.Packet) firewall.Packet {
	p.Untracked, p.FollowNAT = true, false
	return p
}

// needsTracking evaluates the host's rules for the packets of the tunnel.
func (f *Backend) needsTracking(cache *firewall.Cache, n *nodes, r *hostnet.Routes) (tunnelNeeds, error) {
	if len(n.tunneled) == 0 || !f.tunnel.known() {
		return tunnelNeeds{}, nil
	}

	in, out := f.tunnelPackets(n, r)
	results, err := f.firewall.Evaluate(cache, []firewall.Packet{in, untracked(in), out, untracked(out)})
	if err != nil {
		return tunnelNeeds{}, err
	}

	// The results are in the order of the packets: in, in untracked, out and out untracked.
	_, translated := f.requiredNAT(results[2], n, r, out.Out)
	return tunnelNeeds{
		arriving:   statefulReason(results[0], results[1]),
		leaving:    cmp.Or(translated, statefulReason(results[2], results[3])),
		translated: results[2].DNAT != "",
	}, nil
}

// statefulReason returns why a tracked packet is more likely to pass than an untracked one, or "".
func statefulReason(tracked, untracked firewall.Result) string {
	switch {
	case !tracked.Safer(untracked):
		return ""
	case len(untracked.Blocks) > 0:
		return untracked.Blocks[0].By + " drops untracked packets"
	}
	return "the firewall may drop untracked packets"
}

// requiredNAT names the chain whose NAT the packets to the peers need, or returns "".
// A catch-all masquerade rule must not apply if the link has the node's address: the peers' source filter would drop
// packets from another address.
func (f *Backend) requiredNAT(result firewall.Result, n *nodes, r *hostnet.Routes, link string) (chain, reason string) {
	switch {
	case result.DNAT != "":
		return result.DNAT, result.DNAT + " translates the destination"
	case result.SNAT == "":
		return "", ""
	case f.config.admitAll, link != "" && !r.LinkHas(link, n.self.Underlay):
		return result.SNAT, result.SNAT + " translates the source"
	}
	return "", ""
}
