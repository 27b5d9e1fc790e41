// Package cilium tests datapath/extension against Cilium 1.20: in both directions with its generated client and server,
// and with the build tag "loader" also with its registry and loader, which take minutes to compile.
package cilium
