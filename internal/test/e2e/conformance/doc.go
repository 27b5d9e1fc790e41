// Package conformance runs the network cases of Kubernetes' own end-to-end suite on a
// cluster of package cluster, and writes the outcome to docs/reference/kubernetes-results.md. The
// cases are unchanged: package binaries builds them from Kubernetes' module.
//
// Start with [Run]. The cluster needs a network, kube-proxy, DNS and the images of the
// suite. [Skipped] returns the cases that cannot pass on such a cluster, with the
// reasons. [RunClusterSuite] runs the conformance suite of ClusterNetworkPolicy.
package conformance
