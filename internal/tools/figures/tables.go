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
		{"summary", nil, summary},
		{"machine", nil, machine},
		{"pod start", []benchmark{{packets, "PodStart", 1}}, podStart},
		{"agent", []benchmark{{packets, "AgentCPU", 1}}, agent},
		{"bridge", []benchmark{{peers, "BesideBridge", 1}}, bridge},
		{"ipam", []benchmark{{peers, "BesideHostLocal", 1}}, ipam},
		{"remote", []benchmark{{"cni/remote", "Add", 100}}, remote},
		{"chain", []benchmark{{peers, "BesideLibcni", 100}}, chain},
		{"peers", []benchmark{{vxlan, "FromNothing", 5}, {vxlan, "Resync", 15}}, allPeers},
		{"one node", []benchmark{{vxlan, "OneNode", 5}}, oneNode},
		{"throughput", []benchmark{{vxlan, "Throughput", 8}}, throughput},
		{"packet instructions", []benchmark{{packets, "PacketInstructions", 1}}, packetInstructions},
		{"packet time", []benchmark{{packets, "PacketTime", 1}}, packetTime},
		{"policy events", []benchmark{{policy, "Event", 100}, {policy, "TrackedFlows", 5}}, policyEvents},
		{"policy start", []benchmark{{policy, "Start", 10}}, policyStart},
		{"policy packets", []benchmark{{policy, "Packet", 2000}}, policyPackets},
		{"cluster policy packets", []benchmark{{policy, "Tiers", 5000}}, clusterPolicyPackets},
		{"cluster policy events", []benchmark{{policy, "TierChange", 20}}, clusterPolicyEvents},
		{"hook", []benchmark{{"datapath", "Dispatcher", 1}}, hook},
		{"list", []benchmark{{"datapath", "LivePath", 1}}, list},
		{"endpoints", []benchmark{{"datapath", "Endpoints$", 1}}, endpoints},
		{"build", []benchmark{{"datapath", "Build", 100}}, build},
		{"swap", []benchmark{{"datapath/attach", "Swap$", 50}}, swap},
		{"extensions", []benchmark{{"datapath/extension", "Regenerate/none|Regenerate/linked", 1}}, extensions},
	}
}

// variant is a row or a column: its text on the page, and its name in the benchmark.
type variant struct{ text, name string }

// summary returns the headline results. They are generated too, so that they cannot contradict the tables.
// Each line fits into 120 columns.
func summary(r *results) []row {
	item := func(format string, values ...float64) row {
		var figures []any
		for _, value := range values {
			figures = append(figures, figure(value))
		}
		return row{fmt.Sprintf(format, figures...)}
	}

	add := func(node string) float64 {
		m := r.of("PodStart/" + node)
		return m("ours-ADD-ms") / m("reference-ADD-ms")
	}
	trip := func(network string) float64 { return r.of("PacketInstructions/across/" + network)("trip-ratio") }

	return []row{
		item("**Starting a pod:** ADD takes %s times as long as with the reference plugins, and %s beside 110 pods.",
			add("empty"), add("full")),
		item("**Packets:** a round trip costs %s times a replica of flannel's rules (ptp: %s, with direct routes: %s).",
			trip("default"), trip("ptp"), trip("direct-ptp")),
		item("**Slower with NetworkPolicy:** for isolated pods, the ratios are %s for ADD and %s for a round trip.",
			add("isolated"), trip("isolated")),
	}
}

// machine returns the table that says when and on which machine the benchmarks ran.
func machine(r *results) []row {
	c := r.config
	counts := "as in the commands"
	if c["quick"] == "true" {
		counts = "**a trial with `-quick`: do not rely on these figures**"
	}

	dates := []string{c["date"]}
	for _, t := range tables() {
		if day, ok := c["repeated "+t.name]; ok {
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

func agent(r *results) []row {
	rows := []row{{"the agent's CPU, ms", "idle, per second", "one more pod"}}
	for _, node := range []variant{{"110 pods", "pods"}, {"110 isolated pods", "isolated"}} {
		m := r.of("AgentCPU/" + node.name)
		rows = append(rows, row{node.text, m("idle-ms/s"), m("event-ms")})
	}
	return rows
}

// bridge returns the table that compares the plugin alone with the reference bridge plugin.
func bridge(r *results) []row {
	rows := []row{{"ADD, ms", "cnikit", "reference", "minimal", "ratio", "ratio for DEL"}}
	for _, node := range []variant{
		{"empty node", "plain"}, {"on disk", "disk"}, {"with `ipMasq`", "ipMasq"}, {"beside 500 pods", "500-pods"},
	} {
		m := r.of("BesideBridge/" + node.name)
		rows = append(rows,
			row{node.text, m("ours-ADD-ms"), m("reference-ADD-ms"), m("minimal-ADD-ms"), m("ADD-ratio"), m("DEL-ratio")})
	}
	return rows
}

func ipam(r *results) []row {
	rows := []row{{"on disk, ms", "leases", "cnikit", "host-local", "ratio"}}
	for _, op := range []string{"ADD", "DEL"} {
		for _, leases := range []variant{{"100", "100"}, {"10,000", "10000"}} {
			m := r.of("BesideHostLocal/disk/" + leases.name + "/" + op)
			ours, theirs := m("ours-ms"), m("host-local-ms")
			rows = append(rows, row{op, leases.text, ours, theirs, ours / theirs})
		}
	}
	return rows
}

func remote(r *results) []row {
	m := r.of("Add")
	return []row{
		{"ADD", "with the agent ÷ standalone"},
		{"everything in the agent", m("everything-ratio")},
		{"addresses from the agent", m("ipam-ratio")},
		{"addresses and a notice, which is additional work", m("notices-ratio")},
		{"lower bound: start of `thick-plugin`", m("start-ratio")},
	}
}

func chain(r *results) []row {
	rows := []row{{"cache", "cnikit ÷ libcni", "cnikit ÷ lower bound"}}
	for _, cache := range []variant{
		{"tmpfs", "tmpfs"}, {"tmpfs, negotiated version, 110 other attachments", "tmpfs,negotiated,110pods"},
		{"disk", "disk"},
	} {
		m := r.of("BesideLibcni/" + cache.name)
		rows = append(rows, row{cache.text, m("ours/libcni"), m("ours/exec")})
	}
	return rows
}

func allPeers(r *results) []row {
	rows := []row{{"CPU, ms", "cnikit", "netlink calls", "kernel", "cnikit with the filter"}}
	for _, c := range []variant{{"from nothing", "FromNothing"}, {"resync, zero writes", "Resync"}} {
		m := r.of(c.name)
		rows = append(rows, row{c.text, m("ms-backend"), m("ms-library"), m("ms-raw"), m("ms-all")})
	}
	return rows
}

func oneNode(r *results) []row {
	rows := []row{{"CPU, ms", "100 peers", "10,000 peers"}}
	m := r.of("OneNode/all")
	for _, event := range []variant{{"a node is added", "add"}, {"it changes", "change"}, {"it is removed", "remove"}} {
		rows = append(rows, row{event.text, m("ms-" + event.name + "100"), m("ms-" + event.name + "10000")})
	}
	return rows
}

func throughput(r *results) []row {
	m := r.of("Throughput")
	tunnel := func(text, name string, ratio any) row { return row{text, m("Gbit/s-" + name), ratio} }
	return []row{
		{"tunnel", "Gbit/s", "CPU ÷ by hand"},
		tunnel("cnikit", "backend", m("backend/hand")),
		tunnel("by hand", "hand", ""),
		tunnel("noise: a second one by hand", "hand2", m("hand2/hand")),
		tunnel("cnikit with the filter", "all", m("all/handNAT")),
		tunnel("by hand with masquerading", "handNAT", ""),
	}
}

// networks are the rows of a table of packets, by the place of the server.
type networks map[string][]variant

func packetInstructions(r *results) []row {
	everywhere := []variant{
		{"**defaults**", "default"}, {"ptp", "ptp"}, {"isolated pods", "isolated"},
		{"flowtable", "flowtable"}, {"flowtable, ptp", "flowtable-ptp"},
	}
	return packetRows(r, "PacketInstructions", variant{"1,000 instructions", "instructions"}, networks{
		"across": slices.Concat(everywhere, []variant{
			{"direct routes", "direct"}, {"direct routes, ptp", "direct-ptp"}, {"flannel's host-gw", "host-gw"},
			{"lower bound: node to node", "nodes"},
		}),
		"service": {{"flowtable", "flowtable"}}, // a Service changes only its ratios
		"local":   everywhere,
	})
}

// packetTime omits the flowtable, which not every machine has.
func packetTime(r *results) []row {
	return packetRows(r, "PacketTime", variant{"µs", "ns"}, networks{"across": {
		{"**defaults**", "default"}, {"ptp", "ptp"}, {"isolated pods", "isolated"}, {"direct routes, ptp", "direct-ptp"},
		{"noise: a second flannel", "twin"},
	}})
}

// packetRows returns flannel's costs in thousands of the unit, and the other networks' costs relative to flannel.
func packetRows(r *results, benchmark string, unit variant, shown networks) []row {
	rows := []row{{"server", "÷ flannel", "round trip", "datagram", "stream", "connection"}}
	for _, place := range []variant{{"another node", "across"}, {"via a Service", "service"}, {"same node", "local"}} {
		if shown[place.name] == nil {
			continue
		}

		add := func(first string, network variant, metric string, scale float64) {
			m := r.of(benchmark + "/" + place.name + "/" + network.name)
			cells := row{first, network.text}
			for _, load := range []string{"trip", "datagram", "stream", "connection"} {
				cells = append(cells, m(load+"-"+metric)/scale)
			}
			rows = append(rows, cells)
		}

		add(place.text, variant{"*flannel, in " + unit.text + "*", "flannel"}, unit.name, 1000)
		for _, network := range shown[place.name] {
			add("", network, "ratio", 1)
		}
	}
	return rows
}

func policyEvents(r *results) []row {
	rows := []row{{"ms", "time, median", "CPU, mean"}}
	for _, c := range []struct{ text, benchmark, name string }{
		{"lower bound: a bare transaction with one element", "Event", "limit"},
		{"a pod changes without an effect on rules", "Event", "status"},
		{"a remote pod joins or leaves the set of all pods", "Event", "remote"},
		{"a policy of a local pod is added or removed", "Event", "policy"},
		{"an isolated local pod is added or removed", "Event", "local"},
		{"it reuses an IP, beside 50,000 connections (a small cluster)", "TrackedFlows", "local"},
	} {
		m := r.of(c.benchmark)
		rows = append(rows, row{c.text, m(c.name+"-µs") / 1000, m(c.name+"-cpu-µs") / 1000})
	}
	return rows
}

func policyStart(r *results) []row {
	m := r.of("Start")
	return []row{
		{"without the kernel", "CPU, mean, ms", "heap per pod, bytes"},
		{"the first compilation", m("compile-cpu-µs") / 1000, m("B/pod")},
	}
}

func policyPackets(r *results) []row {
	rows := []row{{"time ÷ a node without policies", "new connection", "established"}}
	first, later := r.of("Packet/new"), r.of("Packet/established")
	for _, node := range []variant{
		{"the pods are not isolated", "open"}, {"both pods are isolated, 100 allowed pods", "pods100"},
		{"50,000 allowed pods", "pods50000"}, {"a queue to user space", "queue"},
	} {
		rows = append(rows, row{node.text, first(node.name + "-ratio"), later(node.name + "-ratio")})
	}
	return rows
}

func clusterPolicyPackets(r *results) []row {
	rows := []row{{"CPU ÷ without cluster policies", "new connection", "established"}}
	first, later := r.of("Tiers/new"), r.of("Tiers/established")
	for _, node := range []variant{
		{"100 cluster policies, and no rule matches", "none"}, {"the last rule accepts the port", "last"},
		{"no rule matches, and the NetworkPolicy is absent", "alone"},
	} {
		const without = "without-cpu-µs"
		with := node.name + "-cpu-µs"
		rows = append(rows, row{node.text, first(with) / first(without), later(with) / later(without)})
	}
	return rows
}

func clusterPolicyEvents(r *results) []row {
	rows := []row{{"with 100 cluster policies", "CPU, mean, ms"}}
	m := r.of("TierChange")
	for _, event := range []variant{
		{"a remote pod is added or removed", "remote"}, {"a local pod is added or removed", "local"},
		{"a cluster policy is added or removed", "policy"},
	} {
		rows = append(rows, row{event.text, m(event.name+"-cpu-µs") / 1000})
	}
	return rows
}

func hook(r *results) []row {
	rows := []row{{"program", "an inlined hook, ns", "its counter, ns", "inlined ÷ by hand", "called ÷ calls by hand"}}
	for _, kind := range []string{"TC", "XDP"} {
		m := r.of("Dispatcher/" + kind)
		rows = append(rows,
			row{kind, m("pasted-ns/hook"), m("counters-ns/hook"), m("pasted/straight-slopes"), m("called/calls")})
	}
	return rows
}

func list(r *results) []row {
	rows := []row{{"a frame", "10 hooks, ns", "32 hooks, ns", "÷ list"}}
	few, many := r.of("LivePath/10"), r.of("LivePath/32")
	for _, way := range []variant{
		{"a TCX list, one program for each hook", "list"}, {"dispatcher, inlined", "pasted"},
		{"dispatcher, called", "called"}, {"inlined, shared", "shared"}, {"inlined, with an exit handler", "exit"},
		{"lower bound: without hooks", "bare"},
	} {
		ns := way.name + "-ns"
		rows = append(rows, row{way.text, few(ns), many(ns), many(ns) / many("list-ns")})
	}
	return rows
}

func endpoints(r *results) []row {
	m := r.of("Endpoints")
	return []row{
		{"1,000 endpoints", "CPU, ms", "kernel memory, MiB"},
		{"one shared dispatcher, 1,000 masks", m("shared-ms"), m("shared-MiB")},
		{"one dispatcher each", m("dedicated-ms"), m("dedicated-MiB")},
	}
}

func build(r *results) []row {
	rows := []row{{"ten hooks", "plan, build and load, ms", "load by hand, ms", "cnikit ÷ by hand"}}
	for _, way := range []variant{{"inlined", "pasted"}, {"called", "called"}} {
		m := r.of("Build/" + way.name)
		rows = append(rows, row{way.text, m("build+load-µs") / 1000, m("by-hand-load-µs") / 1000, m("build+load/by-hand")})
	}
	return rows
}

func swap(r *results) []row {
	rows := []row{{"ms", "`Load`", "`Activate`", "all steps ÷ by hand"}}
	for _, point := range []variant{
		{"TCX", "tcx"}, {"cgroup", "cgroup"}, {"PROG_ARRAY entry", "tail_call"}, {"clsact", "clsact"},
		{"XDP, driver (veth)", "xdp"}, {"XDP, generic", "generic_xdp"},
	} {
		m := r.of("Swap/" + point.name)
		rows = append(rows, row{point.text, m("load-µs") / 1000, m("activate-µs") / 1000, m("x-by-hand")})
	}
	return rows
}

func extensions(r *results) []row {
	rows := []row{{"200 attachments", "CPU, ms", "calls (first load)", "verifier passes"}}
	for _, mode := range []variant{{"without extensions", "none"}, {"3 uniform extensions, linked", "linked"}} {
		m := r.of("Regenerate/" + mode.name)
		calls := fmt.Sprintf("%.0f (%.0f)", m("calls/op"), m("first-calls"))
		rows = append(rows, row{mode.text, m("cpu-ms/op"), calls, m("passes/op")})
	}
	return rows
}
