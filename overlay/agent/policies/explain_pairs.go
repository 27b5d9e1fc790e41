package policies

import (
	"cmp"
	"fmt"
	"iter"
	"net/netip"
	"path"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/overlay/policy"
	policykube "github.com/cnikit/cnikit/overlay/policy/kube"
)

// An inquiry is a question whose ends have been resolved. A StatefulSet has several pods, so there may be many pairs
// of a client and a server. The first pair gets an explanation, and the others only confirm its verdict.
type inquiry struct {
	*scenario
	question         policy.Question
	clients, servers []party

	simulation simulation
	blocks     struct{ any, ipv6 bool } // whether the rules have such ipBlocks or networks
}

type simulation = opaque.Simulation[policy.Question, policy.End, policy.Explanation, policy.Verdict]

// A party is a client or a server.
type party struct {
	asked   string      // see plainName
	pod     *corev1.Pod // nil for an IP
	end     policy.End
	ipv6    bool // it has an IPv6 address
	guessed bool // it has no IP, and the manifests don't say which it may get
}

// newInquiry resolves the ends of a question, and indexes the cluster with their stand-ins.
func (s *scenario) newInquiry(q policy.Question) (in *inquiry, err error) {
	from, to := s.replicas(q.From), s.replicas(q.To)
	from, to = withoutOnly(from, to), withoutOnly(to, from)
	if len(from) == 0 {
		from, to = []policy.End{q.From}, []policy.End{q.To} // both name one pod
	}

	in = &inquiry{scenario: s, question: q}
	if in.clients, err = s.resolveAll(from, nil); err != nil {
		return nil, err
	}
	if in.servers, err = s.resolveAll(to, &in.clients[0]); err != nil {
		return nil, err
	}

	in.blocks.any, in.blocks.ipv6 = s.hasBlocks(netip.Addr.IsValid), s.hasBlocks(netip.Addr.Is6)
	in.simulation = opaque.NewSimulation(s.cluster()).(simulation)
	return in, nil
}

// withoutOnly drops the end whose only peer would be itself.
func withoutOnly(ends, peers []policy.End) []policy.End {
	return slices.DeleteFunc(slices.Clone(ends), func(end policy.End) bool {
		return len(peers) == 1 && plainName(end) == plainName(peers[0])
	})
}

// plainName returns namespace/name without a kind, or "" for an IP.
func plainName(end policy.End) string {
	if end.Name == "" {
		return ""
	}
	return end.Namespace + "/" + path.Base(end.Name)
}

// resolveAll returns a party for each end. client is nil if the ends are the clients.
func (s *scenario) resolveAll(ends []policy.End, client *party) (all []party, _ error) {
	for _, end := range ends {
		pod, err := s.resolvePod(end, cmp.Or(client, &party{}).pod)
		if err != nil {
			return nil, err
		}

		p := party{asked: plainName(end), pod: pod, end: s.endFor(end, pod, client == nil), ipv6: end.Address.Is6()}
		if pod != nil {
			converted, _ := policykube.ConvertPod(pod)
			p.ipv6 = slices.ContainsFunc(converted.Addresses, netip.Addr.Is6)
			if !pod.Spec.HostNetwork && len(converted.Addresses) == 0 {
				p.end.Within = s.knownPodCIDRs(pod.Spec.NodeName)
				p.guessed = len(p.end.Within) == 0
			}
		}
		all = append(all, p)
	}
	return all, nil
}

// A pair has the indexes of a client and a server.
type pair struct{ client, server int }

// pairs returns the pairs to check. There is at least one. A pod is paired with itself only if nothing else is left.
func (in *inquiry) pairs() iter.Seq[pair] {
	only := len(in.clients) == 1 && len(in.servers) == 1
	return func(yield func(pair) bool) {
		for i, from := range in.clients {
			for j, to := range in.servers {
				if itself := from.asked == to.asked; (only || !itself) && !yield(pair{i, j}) {
					return
				}
			}
		}
	}
}

// firstPair returns the first pair that matches, and whether there is one.
func (in *inquiry) firstPair(matches func(pair) bool) (pair, bool) {
	for p := range in.pairs() {
		if matches(p) {
			return p, true
		}
	}
	return pair{}, false
}

// A guess returns the Pod CIDRs to assume if the manifests have none. peerIPv6 means that the other end has such an IP.
type guess func(peerIPv6 bool) []string

func (in *inquiry) usualPodCIDRs(peerIPv6 bool) []string {
	if in.question.Family == 6 || peerIPv6 || in.blocks.ipv6 {
		return []string{usualPodCIDR4, usualPodCIDR6}
	}
	return []string{usualPodCIDR4}
}

func anyPodCIDRs(bool) []string { return []string{"0.0.0.0/0", "::/0"} }

// endsOf returns the ends of parties that connect with the peers.
func endsOf(parties, peers []party, assume guess) (ends []policy.End) {
	assumed := prefixes(assume(slices.ContainsFunc(peers, func(p party) bool { return p.ipv6 }))...)
	for _, p := range parties {
		if p.guessed {
			p.end.Within = assumed
		}
		ends = append(ends, p.end)
	}
	return ends
}

// portOf returns the question's port for a server.
func (in *inquiry) portOf(to party) string {
	if to.pod != nil && to.pod.Spec.HostNetwork {
		return portOn(to.pod, in.question.Port)
	}
	return in.question.Port
}

// ask returns the compiler's explanation for a pair.
func (in *inquiry) ask(p pair, assume guess) (policy.Explanation, error) {
	from, to := in.clients[p.client:][:1], in.servers[p.server:][:1]

	q := in.question
	q.From = endsOf(from, to, assume)[0]
	q.To = endsOf(to, from, assume)[0]
	q.Port = in.portOf(to[0])
	return in.simulation.Explain(q)
}

// askAll returns a function with the verdicts of each pair's connections. They are missing if ask would fail.
func (in *inquiry) askAll(assume guess) func(pair) []policy.Verdict {
	var ports []string
	for _, to := range in.servers {
		ports = append(ports, in.portOf(to))
	}

	clients, servers := endsOf(in.clients, in.servers, assume), endsOf(in.servers, in.clients, assume)
	table := in.simulation.Verdicts(in.question, clients, servers, ports)
	return func(p pair) []policy.Verdict { return table[p.client][p.server] }
}

// answer explains the first pair, and makes the verdict unknown if another pair has a different one.
func (in *inquiry) answer() (policy.Explanation, error) {
	first, _ := in.firstPair(func(pair) bool { return true })
	e, err := in.ask(first, in.usualPodCIDRs)
	if err != nil {
		return e, err
	}

	unqualified := verdictsOf(e)
	verdicts := func(pair) []policy.Verdict { return unqualified }
	if len(in.clients) > 1 || len(in.servers) > 1 {
		verdicts = in.askAll(in.usualPodCIDRs)
	}
	if p, found := in.firstPair(func(p pair) bool { return verdicts(p) == nil }); found {
		return in.ask(p, in.usualPodCIDRs) // for its error
	}
	in.warnOfAddresses(verdicts)

	e.Notes = append(e.Notes, in.assumptions(first)...)
	if e.Verdict == policy.Unknown {
		e.Notes = append(e.Notes,
			"to get a verdict, name specific pods, add manifests with their IPs, or set narrower -pod-cidrs")
	}
	in.nodes.noteTunnelSource(&e)
	hints := in.dnatHints()
	hints.qualifyVerdict(&e)

	for p := range in.pairs() {
		if findDifference(unqualified, verdicts(p)) < 0 {
			continue
		}

		// The hints may remove the difference. So may the guess for this pair, which can have fewer IP families.
		other, err := in.ask(p, in.usualPodCIDRs)
		if err != nil {
			return other, err
		}
		hints.qualifyVerdict(&other)
		if n := findDifference(verdictsOf(e), verdictsOf(other)); n >= 0 {
			noteDifference(&e, other.Connections[n])
			break
		}
	}
	return e, nil
}

// assumptions returns notes on the stand-ins of a pair, and on the Pod CIDRs that were guessed for it.
func (in *inquiry) assumptions(p pair) (notes []string) {
	from, to := in.clients[p.client], in.servers[p.server]
	for _, pod := range []*corev1.Pod{from.pod, to.pod} {
		if pod != nil && pod.Kind == standIn {
			w := pod.OwnerReferences[0]
			notes = append(notes,
				fmt.Sprintf("pod %s/%s stands for a pod of the %s %s", pod.Namespace, pod.Name, w.Kind, w.Name))
		}
	}

	if in.blocks.any && (from.guessed || to.guessed) {
		notes = append(notes, fmt.Sprintf(
			"pods without an address are assumed to be in %s; set -pod-cidrs for another range",
			strings.Join(in.usualPodCIDRs(from.ipv6 || to.ipv6), " and ")))
	}
	return distinct(notes)
}

// warnOfAddresses warns if the verdicts depend on the guessed Pod CIDRs.
func (in *inquiry) warnOfAddresses(verdicts func(pair) []policy.Verdict) {
	parties := slices.Concat(in.clients, in.servers)
	if !slices.ContainsFunc(parties, func(p party) bool { return p.guessed }) {
		return
	}

	// Only an ipBlock or a networks peer tells the IPs of a pod apart.
	onlyPods := !slices.ContainsFunc(parties, func(p party) bool { return p.pod == nil || p.pod.Spec.HostNetwork })
	if onlyPods && !in.blocks.any {
		return
	}

	anywhere := in.askAll(anyPodCIDRs)
	if _, found := in.firstPair(func(p pair) bool { return findDifference(verdicts(p), anywhere(p)) >= 0 }); found {
		in.warn("the verdict depends on pod IPs that are not in the manifests; set -pod-cidrs")
	}
}

// noteDifference makes the verdict of e unknown, because another pair's connection has a different one.
func noteDifference(e *policy.Explanation, c policy.Connection) {
	e.Notes = append(e.Notes, fmt.Sprintf(
		"the verdict differs between the pods of a StatefulSet: from %s to %s it is %s; name one pod",
		cmp.Or(c.From.Name, c.From.Address.String()), cmp.Or(c.To.Name, c.To.Address.String()), c.Verdict))
	e.Verdict = policy.Unknown
	for i := range e.Connections {
		e.Connections[i].Verdict = policy.Unknown
	}
}

func verdictsOf(e policy.Explanation) (all []policy.Verdict) {
	for _, c := range e.Connections {
		all = append(all, c.Verdict)
	}
	return all
}

// findDifference returns the index of a verdict of other that differs from the wanted ones, or -1. If only one IP
// family is wanted, that verdict counts for both.
func findDifference(want, other []policy.Verdict) int {
	for i, v := range other {
		if v != want[min(i, len(want)-1)] {
			return i
		}
	}
	return -1
}
