package vxlan

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// paths tracks the host's routes to the peers' underlay addresses. The kernel routes the tunnel's packets like
// any others: the link that has the node's address need not carry them.
type paths struct {
	wake chan struct{} // capacity 1; tells Watch to call lookUpPending

	// inputMu guards the input, so that a new topology does not wait for the kernel.
	inputMu sync.Mutex
	own     netip.Addr
	peers   map[string]netip.Addr // by name
	names   map[netip.Addr]string
	pending map[string]struct{} // peers that need a lookup, or have left

	mu       chanMutex  // guards the rest; locked before inputMu
	from     netip.Addr // this node's address at the last lookup
	known    map[string]path
	departed string                 // a peer that has left, and stays known until there is another one
	tightest string                 // the peer with the least learned MTU that the kernel still has
	nexthops map[string]*nexthop    // by their String
	uplinks  map[int]hostnet.Uplink // the links of the nexthops, by index
	mtu      int                    // of the device, as last chosen or found; 0: unknown
	changed  bool                   // since the last call of takeChange, in a way that concerns the targets
}

// A chanMutex is a mutex that may be held during a slow request: waiting for a [sync.Mutex] stops the clock of
// testing/synctest.
type chanMutex chan struct{}

func (t chanMutex) Lock()   { t <- struct{}{} }
func (t chanMutex) Unlock() { <-t }

// A path has the next hops to one peer; nil: none.
type path struct {
	to      netip.Addr
	current *nexthop
	// usual equals current, except during a fault, when it keeps the previous nexthop; see [nexthop.degradesTo].
	// The device's MTU depends on usual, so that it doesn't follow each flap of a link or a routing daemon.
	usual *nexthop
	// learned is the path MTU that a router has reported; 0: none. It is reset when it expires or the nexthop changes.
	learned int
	expires time.Time
}

// keepLearned is the time for which a learned MTU outlasts the kernel's, which ends after ten minutes. Learning it
// again stalls connections, but one report must not narrow a path for good.
const keepLearned = time.Hour

// A nexthop is the part of a route that many peers have in common.
type nexthop struct {
	links     []int // sorted
	mtu       int   // of the route; 0: none
	isDefault bool

	users, usualUsers int // references from path.current and path.usual together, and from path.usual alone
}

func (hop *nexthop) String() string { return fmt.Sprint(hop.links, hop.mtu, hop.isDefault) }

func (hop *nexthop) equal(o *nexthop) bool {
	if hop == nil || o == nil {
		return hop == o
	}
	return hop.mtu == o.mtu && hop.isDefault == o.isDefault && slices.Equal(hop.links, o.links)
}

// degradesTo reports whether a change from hop to next looks like a fault: the route is withdrawn, or has lost next
// hops.
func (hop *nexthop) degradesTo(next *nexthop) bool {
	if next == nil || (next.isDefault && !hop.isDefault) {
		return true
	}

	isNew := func(link int) bool { return !slices.Contains(hop.links, link) }
	return next.mtu == hop.mtu && len(next.links) < len(hop.links) && !slices.ContainsFunc(next.links, isNew)
}

func newPaths() *paths {
	return &paths{
		wake: make(chan struct{}, 1), mu: make(chanMutex, 1),
		peers: map[string]netip.Addr{}, names: map[netip.Addr]string{}, pending: map[string]struct{}{},
		known: map[string]path{}, nexthops: map[string]*nexthop{}, uplinks: map[int]hostnet.Uplink{},
	}
}

// replace sets all nodes. It does no I/O.
func (p *paths) replace(self overlay.Peer, peers []overlay.Peer) {
	p.inputMu.Lock()
	defer p.inputMu.Unlock()

	before := p.peers
	moved := p.own != self.Underlay
	p.own = self.Underlay
	p.peers = make(map[string]netip.Addr, len(peers))
	p.names = make(map[netip.Addr]string, len(peers))

	for _, peer := range peers {
		p.peers[peer.Name], p.names[peer.Underlay] = peer.Underlay, peer.Name
		if moved || before[peer.Name] != peer.Underlay {
			p.pending[peer.Name] = struct{}{}
		}
	}

	for name := range before {
		if _, stays := p.peers[name]; !stays {
			p.pending[name] = struct{}{}
		}
	}

	wait.Notify(p.wake)
}

// change removes and adds peers. A new peer doesn't wake Watch, because writing its routes looks up its path.
func (p *paths) change(c overlay.Change) {
	p.inputMu.Lock()
	defer p.inputMu.Unlock()

	for _, peer := range c.Removed {
		delete(p.peers, peer.Name)
		delete(p.names, peer.Underlay)
		p.pending[peer.Name] = struct{}{}
		wait.Notify(p.wake)
	}

	for _, peer := range c.Added {
		p.peers[peer.Name], p.names[peer.Underlay] = peer.Underlay, peer.Name
		p.pending[peer.Name] = struct{}{}
	}
}

// invalidate requests a lookup for the peers in a prefix.
func (p *paths) invalidate(dst netip.Prefix) {
	p.inputMu.Lock()
	defer p.inputMu.Unlock()

	if name, ok := p.names[dst.Addr()]; ok {
		p.pending[name] = struct{}{}
	}
	if !dst.IsSingleIP() && dst.Addr().Is4() == p.own.Is4() {
		for addr, name := range p.names {
			if dst.Contains(addr) {
				p.pending[name] = struct{}{}
			}
		}
	}

	if len(p.pending) > 0 {
		wait.Notify(p.wake)
	}
}

func (p *paths) invalidateAll() { p.invalidateSome(math.MaxInt) }

// invalidateSome requests a lookup for up to n random peers.
func (p *paths) invalidateSome(n int) {
	p.inputMu.Lock()
	defer p.inputMu.Unlock()

	for name := range p.peers {
		if n == 0 {
			break
		}
		p.pending[name] = struct{}{}
		n--
	}
}

// takePending returns this node's address, and the addresses of the pending peers. The address of a peer that has
// left is invalid.
func (p *paths) takePending() (own netip.Addr, peers map[string]netip.Addr) {
	p.inputMu.Lock()
	defer p.inputMu.Unlock()

	if len(p.pending) == 0 {
		return p.own, nil
	}

	peers = make(map[string]netip.Addr, len(p.pending))
	for name := range p.pending {
		peers[name] = p.peers[name]
	}
	p.pending = map[string]struct{}{} // a new map, because a large map does not shrink
	return p.own, peers
}

func (p *paths) putBack(peers map[string]netip.Addr) {
	p.inputMu.Lock()
	defer p.inputMu.Unlock()
	for name := range peers {
		p.pending[name] = struct{}{}
	}
}

// lookUpPending looks up the routes to the pending peers. It ignores routes over the backend's links, whose MTU would
// depend on itself.
func (p *paths) lookUpPending(conn netConn, on links) error {
	p.mu.Lock()
	defer p.mu.Unlock()

	own, pending := p.takePending()
	if own != p.from {
		p.from = own
		p.departed = ""
		clear(p.known)
		clear(p.nexthops)
		clear(p.uplinks)
	}

	for name, to := range pending {
		if !to.IsValid() {
			p.forgetPeer(name)
		} else if err := p.lookUp(conn, on, name, to); err != nil {
			p.putBack(pending)
			return err
		}
		delete(pending, name)
	}

	// There is another peer now, so drop the path that forgetPeer has kept.
	if p.departed != "" && len(p.known) > 1 {
		p.set(p.departed, path{})
		p.departed = ""
	}

	if p.changed {
		wait.Notify(p.wake)
	}
	return nil
}

// forgetPeer deletes a peer's path. It keeps the last peer's, so that the MTU stays while the node is alone.
func (p *paths) forgetPeer(name string) {
	if _, known := p.known[name]; known && len(p.known) == 1 {
		p.departed = name
		return
	}
	p.set(name, path{})
}

// lookUp asks the kernel for the route to one peer, and updates its path. It is called with p.mu held.
func (p *paths) lookUp(conn netConn, on links, name string, to netip.Addr) error {
	current, err := findNexthop(conn, on, p.from, to)
	if err != nil {
		return err
	}
	if name == p.departed {
		p.departed = ""
	}

	old, known := p.known[name]
	if old.to == to && current.equal(old.current) && p.intact(old.usual) {
		return nil
	}

	if current, err = p.internNexthop(conn, current); err != nil {
		return err
	}
	next := path{to: to, current: current, usual: current}
	if old.to == to && old.usual != nil && p.intact(old.usual) && old.usual.degradesTo(current) {
		next.usual = old.usual
	}

	// A new peer is no change, because its routes aren't written yet.
	p.changed = p.changed || (known && p.pathMTU(old) != p.pathMTU(next))
	p.set(name, next)
	return nil
}

// findNexthop returns nil if the host does not have a route.
func findNexthop(conn netConn, on links, from, to netip.Addr) (*nexthop, error) {
	r, err := conn.RouteFor(to, from)
	if errors.Is(err, nl.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	links := slices.DeleteFunc(append(r.Paths, r.Link), func(link int) bool {
		return link == 0 || link == on.tunnel || slices.Contains(on.others, link)
	})
	if r.Type != unix.RTN_UNICAST || len(links) == 0 {
		return nil, nil
	}

	slices.Sort(links)
	return &nexthop{links: slices.Compact(links), mtu: r.MTU, isDefault: r.Dst.Bits() == 0}, nil
}

// internNexthop returns the known nexthop that equals hop. If there is none, it reads hop's links and returns hop.
func (p *paths) internNexthop(conn netConn, hop *nexthop) (*nexthop, error) {
	if hop == nil {
		return nil, nil
	}
	if same, ok := p.nexthops[hop.String()]; ok {
		return same, nil
	}

	for _, index := range hop.links {
		if _, known := p.uplinks[index]; known { // keep the old state, so that readLinks notices a change
			continue
		}
		l, err := hostnet.ReadUplink(conn, index, p.from)
		if err != nil {
			return nil, err
		}
		p.uplinks[index] = l
	}
	return hop, nil
}

// intact reports whether all links of a nexthop still exist.
func (p *paths) intact(hop *nexthop) bool {
	return hop == nil || !slices.ContainsFunc(hop.links, func(index int) bool { return p.uplinks[index].Name == "" })
}

// set replaces the path of a peer. The zero path deletes it.
func (p *paths) set(name string, next path) {
	old := p.known[name]
	p.known[name] = next
	if !next.to.IsValid() {
		delete(p.known, name)
	}

	p.addRefs(next.current, 1, 0)
	p.addRefs(next.usual, 1, 1)
	p.addRefs(old.current, -1, 0)
	p.addRefs(old.usual, -1, -1)
}

// addRefs adjusts a nexthop's reference counts, and keeps it in p.nexthops while it is in use.
func (p *paths) addRefs(hop *nexthop, users, usualUsers int) {
	if hop == nil {
		return
	}
	if hop.users == 0 {
		p.nexthops[hop.String()] = hop
	}

	wasUsual := hop.usualUsers > 0
	hop.users += users
	hop.usualUsers += usualUsers
	p.changed = p.changed || wasUsual != (hop.usualUsers > 0)

	if hop.users == 0 {
		delete(p.nexthops, hop.String())
	}
}

// readLinks reads the links of all nexthops again. If one has changed, all peers are pending, because the kernel
// silently changes and deletes routes along with their link.
func (p *paths) readLinks(conn netConn) error {
	p.mu.Lock()
	defer p.mu.Unlock()

	current, changed := map[int]hostnet.Uplink{}, false
	for _, index := range p.linksOf(func(*nexthop) bool { return true }) {
		l, err := hostnet.ReadUplink(conn, index, p.from)
		if err != nil {
			return err
		}
		current[index] = l
		changed = changed || l != p.uplinks[index]
	}

	p.uplinks = current
	if changed {
		p.changed = true
		p.invalidateAll()
	}
	return nil
}

// learnMTUs reads the path MTUs that the routers of an IPv6 underlay have reported. Nobody fragments the tunnel's
// packets there, and the kernel ignores a learned MTU when it forwards, so pods only hear of it once it is on our
// routes.
func (p *paths) learnMTUs(conn netConn) error {
	p.mu.Lock()
	defer p.mu.Unlock()

	if !p.from.Is6() {
		return nil
	}

	reported := map[netip.Addr]int{}
	err := conn.EachLearnedMTU(func(to netip.Addr, mtu int) { reported[to] = hostnet.LesserMTU(reported[to], mtu) })
	if err != nil && !errors.Is(err, nl.ErrPartial) { // the next call finds the rest
		return err
	}

	p.inputMu.Lock()
	defer p.inputMu.Unlock()

	now, tightest := time.Now(), ""
	for _, to := range slices.SortedFunc(maps.Keys(reported), netip.Addr.Compare) {
		name := p.names[to]
		known := p.known[name]
		if known.to != to {
			continue
		}

		p.changed = p.changed || known.learned != reported[to]
		known.learned, known.expires = reported[to], now.Add(keepLearned)
		p.known[name] = known
		if tightest == "" || known.learned < p.known[tightest].learned {
			tightest = name
		}
	}

	for name, known := range p.known {
		if known.learned != 0 && now.After(known.expires) {
			known.learned = 0
			p.known[name] = known
			p.changed = true
		}
	}

	p.changed = p.changed || tightest != p.tightest
	p.tightest = tightest
	return nil
}

// linksOf returns the sorted links of some nexthops. It is called with p.mu held.
func (p *paths) linksOf(wanted func(*nexthop) bool) []int {
	links := map[int]bool{}
	for _, hop := range p.nexthops {
		for _, index := range hop.links {
			if wanted(hop) {
				links[index] = true
			}
		}
	}
	return slices.Sorted(maps.Keys(links))
}

// uses reports whether a link leads to a peer.
func (p *paths) uses(link int) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	_, ok := p.uplinks[link]
	return ok
}

// takeChange reports whether the paths have changed since the last call.
func (p *paths) takeChange() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	changed := p.changed
	p.changed = false
	return changed
}

// narrowest returns the largest packet that passes all these nexthops, in bytes; 0: unknown. It is called with p.mu
// held.
func (p *paths) narrowest(nexthops ...*nexthop) (mtu int) {
	for _, hop := range nexthops {
		if hop == nil {
			continue
		}
		mtu = hostnet.LesserMTU(mtu, hop.mtu)
		for _, index := range hop.links {
			mtu = hostnet.LesserMTU(mtu, p.uplinks[index].UsableMTU)
		}
	}
	return mtu
}

// mtuTo returns the MTU of the path to a peer, 0 if it is unknown.
func (p *paths) mtuTo(name string) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.pathMTU(p.known[name])
}

// pathMTU returns the MTU of a path, 0 if it is unknown. It is called with p.mu held.
func (p *paths) pathMTU(of path) int {
	return hostnet.LesserMTU(p.narrowest(of.current, of.usual), of.learned)
}
