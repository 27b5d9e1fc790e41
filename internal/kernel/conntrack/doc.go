// Package conntrack reads, deletes and corrects the entries of the kernel's connection tracking, which outlast the
// rules that made them. It does not listen to their events. Start with [Delete].
package conntrack
