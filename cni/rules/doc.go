// Package rules lets a node agent keep the nftables rules of the plugins bridge, ptp and portmap: host ports, ipMasq
// and macspoofchk. A plugin exits after its ADD, so nothing else brings them back after "nft flush ruleset", which each
// reload of nftables.service runs.
//
// Give the plugins a directory below /run in the key "rulesDir", and the same directory to a [Keeper]. Add its target
// to a [reconcile.Engine], and run [Keeper.Watch] beside it. The keeper then
//
//   - restores the rules of running containers from the records in that directory, within about half a second;
//   - restores the rule that keeps containers away from the node's 127.0.0.1 while the bridge has route_localnet
//     switched on;
//   - removes the rules of containers that exited without a DEL, and stale rules that a saved ruleset has brought back;
//   - records the rules of containers that were attached without "rulesDir", if bridge or ptp created their interfaces.
//
// It leaves the rules of other networks alone, and rules without a record whose container may belong to another plugin.
// [Keeper.Cleanup] removes the rules of the network when a node is retired.
package rules
