// Package e2e tests the reference deployment, examples/bridge-vxlan, on a real
// Kubernetes whose nodes are namespaces of this machine. It contains only tests.
//
// [github.com/cnikit/cnikit/internal/test/e2e/binaries] builds the components,
// [github.com/cnikit/cnikit/internal/test/e2e/cluster] runs them.
package e2e
