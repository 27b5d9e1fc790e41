// Package nft reads the firewall of a network namespace from the kernel, without a library or a
// binary of nftables.
//
// [Drops] finds the rule that drops a forwarded packet, in nftables and in the older iptables.
// [ReadTable] reads rules and set elements of one table, and [WriteTable] changes elements, or a
// whole [Ruleset]. [WatchTable] notices changes by other programs.
//
// [Objects] lists every table, chain, rule, set, set element, stateful object and flow table of
// all families, including the rules of iptables-nft and expressions that the package cannot
// decode. It reads identities, not contents: it returns the names of a rule's expressions
// without decoding them, and omits counters, so that two lists of an unchanged rule set are
// equal whatever traffic has passed.
//
// [Flush] removes all objects, for tests. [Forget] removes flows from connection tracking.
package nft
