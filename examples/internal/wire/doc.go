// Package wire is the setting of the datapath examples: a node with veth pairs to two pods, and small TC programs.
// Node and pods are network namespaces that end with the process, so the interfaces of the machine do not change.
package wire
