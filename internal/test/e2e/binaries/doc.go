// Package binaries builds the programs of an end-to-end test: Kubernetes, two lines of
// containerd, the reference plugins and small programs of this project, all from pinned
// modules. The first build takes minutes; the programs are stored in a cache that all
// checkouts and test processes of a user share.
//
// Start with [Ensure]. The package needs the go command and a checkout, and works only on
// Linux. It is not for the deployment of this project, whose programs are rebuilt each
// time.
package binaries
