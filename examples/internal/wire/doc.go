// Package wire is the test bed of the datapath examples: a node with veth pairs to two pods, and small TC programs.
// The node and the pods are network namespaces that vanish with the process, so the host's interfaces don't change.
package wire
