package main

import (
	"fmt"
	"slices"
	"strings"
)

// tables returns the tables of the page. Each ratio is the cost of cnikit divided by the cost of the other side.
// The counts keep the whole run below twenty minutes on two idle cores.
func tables() []table {
	const peers, packets = "internal/test/interop", "internal/test/packetcost"
	const vxlan, policy = "overlay/vxlan", "overlay/policy"

	return []table{
		{"machine", nil, machine},
		{"pod start", []benchmark{{packets, "PodStart", 1}}, podStart},
		{"packet instructions", []benchmark{{packets, "PacketInstructions", 1}}, packetInstructions},
		{"plugins", []benchmark{
			{peers, "BesideBridge", 1}, {peers, "BesideHostLocal", 1}, {"cni/remote", "Add", 100},
			{peers, "BesideLibcni", 100},
		}, plugins},
		{"agent", []benchmark{
			{packets, "AgentCPU", 1}, {vxlan, "FromNothing", 5}, {vxlan, "OneNode", 5},
			{policy, "Event", 100}, {policy, "TrackedFlows", 5}, {policy, "TierChange", 20},
		}, agent},
		{"traffic", []benchmark{{vxlan, "Throughput", 8}, {policy, "Packet", 2000}, {policy, "Tiers", 5000}}, traffic},
		{"segments", []benchmark{
			{"overlay/agent/segments", "BesideIP", 3}, {"overlay/agent/segments", "OneChange", 20},
		}, segments},
		{"list", []benchmark{{"datapath", "LivePath", 1}}, list},
		{"hooks", []benchmark{
			{"datapath", "Dispatcher", 1}, {"datapath", "Build", 100}, {"datapath/attach", "Swap$", 50},
			{"datapath/extension", "Regenerate/none|Regenerate/linked", 1},
		}, hooks},
	}
}

// variant is a row or a column: its text on the page, and its name in the benchmark.
type variant struct{ text, name string }

// machine returns the table that says when and on which machine the benchmarks ran.
func machine(r *results) []row {
	c := r.config
	counts := "as in the commands"
	if c["quick"] == "true" {
		counts = "**a trial with `-quick`: do not rely on these figures**"
	}

	dates := []string{c["date"]}
	for _, t := range tables() {
		if day, ok := c["repeated "+t.name]; ok && day != c["date"] {
			dates = append(dates, t.name+": "+day)
		}
	}

	return []row{
		{"date", "processor", "cores", "Linux", "Go", "repetitions"},
		{strings.Join(dates, "; "), c["cpu"], c["cores"], c["kernel"], strings.TrimPrefix(c["go"], "go"), counts},
	}
}

// podStart returns the table for the whole conflist with a running agent.
func podStart(r *results) []row {
	rows := []row{{"ADD, ms", "cnikit", "reference", "ratio", "ratio for DEL"}}
	for _, node := range []variant{
		{"empty node", "empty"}, {"beside 110 pods", "full"}, {"beside 110, all isolated", "isolated"},
		{"beside 110, with a host port", "hostPort"}, {"110 pods at once", "at-once"},
	} {
		m := r.of("PodStart/" + node.name)
		ours, theirs := m("ours-ADD-ms"), m("reference-ADD-ms")
		rows = append(rows, row{node.text, ours, theirs, ours / theirs, m("ours-DEL-ms") / m("reference-DEL-ms")})
	}
	return rows
}

// packetInstructions returns flannel's costs in thousands of instructions, and the other networks' costs relative to
// flannel.
func packetInstructions(r *results) []row {
	everywhere := []variant{
		{"**defaults**", "default"}, {"ptp", "ptp"}, {"isolated pods", "isolated"},
		{"flowtable", "flowtable"}, {"flowtable, ptp", "flowtable-ptp"},
	}
	shown := map[string][]variant{
		"across": slices.Concat(everywhere, []variant{
			{"direct routes", "direct"}, {"direct routes, ptp", "direct-ptp"}, {"flannel's host-gw", "host-gw"},
		}),
		"service": {{"flowtable", "flowtable"}}, // a Service changes only its ratios
		"local":   everywhere,
	}

	rows := []row{{"server", "÷ flannel", "round trip", "datagram", "stream", "connection"}}
	for _, place := range []variant{{"another node", "across"}, {"via a Service", "service"}, {"same node", "local"}} {
		add := func(first string, network variant, metric string, scale float64) {
			m := r.of("PacketInstructions/" + place.name + "/" + network.name)
			cells := row{first, network.text}
			for _, load := range []string{"trip", "datagram", "stream", "connection"} {
				cells = append(cells, m(load+"-"+metric)/scale)
			}
			rows = append(rows, cells)
		}

		add(place.text, variant{"*flannel, in 1,000 instructions*", "flannel"}, "instructions", 1000)
		for _, network := range shown[place.name] {
			add("", network, "ratio", 1)
		}
	}
	return rows
}

// plugins returns the table that compares single plugins and the runtime side with their counterparts.
func plugins(r *results) []row {
	ipam := func(leases string) float64 {
		m := r.of("BesideHostLocal/disk/" + leases + "/ADD")
		return m("ours-ms") / m("host-local-ms")
	}
	return []row{
		{"time", "ratio"},
		{"ADD of `cnikit-bridge` ÷ bridge with host-local", r.of("BesideBridge/plain")("ADD-ratio")},
		{"the same beside 500 pods", r.of("BesideBridge/500-pods")("ADD-ratio")},
		{"ADD of `cnikit-ipam` ÷ host-local, with 100 leases on disk", ipam("100")},
		{"the same with 10,000 leases", ipam("10000")},
		{"ADD with addresses from an agent ÷ standalone", r.of("Add")("ipam-ratio")},
		{"the same with a notice to the agent", r.of("Add")("notices-ratio")},
		{"ADD and DEL with `cni/chain` ÷ libcni", r.of("BesideLibcni/tmpfs")("ours/libcni")},
		{"the same on disk", r.of("BesideLibcni/disk")("ours/libcni")},
	}
}

// agent returns the table of the CPU time that events cost the agent or one of its parts.
func agent(r *results) []row {
	engine := func(benchmark, event string) float64 { return r.of(benchmark)(event+"-cpu-µs") / 1000 }
	return []row{
		{"event", "CPU, ms"},
		{"an idle second with 110 pods", r.of("AgentCPU/pods")("idle-ms/s")},
		{"one more pod", r.of("AgentCPU/pods")("event-ms")},
		{"VXLAN: the start with 10,000 dual-stack peers", r.of("FromNothing")("ms-all")},
		{"VXLAN: one more peer", r.of("OneNode/all")("ms-add10000")},
		{"policies: an isolated local pod is added or removed", engine("Event", "local")},
		{"policies: it reuses an IP, beside 50,000 connections (a small cluster)", engine("TrackedFlows", "local")},
		{"policies: a NetworkPolicy is added or removed", engine("Event", "policy")},
		{"policies: one of 100 cluster policies is added or removed", engine("TierChange", "policy")},
	}
}

// traffic returns the table of what the tunnel and policies add to the cost of packets.
func traffic(r *results) []row {
	policy := func(text, node string) row {
		return row{text, r.of("Packet/new")(node + "-ratio"), r.of("Packet/established")(node + "-ratio")}
	}
	tiers := func(state string) float64 {
		m := r.of("Tiers/" + state)
		return m("last-cpu-µs") / m("without-cpu-µs")
	}
	return []row{
		{"ratio", "new connection", "established"},
		{"our VXLAN tunnel ÷ one made with ip(8)", "", r.of("Throughput")("backend/hand")},
		policy("isolated pods with 100 allowed peers ÷ no policy", "pods100"),
		policy("the same with 50,000 allowed peers", "pods50000"),
		policy("a queue to user space ÷ no policy", "queue"),
		{"100 cluster policies, of which the last accepts ÷ none", tiers("new"), tiers("established")},
	}
}

func list(r *results) []row {
	rows := []row{{"a frame", "10 hooks, ns", "32 hooks, ns", "÷ list"}}
	few, many := r.of("LivePath/10"), r.of("LivePath/32")
	for _, way := range []variant{
		{"a TCX list, one program for each hook", "list"}, {"dispatcher, inlined", "pasted"},
		{"dispatcher, called", "called"}, {"lower bound: without hooks", "bare"},
	} {
		ns := way.name + "-ns"
		rows = append(rows, row{way.text, few(ns), many(ns), many(ns) / many("list-ns")})
	}
	return rows
}

// hooks returns the table that compares running, loading and replacing hooks with doing the same by hand.
func hooks(r *results) []row {
	var swaps []float64
	for _, point := range []string{"tcx", "cgroup", "tail_call", "clsact", "xdp", "generic_xdp"} {
		swaps = append(swaps, r.of("Swap/"+point)("x-by-hand"))
	}
	swap := fmt.Sprintf("%s to %s", figure(slices.Min(swaps)), figure(slices.Max(swaps)))
	reload := r.of("Regenerate/linked")("cpu-ms/op") / r.of("Regenerate/none")("cpu-ms/op")

	return []row{
		{"time", "ratio"},
		{"running an inlined TC hook ÷ by hand", r.of("Dispatcher/TC")("pasted/straight-slopes")},
		{"the same in XDP", r.of("Dispatcher/XDP")("pasted/straight-slopes")},
		{"building and loading ten inlined hooks ÷ by hand", r.of("Build/pasted")("build+load/by-hand")},
		{"replacing them under traffic ÷ by hand, depending on the hook point", swap},
		{"reloading 200 attachments with 3 linked extensions ÷ without, in CPU", reload},
	}
}

// segments returns the table of what it costs to create, change and delete layer 2 segments on 100 nodes.
func segments(r *results) []row {
	m := r.of("BesideIP")
	few, many := r.of("OneChange/10"), r.of("OneChange/1000")
	compare := func(text string, ours, theirs float64) row { return row{text, ours, theirs, ours / theirs} }
	return []row{
		{"on 100 nodes", "cnikit", "the other side", "ratio"},
		compare("500 segments appear, in ms, beside `ip -batch` and `bridge -batch`", m("ours-create-ms"), m("ip-create-ms")),
		compare("100 segments go, in ms, beside `ip -batch`", m("ours-delete-ms"), m("ip-delete-ms")),
		compare("one is added, changed and deleted beside 1,000 and beside 10, in ms of CPU",
			many("changes-cpu-ms"), few("changes-cpu-ms")),
		compare("the same in netlink requests", many("requests"), few("requests")),
		compare("a node joins, in writes for each segment", many("join-writes/segment"), few("join-writes/segment")),
	}
}
