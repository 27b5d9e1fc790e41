// Package chart tests the Helm chart and the manifests of examples/bridge-vxlan/deploy with the real helm, kubectl
// and API server. It contains only tests.
//
// The cluster does not have kubelets or controllers, so the tests do the work of these where they need it.
package chart
