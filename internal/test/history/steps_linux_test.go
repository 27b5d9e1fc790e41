package history

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// A step is one event of a history, and prints as a line of JSON. [history.play] says what the fields mean for each
// value of Do. A step that has nothing to act on does nothing, so you can delete lines before a replay.
type step struct {
	Do     string     `json:"do"`
	Node   string     `json:"node,omitempty"`
	Name   string     `json:"name,omitempty"` // of a pod or namespace, or a banned address
	How    string     `json:"how,omitempty"`
	CIDR   int        `json:"cidr,omitempty"`   // see podCIDRs
	IP     int        `json:"ip,omitempty"`     // see hostIP
	Closed bool       `json:"closed,omitempty"` // the node's firewall denies by default
	Pod    podSpec    `json:"pod,omitzero"`
	Policy policy     `json:"policy,omitzero"`
	Hit    *pluginHit `json:"hit,omitempty"`
	Pause  int        `json:"pause,omitempty"` // after the step, in milliseconds
}

// readSteps reads the steps in a file, such as the output of a failed test. It ignores all other text.
func readSteps(t *testing.T, path string) (steps []step) {
	text, err := os.ReadFile(path)
	require.NoError(t, err)

	for line := range strings.Lines(string(text)) {
		if strings.HasPrefix(strings.TrimSpace(line), `{"do":`) {
			var s step
			require.NoError(t, json.NewDecoder(strings.NewReader(line)).Decode(&s), line)
			steps = append(steps, s)
		}
	}
	return steps
}

const (
	episodes        = 4
	stepsPerEpisode = 20
	podCount        = 10
)

var (
	nodeNames = []string{"a", "b", "c"}
	apps      = []string{"web", "db"}
	teams     = []string{"red", "blue"}

	// No policy ever selects the pods of the last namespace, so they start even without the agent.
	namespaces = []string{"shop", "bank", openNamespace}
)

const openNamespace = "open"

// A generator makes the steps of a seed.
type generator struct {
	*rand.Rand
	sick   string          // the node that most steps of this episode hit, so that its faults overlap
	starts map[string]step // the latest start of each pod

	placed map[string]placement // of the nodes that have a Node
	former map[string]placement // of the others
}

func generate(seed int) []step {
	g := &generator{
		Rand: rand.New(rand.NewPCG(uint64(seed), 0)), starts: map[string]step{},
		placed: map[string]placement{}, former: map[string]placement{},
	}
	for i, node := range nodeNames {
		g.placed[node] = placement{cidr: i + 1, ip: i + 1}
	}

	backend := []string{wireGuard, vxlan, vxlanWithRanges}[seed%3]

	// Routers are exempt from the anti-spoofing of policies, so only the bridge's own protection stops their claims.
	steps := []step{{Do: "backend", How: backend}}
	if seed%2 == 0 {
		steps = append(steps, step{Do: "routers", Name: openNamespace})
	}

	steps = append(steps, []step{
		{Do: "join", Node: "a", How: "bridge", Closed: g.IntN(3) == 0},
		{Do: "join", Node: "b", How: "ptp", Closed: g.IntN(3) == 0},
		{Do: "join", Node: "c", How: pick(g, "bridge", "ptp"), Closed: g.IntN(3) == 0},
		{Do: "heal"},
	}...)

	// Each node begins with a pod of each namespace. These run without a policy at first, and then some of their traffic
	// is denied.
	for i := range len(nodeNames) * len(namespaces) {
		steps = append(steps, g.start(fmt.Sprint("p", i), nodeNames[i%3], namespaces[i/3]))
	}
	steps[len(steps)-1].Pause = 3000

	for i, way := range []direction{ingress, egress} {
		only := rule{Peer: peer{Pods: anywhere, App: apps[i]}}
		first := policy{Namespace: namespaces[i], Name: "first", Rules: map[direction][]rule{way: {only}}}
		steps = append(steps, step{Do: "policy", Policy: first})
	}
	steps = append(steps, step{Do: "heal"})

	rushAt := g.IntN(episodes)
	for i := range episodes {
		if i == rushAt {
			steps = append(steps, g.rush()...)
		}
		if g.IntN(2) == 0 {
			steps = append(steps, g.installDuringOutage(fmt.Sprint("new", i))...)
		}
		steps = append(steps, g.episode()...)
	}
	return steps
}

func (g *generator) episode() (steps []step) {
	g.sick = pick(g, g.members()...)
	rejoinAt, changeAt := g.IntN(stepsPerEpisode/2), g.IntN(2*stepsPerEpisode)

	for i := range stepsPerEpisode {
		if i == rejoinAt {
			steps = append(steps, g.rejoinAll()...)
		}
		if i == changeAt {
			steps = append(steps, g.changeNodesDuringFault(g.node())...)
		}
		if g.IntN(30) == 0 {
			steps = append(steps, g.nodeChange(g.node())...)
		}

		s := g.step()
		s.Pause = pick(g, 0, 0, 20, 100, 400, 1000, 3000)
		steps = append(steps, s)

		// By chance, too few pods would change behind the back of an agent. Plugins wait a second for it in each call.
		if s.How == "freeze" && g.IntN(2) == 0 {
			steps = append(steps, step{Do: "restart", Name: g.podOn(s.Node, openNamespace), Pause: 4000})
		}
	}

	// This comes last, because a restart of the agent would hide what its lists have missed.
	if g.IntN(3) > 0 {
		steps = append(steps, g.missedChanges(pick(g, g.members()...))...)
	}
	return append(steps, step{Do: "heal"})
}

// installDuringOutage creates a namespace, its policy and its pod, while the pod's node has no agent or no API server.
// It must follow a heal, so that the node knows that the cluster has policies.
func (g *generator) installDuringOutage(namespace string) []step {
	node := pick(g, g.members()...)
	outage := pick(g, step{Do: "agent", Node: node, How: "kill"}, step{Do: "api", Node: node, How: "down"})
	outage.Pause = pick(g, 0, 1000)

	denyAll := policy{Namespace: namespace, Name: "first", Rules: map[direction][]rule{ingress: {}, egress: {}}}
	start := g.start(fmt.Sprint("p", g.IntN(podCount)), node, namespace)
	start.Pause = 2000
	return []step{outage, {Do: "install", Node: node, How: pick(g, teams...), Policy: denyAll}, start}
}

// rush replaces pods and bans addresses on all nodes, several times a second. That is ordinary work, and it has an
// episode without faults, because those would explain too many warnings.
func (g *generator) rush() (steps []step) {
	for i := range stepsPerEpisode {
		for _, node := range g.members() {
			steps = append(steps,
				step{Do: "restart", Name: g.podOn(node, namespaces...)},
				step{Do: "ban", Node: node, Name: fmt.Sprint("198.51.100.", i)})
		}
		steps[len(steps)-1].Pause = pick(g, 100, 250, 400)
	}
	return append(steps, step{Do: "heal"})
}

// missedChanges deletes and changes objects while a node's watches are down, and then expires the watches. Its
// agent gets no events, so only its next lists tell it what is gone. By chance, this would almost never happen.
//
// The steps create the policies that they delete, so that the cluster does not run out of them.
func (g *generator) missedChanges(node string) []step {
	namespaced, cluster := g.extraPolicy(g.networkPolicy), g.extraPolicy(g.clusterPolicy)

	steps := []step{
		{Do: "api", Node: node, How: "up"},
		{Do: "policy", Policy: namespaced},
		{Do: "policy", Policy: cluster, Pause: 1000},

		{Do: "api", Node: node, How: "down"},
		{Do: "policy", Policy: deletion(namespaced)},
		{Do: "policy", Policy: deletion(cluster)},
		{Do: "stop", Name: g.pod(), How: forced},
		{Do: "label", Name: g.pod(), How: pick(g, apps...)},
		{Do: "team", Name: pick(g, namespaces...), How: pick(g, teams...), Pause: pick(g, 0, 1000)},
	}
	if g.IntN(3) > 0 {
		steps = append(steps, g.changeOtherNodes(node)...)
	}
	return append(steps, step{Do: "api", Node: node, How: "expire"})
}

// extraPolicy returns a policy that has rules, and a name that no other step uses.
func (g *generator) extraPolicy(next func() policy) (p policy) {
	for len(p.Rules) == 0 {
		p = next()
	}

	p.Name = "third"
	return p
}

// deletion returns the policy without its rules, which deletes it.
func deletion(p policy) policy { return policy{Namespace: p.Namespace, Name: p.Name, Tier: p.Tier} }

func pick[T any](g *generator, choices ...T) T { return choices[g.IntN(len(choices))] }

func (g *generator) step() step {
	switch percent := g.IntN(100); {
	case percent < 18:
		s := g.start(fmt.Sprint("p", g.IntN(podCount)), g.node(), pick(g, namespaces...))
		s.Hit = g.hit()
		return s
	case percent < 30:
		return step{Do: "restart", Name: g.pod(), Hit: g.hit()}
	case percent < 37:
		return step{Do: "stop", Name: g.pod(), How: pick(g, graceful, forced, finished, stuck, lostDEL), Hit: g.hit()}
	case percent < 42:
		return step{Do: "label", Name: g.pod(), How: pick(g, apps...)}
	case percent < 44:
		return step{Do: "team", Name: pick(g, namespaces...), How: pick(g, teams...)}
	case percent < 51:
		return step{Do: "policy", Policy: g.networkPolicy()}
	case percent < 56:
		return step{Do: "policy", Policy: g.clusterPolicy()}
	case percent < 70:
		return step{Do: "agent", Node: g.node(), How: pick(g, "freeze", "freeze", "kill", "run", "restart")}
	case percent < 74:
		return step{Do: "release", Node: g.node()}
	case percent < 81:
		return step{Do: "api", Node: g.node(), How: pick(g, "down", "up", "expire")}
	case percent < 85:
		return step{Do: "damage", Node: g.node(), How: flushRules}
	case percent < 92:
		return step{Do: "damage", Node: g.node(), How: pick(g, slices.Sorted(maps.Keys(damages))...)}
	case percent < 98:
		return step{Do: "disk", Node: g.node(), How: pick(g, slices.Sorted(maps.Keys(diskFaults))...)}
	default:
		return step{Do: "reboot", Node: g.node()}
	}
}

// node returns a node that has a Node.
func (g *generator) node() string {
	other := pick(g, g.members()...)
	if _, member := g.placed[g.sick]; !member {
		return other
	}
	return pick(g, g.sick, g.sick, other)
}

func (g *generator) pod() string { return g.podOn(g.node(), namespaces...) }

// podOn returns "" if the node has no pod in these namespaces.
func (g *generator) podOn(node string, namespaces ...string) string {
	names := g.podsOn(node, namespaces...)
	if len(names) == 0 {
		return ""
	}
	return pick(g, names...)
}

func (g *generator) podsOn(node string, namespaces ...string) (names []string) {
	for _, name := range slices.Sorted(maps.Keys(g.starts)) {
		if s := g.starts[name]; s.Node == node && slices.Contains(namespaces, s.Pod.Namespace) {
			names = append(names, name)
		}
	}
	return names
}

func (g *generator) start(name, node, namespace string) step {
	g.starts[name] = step{Do: "start", Name: name, Node: node, Pod: podSpec{
		Namespace: namespace, App: pick(g, apps...), HostPort: g.IntN(2) == 0, Limited: g.IntN(3) == 0,
		Hook: g.IntN(5) == 0, Greedy: g.IntN(3) == 0,
	}}
	return g.starts[name]
}

func (g *generator) hit() *pluginHit {
	if g.IntN(3) > 0 {
		return nil
	}
	return &pluginHit{
		Plugin: pick(g, 0, 0, 1, 2), Syscall: pick(g, "sendto", "sendto", "openat", "close"),
		Count: 1 + g.IntN(pick(g, 6, 24)), Stall: g.IntN(3) == 0,
	}
}

func (g *generator) networkPolicy() policy {
	p := policy{Namespace: pick(g, namespaces[:2]...), Name: pick(g, "first", "second"), App: g.maybe(apps)}
	p.Rules = g.rules(func(direction) rule {
		return rule{Peer: pick(g, peer{}, peer{Pods: sameNamespace, App: g.maybe(apps)}, g.pods(), g.pods(), g.block())}
	})
	return p
}

func (g *generator) clusterPolicy() policy {
	p := policy{Priority: g.IntN(2), Tier: pick(g, admin, baseline), Team: g.maybe(teams), App: g.maybe(apps)}
	p.Name = pick(g, "first", "second")
	p.Rules = g.rules(func(way direction) rule {
		r := rule{Action: pick(g, accept, deny, deny, pass), Peer: g.pods()}
		if way == egress && g.IntN(3) == 0 {
			r.Peer = peer{CIDR: g.block().CIDR}
		}
		return r
	})
	return p
}

// rules returns up to two rules for some directions. Without any direction, the policy is deleted.
func (g *generator) rules(next func(direction) rule) map[direction][]rule {
	rules := map[direction][]rule{}
	for _, way := range pick(g, nil, []direction{ingress}, []direction{egress}, []direction{ingress, egress}) {
		rules[way] = []rule{}
		for range pick(g, 0, 1, 1, 2, 2) {
			r := next(way)
			r.Port = pick(g, 0, mainPort, otherPort)
			rules[way] = append(rules[way], r)
		}
	}
	return rules
}

func (g *generator) pods() peer {
	return peer{Pods: anywhere, Team: g.maybe(teams), App: g.maybe(apps)}
}

func (g *generator) block() peer {
	return pick(g, peer{CIDR: outsideIP + "/32"}, peer{CIDR: "10.244.0.0/16", Except: "10.244.2.0/24"},
		peer{CIDR: "fd00:1::/64"})
}

// maybe returns a value for a label selector, or "" to select everything.
func (g *generator) maybe(values []string) string { return pick(g, "", pick(g, values...)) }
