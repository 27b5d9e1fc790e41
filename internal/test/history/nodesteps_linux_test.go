package history

import (
	"maps"
	"slices"
)

// This file generates the steps in which Nodes come and go.

// A placement has a Node's arguments for podCIDRs and hostIP.
type placement struct{ cidr, ip int }

// placementCount limits both arguments. With so few values, a node often gets those that another has had.
const placementCount = 5

// members returns the nodes that have a Node after the steps so far.
func (g *generator) members() []string { return slices.Sorted(maps.Keys(g.placed)) }

// nodeChange deletes a Node, recreates it, or changes its IP.
func (g *generator) nodeChange(node string) []step {
	_, member := g.placed[node]

	switch choice := g.IntN(3); {
	case member && choice == 0 && len(g.placed) > 1:
		return g.leave(node)
	case member && choice == 1:
		return g.readdress(node)
	default:
		return g.rejoin(node)
	}
}

// changeOtherNodes changes one or two Nodes, but not that of the given node.
func (g *generator) changeOtherNodes(node string) (steps []step) {
	others := slices.DeleteFunc(slices.Clone(nodeNames), func(name string) bool { return name == node })
	for range pick(g, 1, 2, 2) {
		steps = append(steps, g.nodeChange(pick(g, others...))...)
	}
	return steps
}

// changeNodesDuringFault changes other Nodes while an agent is frozen, down, cut off or on the other release.
func (g *generator) changeNodesDuringFault(node string) []step {
	agent := func(how string) step { return step{Do: "agent", Node: node, How: how} }
	api := func(how string) step { return step{Do: "api", Node: node, How: how} }
	release := step{Do: "release", Node: node}

	around := pick(g,
		[2]step{agent("freeze"), agent("run")},
		[2]step{agent("freeze"), api("expire")},
		[2]step{agent("kill"), agent("run")},
		[2]step{agent("kill"), release},
		[2]step{api("down"), agent("restart")}, // it starts from the stored Nodes
		[2]step{release, release},
	)

	steps := append([]step{around[0]}, g.changeOtherNodes(node)...)
	steps[len(steps)-1].Pause = pick(g, 0, 1000, 3000)
	return append(steps, around[1])
}

// leave deletes a Node, and sometimes its Pods at once.
func (g *generator) leave(node string) []step {
	g.former[node] = g.placed[node]
	delete(g.placed, node)

	steps := []step{{Do: "leave", Node: node, How: pick(g, nodeFirst, machineFirst)}}
	if g.IntN(2) == 0 {
		for _, name := range g.podsOn(node, namespaces...) {
			steps = append(steps, step{Do: "stop", Name: name, How: forced})
		}
	}
	return steps
}

// rejoin gives a node a new Node. If it was away, it gets its pods back, so that the cluster does not run out of them.
func (g *generator) rejoin(node string) []step {
	last, member := g.placed[node]
	if !member {
		last = g.former[node]
	}
	delete(g.placed, node)

	cidrs, ips := g.freePlacements()
	next := placement{cidr: g.keepOrPick(last.cidr, cidrs, 3), ip: g.keepOrPick(last.ip, ips, 2)}
	g.placed[node] = next

	// Without the API server, pods start only after cacheDelay, which would almost never pass by chance.
	rejoin := step{Do: "rejoin", Node: node, CIDR: next.cidr, IP: next.ip}
	if g.IntN(8) == 0 {
		rejoin.How = withoutAPI
		rejoin.Pause = pick(g, 0, int(cacheDelay.Milliseconds())+3000)
	}

	steps := []step{rejoin}
	if !member {
		for _, name := range g.podsOn(node, namespaces...) {
			steps = append(steps, g.start(name, node, g.starts[name].Pod.Namespace))
		}
	}
	return steps
}

// rejoinAll brings back the nodes that have left.
func (g *generator) rejoinAll() (steps []step) {
	for _, node := range nodeNames {
		if _, member := g.placed[node]; !member {
			steps = append(steps, g.rejoin(node)...)
		}
	}
	return steps
}

func (g *generator) readdress(node string) []step {
	_, ips := g.freePlacements()
	next := placement{cidr: g.placed[node].cidr, ip: pick(g, ips...)}
	g.placed[node] = next

	return []step{{Do: "readdress", Node: node, IP: next.ip, How: pick(g, whileRunning, whileRunning, inReboot)}}
}

// freePlacements returns the Pod CIDRs and IPs that no Node has.
func (g *generator) freePlacements() (cidrs, ips []int) {
	taken := slices.Collect(maps.Values(g.placed))

	for number := 1; number <= placementCount; number++ {
		if !slices.ContainsFunc(taken, func(p placement) bool { return p.cidr == number }) {
			cidrs = append(cidrs, number)
		}
		if !slices.ContainsFunc(taken, func(p placement) bool { return p.ip == number }) {
			ips = append(ips, number)
		}
	}
	return cidrs, ips
}

// keepOrPick keeps a value in one of n cases, if it is still free. Otherwise it picks any free one.
func (g *generator) keepOrPick(last int, free []int, n int) int {
	if g.IntN(n) == 0 && slices.Contains(free, last) {
		return last
	}
	return pick(g, free...)
}
