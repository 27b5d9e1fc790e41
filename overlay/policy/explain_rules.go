package policy

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// An evaluation judges one direction of a connection, on the pod's node. The verdict comes from the compiled rules.
// Compiling merges the rules of different policies, so the reasons are found by going through the policies again.
type evaluation struct {
	*index
	direction direction
	pod, peer endpoint
	protocol  Protocol
	port      uint16
	audit     *Audit
}

func (ev evaluation) ends() (from netip.Addr, to netip.AddrPort) {
	from, server := ev.direction.sides(ev.pod.at, ev.peer.at) // sides only swaps, so it also works in reverse
	return from, netip.AddrPortFrom(server, ev.port)
}

func (ev evaluation) ruleIn(tier Tier) (sourceRule, bool) {
	from, to := ev.ends()
	return ev.clusterRule(ev.direction, tier, ev.protocol, from, to)
}

func (ev evaluation) verdict() Verdict {
	if from, to := ev.ends(); ev.rules.passes(ev.direction, ev.protocol, from, to) {
		return Allowed
	}

	if !ev.audit.lifts(ev.rules, ev.pod.at, notForbidden) {
		return Denied
	}

	c, found := ev.ruleIn(Admin)
	if ev.audit.lifts(ev.rules, ev.pod.at, found && c.action == Deny) {
		return Audited
	}
	return Denied
}

// isolating returns the NetworkPolicies that isolate the pod, sorted by name.
func (ev evaluation) isolating() (found []*Policy) {
	namespace, pod := ev.owner(ev.pod.at)
	for _, p := range ev.policies[namespace] {
		if isolates, _ := ev.applyPolicy(p, pod, ev.direction); isolates {
			found = append(found, p)
		}
	}

	slices.SortFunc(found, byPolicyName)
	return found
}

// policyNames returns the policies that apply to an isolated pod, in the order of evaluation.
func (ev evaluation) policyNames() (names []string) {
	if ev.rules.isolated[ev.direction][ev.pod.at] == nil {
		return nil
	}

	namespace, pod := ev.owner(ev.pod.at)
	subjects, isolating := ev.subjects(namespace, pod, ev.direction), ev.isolating()
	add := func(tier Tier) {
		for _, s := range subjects {
			if s.policy.tier() == tier {
				names = append(names, string(tier)+":"+s.policy.Name)
			}
		}
	}

	add(Admin)
	for _, p := range isolating {
		names = append(names, p.Name)
	}
	if len(isolating) == 0 {
		add(Baseline)
	}
	return names
}

// decision returns the verdict, with the rule that decides it and, unless it is Allowed, the nearest rule.
func (ev evaluation) decision() Decision {
	d := Decision{Verdict: ev.verdict()}
	all := ev.candidates()
	reachable := all // the rules that could have allowed the connection

	// decides records a tier's matching rule in d, and reports whether that rule ends the evaluation.
	decides := func(tier Tier) bool {
		c, found := ev.ruleIn(tier)
		if !found {
			return false
		}

		n := slices.IndexFunc(all, func(o candidate) bool { return o.cluster == c.policy && o.Index == c.index })
		ref := all[n].RuleRef
		ref.Action = c.action
		if c.action == Pass {
			d.Passed = append(d.Passed, ref)
			later := slices.DeleteFunc(slices.Clone(all[n:]), func(o candidate) bool { return o.Tier == tier })
			reachable = slices.Concat(all[:n], later)
			return false
		}

		d.Rule, d.Reason = &ref, fmt.Sprintf("%s by %s", c.action, ref.describe(ev.direction))
		if c.closed {
			d.Reason += ", which fails closed: " + ev.whyClosed(all[n])
		}

		// The rules from the deciding one on are unreachable. An earlier Pass has not removed any of them.
		reachable = reachable[:len(reachable)-len(all[n:])]
		return true
	}

	switch isolating := ev.isolating(); {
	case decides(Admin):
	case len(isolating) > 0:
		reachable = slices.DeleteFunc(slices.Clone(reachable), func(c candidate) bool { return c.Tier == Baseline })
		ev.byPolicies(&d, isolating, all)
	case decides(Baseline):
	case len(all) > 0:
		d.Reason = fmt.Sprintf("no NetworkPolicy isolates %s for %v, and no cluster rule denies it", ev.pod.short(),
			ev.direction)
	default:
		d.Reason = fmt.Sprintf("no policy isolates %s for %v", ev.pod.short(), ev.direction)
	}

	if d.Verdict != Allowed {
		d.Nearest, d.Mismatches = ev.nearest(reachable, d.Rule != nil && d.Rule.Tier == Admin)
	}
	return d
}

// byPolicies fills in the reasons for a pod that NetworkPolicies isolate.
func (ev evaluation) byPolicies(d *Decision, isolating []*Policy, all []candidate) {
	for _, p := range isolating {
		d.Isolating = append(d.Isolating, p.Namespace+"/"+p.Name)
	}

	n := slices.IndexFunc(all, func(c candidate) bool { return c.Tier == "" && ev.misses(c) == nil })
	isolated := fmt.Sprintf("%s is isolated by NetworkPolicy %s", ev.pod.short(), enumerate(d.Isolating))
	switch _, pod := ev.owner(ev.pod.at); {
	case d.Verdict == Allowed && n >= 0:
		d.Rule, d.Reason = &all[n].RuleRef, "by "+all[n].describe(ev.direction)
	case d.Verdict == Allowed:
		d.Reason = isolated + ", and each possible address of the peer matches a rule"
	case pod == nil:
		d.Reason = "the node has not received the labels of the pod yet, so " + isolated + ", and no allow rule applies"
	case slices.ContainsFunc(all, func(c candidate) bool { return c.Tier == "" }):
		d.Reason = isolated + ", and no rule allows the connection"
	default:
		d.Reason = fmt.Sprintf("%s, without any rule for %v", isolated, ev.direction)
	}
}

// A candidate is a rule of a policy that applies to the pod, in a form that both kinds of policies share.
type candidate struct {
	RuleRef
	cluster   *ClusterPolicy // nil for a Policy
	namespace string         // of a Policy
	peers     []Peer         // if both peers and nodes are empty, all addresses match
	nodes     []Selector
	ports     []Port

	invalid, refused error
	doubtful         bool // the labels of the pod are not known, so the policy may not apply
}

// candidates returns the rules for the pod in the order of evaluation.
func (ev evaluation) candidates() []candidate {
	namespace, pod := ev.owner(ev.pod.at)
	byTier := map[Tier][]candidate{}
	for _, s := range ev.subjects(namespace, pod, ev.direction) {
		p := s.policy
		// head has no rules, so validating it finds only the errors that affect the whole policy.
		head := ClusterPolicy{Name: p.Name, Tier: p.Tier, Namespaces: p.Namespaces, Pods: p.Pods, Unsupported: p.Unsupported}
		invalid, refused := head.Validate(), ev.refusalOf("", p.Name, true)
		for n, r := range p.rules(ev.direction) {
			c := candidate{
				RuleRef: RuleRef{Tier: p.tier(), Policy: p.Name, Index: n, Name: r.Name, Action: r.Action},
				cluster: p, ports: r.Ports,
				invalid: cmp.Or(invalid, r.validate()), refused: refused, doubtful: !s.sure,
			}
			c.peers, c.nodes = splitPeers(r.Peers)
			byTier[c.Tier] = append(byTier[c.Tier], c)
		}
	}

	for _, p := range ev.isolating() {
		invalid, refused := p.Pods.validate(), ev.refusalOf(p.Namespace, p.Name, false)
		for n, r := range p.isolation(ev.direction).Allow {
			byTier[""] = append(byTier[""], candidate{
				RuleRef: RuleRef{Policy: p.Namespace + "/" + p.Name, Index: n, Action: Accept}, namespace: p.Namespace,
				peers: r.Peers, ports: r.Ports, doubtful: pod == nil, invalid: cmp.Or(invalid, r.validate()), refused: refused,
			})
		}
	}

	return slices.Concat(byTier[Admin], byTier[""], byTier[Baseline])
}

// refusalOf returns the error of a policy that exceeds the node's budget, or nil. cluster is true for a cluster policy,
// whose namespace is "".
func (ev evaluation) refusalOf(namespace, name string, cluster bool) error {
	i, found := slices.BinarySearchFunc(ev.rules.refused, refusal{namespace: namespace, name: name}, refusal.compare)
	if !found || ev.rules.refused[i].cluster != cluster {
		return nil
	}
	return ev.rules.refused[i].problem()
}

func (ev evaluation) whyClosed(c candidate) string {
	if err := cmp.Or(c.invalid, c.refused); err != nil {
		return err.Error()
	}
	if ev.isUnknownPod(ev.peer.at) && !c.doubtful {
		return fmt.Sprintf("%v is in a Pod CIDR, and the node has not received a pod with this address", ev.peer.at)
	}
	return "the node has not received the labels of a pod or of a namespace yet"
}

// A miss is a weighted mismatch. The rule with the lowest total weight is the nearest one.
type miss struct {
	Mismatch
	weight int
}

// These are the weights. A rule that names the right peer is nearer than one that only has the right port.
const (
	slight  = 1 // the wrong protocol, or a rule that is not in force
	small   = 2 // the wrong port, or an except of an ipBlock
	medium  = 3 // the pod or namespace selector, or what may be a Service IP
	distant = 7 // a different address range
	foreign = 8 // a different kind of peer
)

func missed(weight int, kind, format string, args ...any) []miss {
	return []miss{{Mismatch{kind, fmt.Sprintf(format, args...)}, weight}}
}

func weigh(misses []miss) (sum int) {
	for _, m := range misses {
		sum += m.weight
	}
	return sum
}

// nearest returns the rule that comes closest to allowing the connection; the first one wins a tie. It considers Accept
// rules, Baseline Pass rules and, if orPass is set, Admin Pass rules.
func (ev evaluation) nearest(rules []candidate, orPass bool) (ref *RuleRef, mismatches []Mismatch) {
	var least []miss
	for _, c := range rules {
		passHelps := c.Action == Pass && (orPass || c.Tier == Baseline)
		if c.Action != Accept && !passHelps {
			continue
		}
		if misses := ev.misses(c); misses != nil && (least == nil || weigh(misses) < weigh(least)) {
			ref, least = &c.RuleRef, misses
		}
	}

	for _, m := range least {
		mismatches = append(mismatches, m.Mismatch)
	}
	return ref, mismatches
}

// misses returns the reasons why a rule does not apply to the connection, or nil if it is in force and matches.
func (ev evaluation) misses(c candidate) []miss {
	if c.invalid != nil { // its peers and ports may be meaningless
		return missed(medium+slight, "invalid", "the rule is omitted: %v", c.invalid)
	}

	found := slices.Concat(ev.peerMisses(c), ev.portMisses(c.ports))
	if c.refused != nil {
		found = append(found, missed(slight, "budget", "%v", c.refused)...)
	}
	if c.doubtful {
		found = append(found, missed(slight, "unknown", "the node has not received the labels of %s or of its namespace",
			ev.pod.short())...)
	}
	return found
}

// portMisses returns why none of a rule's ports matches the connection, or nil if one does or the rule lists none.
func (ev evaluation) portMisses(ports []Port) []miss {
	_, to := ev.ends()
	_, server := ev.owner(to.Addr())

	var listed []string
	otherProtocol := false
	for _, p := range ports {
		protocolMatches := cmp.Or(p.Protocol, ev.protocol) == ev.protocol && ev.protocol != icmp
		numberMatches := p.Number == 0 || (p.Number <= ev.port && ev.port <= max(p.Number, p.End))
		if p.Name != "" {
			numberMatches = server != nil && slices.Contains(
				server.portNumbers(Port{Name: p.Name, Protocol: cmp.Or(p.Protocol, ev.protocol)}), ev.port)
		}
		if protocolMatches && numberMatches {
			return nil
		}

		otherProtocol = otherProtocol || numberMatches
		listed = append(listed, describePort(p, server))
	}

	switch {
	case len(ports) == 0:
		return nil
	case ev.protocol == icmp:
		return missed(small, "protocol", "the rule has %s, and only a rule without ports matches ICMP", enumerate(listed))
	case otherProtocol:
		return missed(slight, "protocol", "the rule has %s, not %s", enumerate(listed), formatPort(ev.protocol, ev.port))
	}
	return missed(small, "port", "the rule has %s, not %s", enumerate(listed), formatPort(ev.protocol, ev.port))
}

// describePort formats a rule's port for a message. For a named port, it adds the numbers that the name has in the
// server pod, which may be nil.
func describePort(p Port, server *Pod) string {
	switch {
	case p.Name == "" && p.Number == 0:
		return "all ports of " + p.Protocol.String()
	case p.Name == "" && p.End > p.Number:
		return fmt.Sprintf("%d-%s", p.Number, formatPort(p.Protocol, p.End))
	case p.Name == "":
		return formatPort(p.Protocol, p.Number)
	}

	var numbers []string
	for _, named := range cmp.Or(server, &Pod{}).Ports {
		if named.Name == p.Name {
			numbers = append(numbers, formatPort(named.Protocol, named.Number))
		}
	}

	name := p.Name
	if p.Protocol != 0 {
		name += "/" + p.Protocol.String()
	}
	return fmt.Sprintf("%s (%s at the destination)", name, cmp.Or(enumerate(numbers), "not a port"))
}

// peerMisses returns the mismatches of the nearest peer.
func (ev evaluation) peerMisses(c candidate) (least []miss) {
	var all [][]miss
	for _, p := range c.peers {
		if p.Block != nil {
			all = append(all, ev.blockMisses(p.Block))
		} else {
			all = append(all, ev.podMisses(p, c.namespace))
		}
	}
	for _, s := range c.nodes {
		all = append(all, ev.nodeMisses(s))
	}

	if len(all) == 0 {
		return nil
	}
	return slices.MinFunc(all, func(a, b []miss) int { return cmp.Compare(weigh(a), weigh(b)) })
}

// blockMisses returns why an ipBlock does not match the peer, or nil if it covers every IP that the peer may have.
func (ev evaluation) blockMisses(b *Block) []miss {
	possible := ev.peer.spans
	if ev.peer.Address.IsValid() {
		possible = []nft.Range{{First: ev.peer.Address, Last: ev.peer.Address}}
	}

	overlaps := func(s nft.Range) bool {
		rest := spansFrom(possible, s.First)
		return len(rest) > 0 && rest[0].Overlaps(s)
	}

	kept := b.spans()
	sticksOut := func(s nft.Range) bool {
		rest := spansFrom(kept, s.Last)
		return len(rest) == 0 || s.First.Less(rest[0].First)
	}

	switch {
	case len(kept) > 0 && !slices.ContainsFunc(possible, sticksOut):
		return nil // the block covers every possible address
	case slices.ContainsFunc(kept, overlaps):
		return missed(medium, "unknown", "the address of %s may be outside the CIDR %v", ev.peer.short(), b.Prefix)
	case overlaps(nft.RangeOf(b.Prefix)):
		holes := slices.DeleteFunc(slices.Clone(b.Except), func(p netip.Prefix) bool { return !overlaps(nft.RangeOf(p)) })
		return missed(small, "except", "the CIDR %v excludes %s, which contains %s", b.Prefix, enumerate(holes),
			ev.peer.addressText())
	}
	return missed(distant, "address", "the CIDR %v does not contain %s", b.Prefix, ev.peer.addressText())
}

// podMisses returns why the selectors of p do not match the connection's peer, which may not be a known pod at all.
// It returns nil if they match.
func (ev evaluation) podMisses(p Peer, policyNamespace string) (found []miss) {
	namespace, pod := ev.owner(ev.peer.at)
	if pod == nil && ev.peer.pod != nil { // a source omits the pods that no rule of this node selects
		found = ev.labelMisses(p, policyNamespace, ev.peer.Namespace, ev.peer.pod)
	}

	switch {
	case found != nil:
		return found
	case p.selectsAllPods() && nft.Covers(ev.ranges().sure, ev.peer.at) && !ev.isHole(nodeAddresses, ev.peer.at):
		return nil
	case pod == nil && (ev.peer.isPod() || ev.isUnknownPod(ev.peer.at)):
		return missed(medium, "unknown", "the node has not received %s with its address from the API yet", ev.peer.short())
	case pod == nil && ev.peer.HostNetwork:
		return missed(foreign, "address",
			"pod selectors do not match %s, which has a node's IP; use a CIDR, such as an ipBlock", ev.peer.short())
	case pod == nil && ev.direction == egress && ev.peer.at.IsPrivate(): // may be a Service IP for the selected pods
		return missed(medium, "address", "the rule selects pods, and %s does not belong to a known pod",
			ev.peer.addressText())
	case pod == nil:
		return missed(foreign, "address", "the rule selects pods, and %s does not belong to a known pod",
			ev.peer.addressText())
	}
	return ev.labelMisses(p, policyNamespace, namespace, pod)
}

// labelMisses returns a miss for each of p's two selectors, for namespaces and for pods, that does not match the pod.
func (ev evaluation) labelMisses(p Peer, policyNamespace, namespace string, pod *Pod) (found []miss) {
	switch labels, known := ev.namespaces[namespace]; {
	case ev.selectsNamespace(&query{namespace: policyNamespace}, p, namespace):
	case p.Namespaces == nil:
		found = missed(medium, "namespace", "the rule selects only pods of the namespace %s, because it lacks a "+
			"namespaceSelector, and the peer is in %s", policyNamespace, namespace)
	case !known:
		found = missed(medium, "unknown", "the labels of the namespace %s are not known", namespace)
	default:
		found = missed(medium, "namespace-labels", "%s", p.Namespaces.unmet(labels, "namespace "+namespace))
	}

	if !p.Pods.Matches(pod.Labels) {
		found = append(found, missed(medium, "pod-labels", "%s", p.Pods.unmet(pod.Labels, "pod "+namespace+"/"+pod.Name))...)
	}
	return found
}

func (ev evaluation) nodeMisses(s Selector) []miss {
	found := missed(foreign, "address", "the rule selects nodes, and %s does not belong to a known node",
		ev.peer.addressText())
	byName := func(a, b *Node) int { return cmp.Compare(a.Name, b.Name) }
	for _, n := range slices.SortedFunc(slices.Values(ev.nodesAt[ev.peer.at]), byName) {
		if s.Matches(n.Labels) {
			return nil
		}
		found = missed(medium, "node-labels", "%s", s.unmet(n.Labels, "node "+n.Name))
	}
	return found
}

// unmet describes the requirements that the labels of an object do not meet.
func (s Selector) unmet(l Labels, object string) string {
	var needs, has []string
	for _, r := range s {
		if (Selector{r}).Matches(l) {
			continue
		}

		need := map[Operator]string{Exists: "the label " + r.Key, DoesNotExist: "the absence of " + r.Key}[r.Operator]
		switch {
		case r.Operator == In && len(r.Values) == 1:
			need = r.Key + "=" + r.Values[0]
		case r.Operator == In || r.Operator == NotIn:
			need = fmt.Sprintf("%s %s (%s)", r.Key, strings.ToLower(string(r.Operator)), enumerate(r.Values))
		}

		state := "lacks " + r.Key
		if value, found := l.Get(r.Key); found {
			state = "has " + r.Key + "=" + value
		}
		needs, has = append(needs, need), append(has, state)
	}

	return fmt.Sprintf("the rule needs %s; %s %s", strings.Join(needs, " and "), object,
		strings.Join(slices.Compact(has), " and "))
}
