package hostfirewall

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/firewall"
	"github.com/cnikit/cnikit/reconcile"
)

// Findings describes the last observation or call of [Inspector.Obstacles]. It does no I/O.
func (f *Forwarding) Findings() (found reconcile.Findings) {
	for _, o := range f.Openings() {
		if len(o.Closed) == 0 {
			found = append(found, openedNote(o.Chain))
		}

		for _, h := range o.Closed {
			for _, finding := range (closedHost{h}).findings() {
				// Both families often have the same one, and so do several chains.
				if h.PodCIDR.Addr().Is6() && !slices.Contains(found, finding) {
					finding.Message = "over IPv6, " + finding.Message
				}
				if !slices.Contains(found, finding) {
					found = append(found, finding)
				}
			}
		}
	}
	return found
}

func openedNote(chain string) reconcile.Finding {
	return reconcile.Finding{
		Level: reconcile.Note, Code: codes.FirewallOpened, Subject: chain,
		Message: "the network's rules override the drop policy of " + chain + "; the host accepts incoming connections, " +
			"so other hosts can also reach pods, host ports and NodePorts unless a rule in that chain drops them",
		Fix: "if they should be closed, see " + advice.RepoURL + "docs/run/prepare-hosts.md#forward-with-the-policy-drop",
	}
}

// A closedHost puts findings into the words of the host's own tool.
type closedHost struct{ firewall.ClosedHost }

func (h closedHost) findings() (found reconcile.Findings) {
	var closed, undecided []firewall.HostPort
	for _, p := range h.Ports {
		if p.Undecided {
			undecided = append(undecided, p)
		} else {
			closed = append(closed, p)
		}
	}

	if len(h.Undecided) > 0 {
		found = append(found, h.undecidedFinding(undecided))
	}
	if len(closed) > 0 {
		found = append(found, h.closedNote(closed))
	}
	if len(h.Unread) > 0 || h.OmittedBans > 0 {
		found = append(found, h.listNote())
	}
	return append(found, h.loadBalancerNote())
}

func (h closedHost) closedNote(ports []firewall.HostPort) reconcile.Finding {
	return reconcile.Finding{
		Level: reconcile.Note, Code: codes.HostPortClosed, Subject: "host ports",
		Message: "the host's firewall keeps other hosts from " + nameHostPorts(ports),
		Fix:     "unless that is intended, allow each, as in `" + h.allow(ports[0]) + "`",
	}
}

// undecidedFinding is only an advisory while no pod is known to have one of the ports, because they may all be those of
// processes.
func (h closedHost) undecidedFinding(mapped []firewall.HostPort) reconcile.Finding {
	var names []string
	for _, r := range h.Undecided {
		names = append(names, nameRange(r))
	}

	f := reconcile.Finding{Level: reconcile.Advisory, Code: codes.HostPortUndecided, Subject: h.UndecidedBy}
	f.Message = "cannot evaluate a rule in or behind " + h.UndecidedBy +
		" that may drop packets, so the clients that it can match reach no host port or NodePort at " +
		enumerateSome(names)

	rule := h.route(h.Undecided[0].Protocol, h.PodCIDR.String(), "POD_PORT")
	if len(mapped) > 0 {
		p := mapped[0]
		f.Level, f.Message = reconcile.Warning, f.Message+"; that affects "+nameHostPorts(mapped)
		rule = h.route(p.Protocol, p.PodCIDR.String(), fmt.Sprint(p.PodPort))
	}
	f.Fix = "to open one, allow it before that rule; `" + rule + "` also works, " +
		"but opens that port of pods to all clients and through all host ports"
	return f
}

func (h closedHost) listNote() reconcile.Finding {
	var names []string
	for _, l := range h.Unread {
		names = append(names, "the "+l.String())
	}
	if h.OmittedBans > 0 {
		names = append(names, fmt.Sprintf("the %d narrowest of its bans", h.OmittedBans))
	}

	fix := "keep the bans in an ipset or an nftables set, and match that in the forward chain too"
	if len(h.Unread) > 0 {
		fix = "match each list in the forward chain too; " + h.forwardList(h.Unread[0])
	}
	return reconcile.Finding{
		Level: reconcile.Note, Code: codes.FirewallListIgnored, Subject: "lists",
		Message: "these parts of the host's firewall do not apply to host ports and NodePorts, or not in full: " +
			enumerateSome(slices.Compact(names)),
		Fix: fix,
	}
}

func (h closedHost) loadBalancerNote() reconcile.Finding {
	return reconcile.Finding{
		Level: reconcile.Note, Code: codes.LoadBalancerClosed, Subject: "load balancers",
		Message: "the host's firewall closes a load balancer's IP if its Service has externalTrafficPolicy: Local, " +
			"or if kube-proxy runs in nftables mode",
		Fix: "to open one, run `" + h.route("tcp", "POD_RANGE", "POD_PORT") + "`",
	}
}

// allow returns the command that opens a port of the host.
func (h closedHost) allow(p firewall.HostPort) string {
	switch h.Input.Tool {
	case firewall.UFW:
		return fmt.Sprintf("ufw allow %d/%s", p.Port, p.Protocol)
	case firewall.Firewalld:
		return fmt.Sprintf("firewall-cmd --permanent --add-port=%d/%s && firewall-cmd --reload", p.Port, p.Protocol)
	case firewall.NFT:
		return fmt.Sprintf("nft insert rule %s %s %s dport %d accept", h.Input.Table, h.Input.Name, p.Protocol, p.Port)
	}
	return fmt.Sprintf("%s -I INPUT -p %s --dport %d -j ACCEPT", h.iptables(h.Input), p.Protocol, p.Port)
}

// route returns the command that lets the host forward packets to a port of pods.
func (h closedHost) route(protocol, pods, port string) string {
	switch {
	case h.Input.Tool == firewall.UFW:
		return fmt.Sprintf("ufw route allow proto %s to %s port %s", protocol, pods, port)
	case h.Forward.Tool == firewall.IPTables:
		return fmt.Sprintf("%s -I FORWARD -d %s -p %s --dport %s -j ACCEPT", h.iptables(h.Forward), pods, protocol, port)
	}
	return fmt.Sprintf("nft insert rule %s %s %s daddr %s %s dport %s accept",
		h.Forward.Table, h.Forward.Name, h.header(), pods, protocol, port)
}

// forwardList says how to apply a list to forwarded packets.
func (h closedHost) forwardList(l firewall.List) string {
	purpose := "to ban its clients from all ports of pods"
	nft, iptables := "drop", "-j DROP"
	if l.Allows {
		purpose = "to admit its clients to a port of pods"
		nft, iptables = "tcp dport POD_PORT accept", "-p tcp --dport POD_PORT -j ACCEPT"
	}

	match := "-m set --match-set " + l.Name + " src"
	switch l.Kind {
	case firewall.NFTSet:
		return fmt.Sprintf("%s, its table needs a forward chain with `ct status dnat %s saddr @%s %s`",
			purpose, h.header(), l.Name, nft)
	case firewall.RecentList:
		match = "-m recent --name " + l.Name + " --rcheck"
	}
	if l.Seconds > 0 {
		match += fmt.Sprint(" --seconds ", l.Seconds)
	}
	return fmt.Sprintf("%s, run `%s -I FORWARD -m conntrack --ctstate DNAT %s %s`",
		purpose, h.iptables(h.Forward), match, iptables)
}

// iptables returns the program for a chain of iptables.
func (h closedHost) iptables(c firewall.Chain) string {
	name := h.header() + "tables"
	if c.Tool == firewall.IPTablesLegacy {
		name += "-legacy"
	}
	return name
}

// header returns the name of the IP header in nftables.
func (h closedHost) header() string {
	if h.PodCIDR.Addr().Is6() {
		return "ip6"
	}
	return "ip"
}

func nameHostPorts(ports []firewall.HostPort) string {
	var names []string
	for _, p := range ports {
		names = append(names, fmt.Sprintf("%d/%s", p.Port, p.Protocol))
	}

	names = slices.Compact(names)
	if len(names) == 1 {
		return "the host port " + names[0]
	}
	return "the host ports " + enumerateSome(names)
}

func nameRange(r firewall.PortRange) string {
	if r.First == r.Last {
		return fmt.Sprintf("%d/%s", r.First, r.Protocol)
	}
	return fmt.Sprintf("%d-%d/%s", r.First, r.Last, r.Protocol)
}

// enumerateSome joins names, of which pods may cause thousands.
func enumerateSome(names []string) string {
	const most = 100
	if len(names) > most {
		names = append(names[:most:most], fmt.Sprintf("%d more", len(names)-most))
	}
	return strings.Join(names, ", ")
}
