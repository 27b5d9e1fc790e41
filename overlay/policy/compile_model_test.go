package policy

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Of the hosts of the tests, the first ones are pods on the bridge of the node "here". The others are behind
// a routed link.
const localHosts, hosts = 3, 5

func addressesOf(host int) []netip.Addr {
	subnet := 1 + host/localHosts
	return []netip.Addr{
		netip.AddrFrom4([4]byte{10, 0, byte(subnet), byte(2 + host)}),
		netip.MustParseAddr(fmt.Sprintf("fd00:%d::%d", subnet, 2+host)),
	}
}

func podAt(host int, app string) Pod {
	return Pod{
		Namespace: "x", Name: fmt.Sprint("pod", host), Node: []string{"here", "there"}[host/localHosts],
		Addresses: addressesOf(host), Labels: NewLabels(map[string]string{"app": app}),
	}
}

func app(name string) Selector { return Match(map[string]string{"app": name}) }

func (s Sink) replace(c Cluster) {
	s.Pods.Replace(c.Pods)
	s.Namespaces.Replace(c.Namespaces)
	s.Policies.Replace(c.Policies)
	if s.PodCIDRs != nil {
		s.PodCIDRs.Replace(c.PodCIDRs)
	}
	if s.ClusterPolicies != nil {
		s.Nodes.Replace(c.Nodes)
		s.ClusterPolicies.Replace(c.ClusterPolicies)
	}
}

// A connection is an attempt of a host to reach another.
type connection struct {
	protocol Protocol
	from     netip.Addr
	to       netip.AddrPort
}

func (c connection) String() string { return fmt.Sprint(c.protocol, " ", c.from, " > ", c.to) }

var ports = []uint16{255, 256, 257} // a comparison in the wrong byte order fails for them

// connections returns all connections that pass the node.
func connections(protocols ...Protocol) (all []connection) {
	for pair := range hosts * hosts {
		from, to := pair/hosts, pair%hosts
		if from == to || min(from, to) >= localHosts {
			continue
		}
		for family, target := range addressesOf(to) {
			for _, protocol := range protocols {
				for _, port := range ports {
					all = append(all, connection{protocol, addressesOf(from)[family], netip.AddrPortFrom(target, port)})
				}
			}
		}
	}
	return all
}

// A model is a random cluster, with an evaluator that does not share code with the compiler.
type model struct {
	*rand.Rand
	pods       map[string]Pod
	namespaces map[string]Namespace
	policies   map[string]Policy
	labels     map[Labels]map[string]string
	clock      int64

	clusterPolicies map[string]ClusterPolicy // only for a sink that takes them
	nodes           map[string]Node
	cidrs           map[string]PodCIDR // likewise
}

func newModel(seed int, sink Sink) *model {
	m := &model{
		rand.New(rand.NewPCG(uint64(seed), 0)), map[string]Pod{}, map[string]Namespace{}, map[string]Policy{},
		map[Labels]map[string]string{}, 0, map[string]ClusterPolicy{}, map[string]Node{},
		map[string]PodCIDR{},
	}
	for range 20 {
		m.step(sink)
	}
	sink.replace(m.cluster())
	return m
}

func pick[T any](m *model, of ...T) T { return of[m.IntN(len(of))] }

func some[T any](m *model, most int, one func() T) (list []T) {
	for range m.IntN(most + 1) {
		list = append(list, one())
	}
	return list
}

func (m *model) cluster() Cluster {
	return Cluster{
		Pods: slices.Collect(maps.Values(m.pods)), Namespaces: slices.Collect(maps.Values(m.namespaces)),
		Policies: slices.Collect(maps.Values(m.policies)), Nodes: slices.Collect(maps.Values(m.nodes)),
		ClusterPolicies: slices.Collect(maps.Values(m.clusterPolicies)), PodCIDRs: slices.Collect(maps.Values(m.cidrs)),
	}
}

// step changes one object, and sometimes also a node, a cluster policy or a Pod CIDR.
func (m *model) step(sink Sink) {
	if sink.ClusterPolicies != nil && m.IntN(2) == 0 {
		m.stepCluster(sink)
	}
	if sink.PodCIDRs != nil && m.IntN(3) == 0 {
		m.stepCIDRs(sink)
	}
	switch namespace := pick(m, "x", "y"); m.IntN(5) {
	case 0:
		deliver(m, m.namespaces, namespace, Namespace{namespace, m.someLabels()}, sink.Namespaces)
	case 1, 2:
		p := Policy{namespace, pick(m, "a", "b"), m.selector(), m.isolation(), m.isolation()}
		deliver(m, m.policies, namespace+p.Name, p, sink.Policies)
	default:
		m.clock++
		p := podAt(m.IntN(hosts), "")
		p.Namespace, p.Name, p.Labels = namespace, pick(m, "a", "b", "c", "d"), m.someLabels()
		p.Addresses, p.Since, p.Terminating = p.Addresses[:pick(m, 0, 1, 2, 2, 2, 2)], time.Unix(m.clock, 0), m.IntN(5) == 0
		p.Ports = some(m, 4, func() NamedPort {
			return NamedPort{pick(m, "a", "b"), pick(m, TCP, UDP, SCTP), pick(m, ports...)}
		})
		deliver(m, m.pods, namespace+p.Name, p, sink.Pods)
	}
}

func deliver[T any](m *model, all map[string]T, key string, object T, sink Objects[T]) {
	send := sink.Set
	all[key] = object
	if m.IntN(6) == 0 {
		delete(all, key)
		send = sink.Delete
	}
	if m.IntN(5) == 0 {
		sink.Replace(slices.Collect(maps.Values(all)))
		return
	}
	send(object)
}

func (m *model) value() string { return pick(m, "", "a", "b") }

func (m *model) someLabels() Labels {
	labels := map[string]string{}
	for range m.IntN(4) {
		labels[pick(m, "a", "b")] = m.value()
	}
	m.labels[NewLabels(labels)] = labels
	return NewLabels(labels)
}

func (m *model) selector() Selector {
	return some(m, 2, func() Requirement {
		return Requirement{pick(m, "a", "b"), pick(m, In, NotIn, Exists, DoesNotExist), []string{m.value(), m.value()}}
	})
}

func (m *model) prefix() netip.Prefix {
	a := pick(m, addressesOf(m.IntN(hosts))...)
	return netip.PrefixFrom(a, a.BitLen()-pick(m, 0, 0, 1, 2, 8, a.BitLen()))
}

func (m *model) port() Port {
	n := pick(m, ports...)
	p := pick(m, Port{}, Port{Number: n}, Port{Number: n - 1, End: n}, Port{Name: pick(m, "a", "b")})
	p.Protocol = pick(m, TCP, UDP, SCTP)
	return p
}

func (m *model) isolation() *Isolation {
	peer := func() Peer {
		namespaces := m.selector()
		return pick(m, Peer{Pods: m.selector()}, Peer{Pods: m.selector(), Namespaces: &namespaces},
			Peer{Block: &Block{m.prefix(), some(m, 3, m.prefix)}})
	}
	allow := &Isolation{some(m, 3, func() Rule { return Rule{some(m, 3, peer), some(m, 2, m.port)} })}
	if m.IntN(8) == 0 { // enough rules with equal ports to be merged
		same := some(m, 2, m.port)
		for range fewRules + 1 {
			allow.Allow = append(allow.Allow, Rule{append(some(m, 1, peer), peer())[pick(m, 0, 0, 0, 0, 0, 0, 0, 1):], same})
		}
	}
	return pick(m, nil, allow, allow)
}

func (m *model) owner(a netip.Addr) (owner Pod) {
	for _, terminating := range []bool{false, true} {
		for _, p := range m.pods {
			if p.Terminating == terminating && slices.Contains(p.Addresses, a) && p.Since.After(owner.Since) {
				owner = p
			}
		}
		if owner.Name != "" {
			break
		}
	}
	return owner
}

func (m *model) matches(s Selector, l Labels) bool {
	return !slices.ContainsFunc(s, func(r Requirement) bool {
		value, has := m.labels[l][r.Key]
		in := has && slices.Contains(r.Values, value)
		return r.Operator == In && !in || r.Operator == NotIn && in || r.Operator == Exists && !has ||
			r.Operator == DoesNotExist && has
	})
}

// allows returns the verdict of the node "here".
func (m *model) allows(c connection) bool {
	return (m.owner(c.from).Node != "here" || m.decide(c, egress).allowed) &&
		(m.owner(c.to.Addr()).Node != "here" || m.decide(c, ingress).allowed)
}

// passes returns the verdict of the policies of a pod's namespace, and whether they isolate it.
func (m *model) passes(c connection, pod Pod, peer netip.Addr, d direction) (allowed, isolated bool) {
	for _, p := range m.policies {
		part := [directions]*Isolation{ingress: p.Ingress, egress: p.Egress}[d]
		if p.Namespace != pod.Namespace || part == nil || !m.matches(p.Pods, pod.Labels) {
			continue
		}
		isolated = true
		for _, r := range part.Allow {
			if m.ruleMatches(r, p.Namespace, c, peer) {
				return true, true
			}
		}
	}
	return !isolated, isolated
}

func (m *model) ruleMatches(r Rule, namespace string, c connection, peer netip.Addr) bool {
	isPeer := func(p Peer) bool { return m.isPeer(p, namespace, peer) }
	isPort := func(p Port) bool { return m.isPort(p, c) }
	return (len(r.Peers) == 0 || slices.ContainsFunc(r.Peers, isPeer)) &&
		(len(r.Ports) == 0 || slices.ContainsFunc(r.Ports, isPort))
}

func (m *model) isPeer(p Peer, namespace string, a netip.Addr) bool {
	if p.Block != nil {
		return p.Block.Prefix.Contains(a) &&
			!slices.ContainsFunc(p.Block.Except, func(e netip.Prefix) bool { return e.Contains(a) })
	}
	if p.Namespaces != nil && len(*p.Namespaces)+len(p.Pods) == 0 && m.isInPodCIDR(a) == fullMatch {
		return true
	}
	pod := m.owner(a)
	inside := pod.Namespace == namespace
	if n, known := m.namespaces[pod.Namespace]; p.Namespaces != nil {
		inside = len(*p.Namespaces) == 0 || known && m.matches(*p.Namespaces, n.Labels)
	}
	return pod.Name != "" && inside && m.matches(p.Pods, pod.Labels)
}

func (m *model) isPort(p Port, c connection) bool {
	n := c.to.Port()
	if p.Name != "" {
		return p.Protocol == c.protocol && slices.Contains(m.owner(c.to.Addr()).Ports, NamedPort{p.Name, c.protocol, n})
	}
	return p.Protocol == c.protocol && (p.Number == 0 || n == p.Number || n > p.Number && n <= p.End)
}

// rounds returns few by hand, and many times the scale otherwise.
func rounds(t *testing.T, few, many int) int {
	if testenv.Everything(t) {
		return testenv.Scale(t, many)
	}
	return few
}

func TestRulesEqualTheNaiveEvaluator(t *testing.T) {
	all, denied, total := connections(TCP, UDP, SCTP), 0, 0
	for seed := range rounds(t, 8, 200) {
		e, err := New(Config{Node: "here", PodCIDRs: seed%2 == 1})
		require.NoError(t, err)
		m := newModel(seed, e.Sink())
		for range 20 {
			m.step(e.Sink())
			rules := Compile("here", m.cluster())
			require.Equal(t, rules.String(), e.Rules().String(), "seed %d", seed)
			require.True(t, layout{}.next(rules, Config{}).Equal(e.want.Table), "seed %d", seed)
			for _, c := range all {
				want := m.allows(c)
				if rules.Allows(c.protocol, c.from, c.to) != want {
					t.Fatalf("seed %d: %v: want %v\n%v", seed, c, want, rules)
				}
				total++
				if !want {
					denied++
				}
			}
		}
	}
	require.InDelta(t, 0.5, float64(denied)/float64(total), 0.4, "both outcomes are frequent")
}
