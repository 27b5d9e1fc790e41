package vxlan

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// subnets has the host's connected subnets.
type subnets struct {
	underlay []netip.Prefix // of the link with the node's address, by which all direct routes leave
	others   []netip.Prefix
}

func (s subnets) equal(o subnets) bool {
	return slices.Equal(s.underlay, o.underlay) && slices.Equal(s.others, o.others)
}

// onlyElsewhere returns the subnet of another link that has a gateway, unless the underlay has it too. A gateway in no
// subnet is fine, because one link may connect several.
func (s subnets) onlyElsewhere(gateway netip.Addr) (_ netip.Prefix, found bool) {
	has := func(subnet netip.Prefix) bool { return subnet.Contains(gateway) }
	i := slices.IndexFunc(s.others, has)
	if i < 0 || slices.ContainsFunc(s.underlay, has) {
		return netip.Prefix{}, false
	}
	return s.others[i], true
}

// offLinkRoutes has the direct routes whose gateway is on another link. The kernel accepts those for IPv4, and loses
// their packets. They are updated one by one, because an agent asks for them after each change of a node.
type offLinkRoutes struct {
	subnets  subnets // that the routes were compared with
	problems map[routeKey]overlay.Problem
}

// problems returns a problem for each Pod CIDR whose direct route leaves by the wrong link.
func (b *Backend) problems() []overlay.Problem {
	b.mu.Lock()
	direct := b.want.direct > 0
	b.mu.Unlock()
	if !direct {
		return nil
	}

	current, err := b.kernel.subnets()

	b.mu.Lock()
	defer b.mu.Unlock()
	if err == nil && !current.equal(b.offLink.subnets) { // after an error, the last result stands
		b.offLink.subnets = current
		b.checkAllLinks()
	}

	byMessage := func(p, q overlay.Problem) int { return cmp.Compare(p.Message, q.Message) }
	return slices.SortedFunc(maps.Values(b.offLink.problems), byMessage)
}

// checkAllLinks calls checkLink for all routes. It is called with b.mu held.
func (b *Backend) checkAllLinks() {
	b.offLink.problems = map[routeKey]overlay.Problem{}
	if b.want.direct == 0 || len(b.offLink.subnets.others) == 0 {
		return
	}

	for key := range b.want.routes {
		b.checkLink(key)
	}
}

// checkLink updates the problem of a route that is new, has changed or is gone. It is called with b.mu held.
func (b *Backend) checkLink(key routeKey) {
	r := b.want.routes[key]
	subnet, elsewhere := b.offLink.subnets.onlyElsewhere(r.Via.Addr())
	if !r.Direct || !elsewhere {
		delete(b.offLink.problems, key)
		return
	}

	reason := fmt.Sprintf("its gateway %v is in the subnet %v of another link, but direct routes leave by the link with "+
		"this node's address %v; put both nodes' addresses on one link, or tunnel to the node "+
		"(with DirectOnLink, list only that link in Local.Underlay)", r.Via, subnet, b.self.Underlay)
	cidr := key.prefix()
	b.offLink.problems[key] = hostnet.PodCIDRProblem(b.pods.Owner(cidr), hostnet.OffLinkKind, cidr, reason)
}
