// Package conntrack reads and deletes the entries of the kernel's connection tracking, which outlast the rules that
// made them. It does not create entries or listen to their events. Start with [Delete].
package conntrack
