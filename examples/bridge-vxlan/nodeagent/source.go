package nodeagent

import (
	"cmp"
	"errors"
	"net"
	"net/netip"
	"reflect"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/overlay/kube"
)

// The sources of nodes.
const (
	sourceFile = "file"
	sourceKube = "kube"

	defaultTopology = "/etc/cnikit/topology.json"
)

// newSource returns the source that the options name. a.trouble has its current errors.
func (a *agent) newSource() (overlay.Source, error) {
	good := func() { a.onTrouble(nil) }
	if a.opts.source == sourceFile {
		return file.New(a.opts.topology, file.Options{Log: a.log, OnError: a.onTrouble, OnGood: good, Unwatched: true}), nil
	}
	config, err := kube.Config(a.opts.kubeconfig)
	if err != nil {
		return nil, err
	}
	source, err := kube.New(config, kube.Options{
		Log: a.log, OnError: a.onTrouble, OnGood: good, AddressTypes: a.opts.types(), OnAdvertiseError: a.warnOf(&a.advertiseError),
		OnEventError: a.warnOf(&a.eventError), OnConditionError: a.warnOf(&a.conditionError),
	})
	if err != nil {
		return nil, err
	}
	return source, nil
}

// maxLoggedProblems is the maximum number of problems in the log for one change of the topology; the log
// has only the number of the other problems. The status file lists more.
const maxLoggedProblems = 5

// onProblems logs new problems with nodes. Each change of a node reports all current problems, up
// to one for each of ten thousand nodes.
func (a *agent) onProblems(problems []overlay.Problem) {
	known := a.problems
	a.problems = make(map[string]bool, len(problems))
	var fresh []overlay.Problem
	for _, p := range problems {
		if !known[p.Message] {
			fresh = append(fresh, p)
		}
		a.problems[p.Message] = true
	}
	for _, p := range fresh[:min(len(fresh), maxLoggedProblems)] {
		if p.Kind == overlay.Stale {
			a.log.Warn("the stored topology is in use", "reason", p.Message)
			continue
		}
		a.log.Warn("node cannot be used as it is", "node", p.Node, "kind", p.Kind, "reason", p.Message)
	}
	if rest := len(fresh) - maxLoggedProblems; rest > 0 {
		a.log.Warn("more nodes cannot be used as they are, see the status file", "problems", rest)
	}
	a.updateStatus()
}

// onTrouble records the current error of the source, nil if the source works.
func (a *agent) onTrouble(err error) {
	a.updating.Lock()
	a.trouble = flatten(err)
	a.updating.Unlock()
	a.noteSource(err)
	a.update()
}

// sourceDown reports whether the source has an error that concerns all nodes.
func (a *agent) sourceDown() bool {
	a.updating.Lock()
	defer a.updating.Unlock()
	var entry *file.EntryError
	return len(a.trouble) > 0 && !errors.As(a.trouble[0], &entry)
}

// flatten returns the errors that [errors.Join] has joined.
func flatten(err error) []error {
	var joined interface {
		error
		Unwrap() []error
	}
	switch {
	case err == nil:
		return nil
	case !errors.As(err, &joined) || !isJoin(err, joined.Unwrap()):
		return []error{err}
	}
	var errs []error
	for _, e := range joined.Unwrap() {
		errs = append(errs, flatten(e)...)
	}
	return errs
}

// isJoin reports whether the text of an error is only the text of its parts.
func isJoin(err error, parts []error) bool {
	var texts []string
	for _, e := range parts {
		texts = append(texts, e.Error())
	}
	return err.Error() == strings.Join(texts, "\n")
}

// ownTrouble returns the errors of the local node's entry in the topology file, and the other
// errors of the source. lost reports that the entry cannot be used at all.
func (a *agent) ownTrouble() (own, others []string, lost bool) {
	for _, err := range a.trouble {
		var entry *file.EntryError
		if errors.As(err, &entry) && entry.Node == a.opts.node {
			own, lost = append(own, err.Error()), lost || !entry.Used
			continue
		}
		others = append(others, err.Error())
	}
	return own, others, lost
}

// lookAround passes the networks of this host to the planner, so that a Pod CIDR of another node
// does not replace them. It omits routes through a gateway or a VPN, and routes to single pods: the
// kernel uses the longest prefix, and [vxlan.Backend.Warnings] names the routes that win.
// lookAround runs at the start, and after each round of the engine that observed the kernel, so at
// the latest after a resync.
func (a *agent) lookAround() {
	host, err := netif.Current()
	if err != nil {
		a.log.Warn("networks of this host are not known", "error", err)
		return
	}
	defer host.Close()
	addresses, offLink, err := a.hostAddresses(host)
	all, unlisted := allAddresses()
	if err := cmp.Or(err, unlisted); err != nil {
		a.log.Warn("networks of this host are not known", "error", err)
		return
	}
	if !a.looked {
		a.standing = a.leftStanding(host)
	}
	networks := subnets(slices.Concat(addresses...))
	if _, known := a.tracker.Summary(); !known {
		networks = slices.DeleteFunc(networks, func(p netip.Prefix) bool { return slices.ContainsFunc(a.standing, p.Overlaps) })
	}
	local := overlay.Local{NodeName: a.opts.node, HostRoutes: networks, OnLink: a.onLink(addresses), Addresses: all, OffLink: offLink}
	if a.looked && reflect.DeepEqual(local, a.local) {
		return
	}
	a.looked, a.local = true, local
	a.tracker.SetLocal(a.local)
}

// onLink returns the subnets of the link with the node's address. Before the node is known, it
// returns the subnets of all links, so that a restart does not move direct routes into the tunnel.
func (a *agent) onLink(links [][]netip.Prefix) []netip.Prefix {
	t, _ := a.tracker.Summary()
	if t.Self == nil || a.opts.direct != "same-link" {
		return subnets(slices.Concat(links...))
	}
	for _, addresses := range links {
		if slices.ContainsFunc(addresses, func(p netip.Prefix) bool { return p.Addr() == t.Self.Underlay }) {
			return subnets(addresses)
		}
	}
	return a.local.OnLink
}

// hostAddresses returns the addresses of each link of the host, without the links of this network
// and of other overlays. offLink has the addresses of the loopback and of dummies.
func (a *agent) hostAddresses(host *netif.Namespace) (found [][]netip.Prefix, offLink []netip.Addr, _ error) {
	const loopback = 1 // its index in every namespace
	links, err := host.Links()
	if err != nil {
		return nil, nil, err
	}
	for _, link := range links {
		// A port of a bridge has no addresses, and a node has a port for each pod.
		if !link.Up || link.Name == a.opts.bridge || link.Kind == "vxlan" || link.Master != 0 || a.isFormerBridge(host, link, links) {
			continue
		}
		addresses, err := host.Addresses(link.Name)
		if errors.Is(err, netif.ErrNotFound) {
			continue // deleted since the listing
		}
		if err != nil {
			return nil, nil, err
		}
		for _, p := range addresses {
			if (link.Index == loopback || link.Kind == "dummy") && p.Addr().IsGlobalUnicast() {
				offLink = append(offLink, p.Addr())
			}
		}
		found = append(found, slices.DeleteFunc(addresses, func(p netip.Prefix) bool { return !ownNetwork(p) }))
	}
	return found, offLink, nil
}

// allAddresses returns the sorted addresses that a node may have in its record, also of links that are down.
func allAddresses() (found []netip.Addr, _ error) {
	addresses, err := net.InterfaceAddrs()
	for _, address := range addresses {
		if p, err := netip.ParsePrefix(address.String()); err == nil && p.Addr().IsGlobalUnicast() {
			found = append(found, p.Addr())
		}
	}
	slices.SortFunc(found, netip.Addr.Compare)
	return slices.Compact(found), err
}

// subnets returns the sorted subnets of addresses.
func subnets(addresses []netip.Prefix) (found []netip.Prefix) {
	for _, p := range addresses {
		found = append(found, p.Masked())
	}
	slices.SortFunc(found, func(a, b netip.Prefix) int {
		return cmp.Or(a.Addr().Compare(b.Addr()), cmp.Compare(a.Bits(), b.Bits()))
	})
	return slices.Compact(found)
}

// ownNetwork excludes prefixes that every host has, and addresses without a subnet.
func ownNetwork(p netip.Prefix) bool {
	return !p.IsSingleIP() && !p.Addr().IsLinkLocalUnicast() && !p.Addr().IsLoopback()
}

// leftStanding returns the Pod CIDRs that an earlier agent has set up. They work, so the agent
// keeps them even if the host has joined an overlapping network. As soon as there is a topology,
// the tracker resolves the conflict.
func (a *agent) leftStanding(host *netif.Namespace) []netip.Prefix {
	standing := slices.Clone(a.madeFor)
	if bridge, err := host.Addresses(a.opts.bridge); err == nil {
		for _, p := range bridge {
			standing = append(standing, p.Masked())
		}
	}
	if routes, err := host.Routes(a.opts.device); err == nil {
		for _, r := range routes {
			standing = append(standing, r.Dst)
		}
	}
	return standing
}
