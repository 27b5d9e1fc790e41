// Package nft reads and writes the nftables tables of this module. It has the words of nft(8): a [Table] has chains and
// sets, a [Chain] has rules, a [Rule] consists of expressions, and a [Set] has elements.
//
// [Open] returns a [Conn] for one table. [Conn.Read] and [Conn.Update] handle a table as one value; a [Batch] changes
// single objects of a table that several programs share. [Rule.Equal] is the only comparison of rules. A
// long-running program holds a [Keeper], which opens the table and watches it for changes by other programs.
// [Objects] and [Flush] list and remove all tables, for tests.
//
// # Why not a library
//
// The package talks to the kernel itself. The candidate is github.com/google/nftables. Its untagged head solves a part
// of the following, but its last release (v0.3.0) does not fit:
//
//   - It notices changes only through notifications, which make the kernel keep 8 kB for each object that any program
//     changes. It cannot ask for the generation of the ruleset instead.
//   - It does not look up a single element, and does not notice a dump that a resized hash table has garbled.
//   - It asks for an answer to each request, which overflows the socket in a large transaction.
//   - Plugins and kits would link it, and its netlink modules with it.
//
// So reading needs our own code in any case, and the library would only replace the encoders of a dozen expressions.
// Libraries that run nft(8) need that program on each node, and a process for each ADD.
package nft
