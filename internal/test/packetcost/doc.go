// Package packetcost measures the CPU that a packet between pods costs on the network of examples/bridge-vxlan,
// relative to a replica of flannel's rules. With the same agents, other benchmarks measure what a new pod or node
// costs. It has only benchmarks and their tests; docs/reference/benchmarks.md has the results.
//
//	go test ./internal/test/packetcost -run '^$' -bench PacketTime -benchtime 1x -rows default,isolated
//
// # Method for packets
//
// Each row has two nodes of its own on a veth pair, with br_netfilter and rules like kube-proxy's for 100 Services.
// The agent and the plugins of this tree set them up with the chart's defaults, except in the rows that are the bounds.
// Only the rows with "isolated" in their names have a policy.
//
// The row "segments" is the replica of flannel beside a secondary agent with one layer 2 segment. The places that begin
// with "segment" compare that segment with a plain bridge and VXLAN device, which the row "flannel" has.
//
// One thread holds both ends of a connection. Virtual links deliver a packet inside the sender's system call, so the
// CPU time of that thread is the cost of the whole path. The rows take turns in short rounds, and a figure is the
// median of the rounds' ratios.
//
// BenchmarkPacketTime runs on this machine, without the rows that its kernel cannot run. It fails on a kernel that
// does not charge the time of soft interrupts to the thread (CONFIG_IRQ_TIME_ACCOUNTING). BenchmarkPacketInstructions
// runs all rows in a guest whose clock counts instructions. Its figures do not depend on the load of the machine, and
// do not include caches. Neither has a network card.
//
// # Flags
//
//	-rows a,b       only these rows, and flannel
//	-rounds n       the number of rounds
//	-agent-flags s  more flags for each agent, separated by spaces
//	-programs dir   cnikit-agent and cnikit-bridge from this directory, for example of a release
package packetcost
