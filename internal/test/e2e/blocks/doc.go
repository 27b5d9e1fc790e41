// Package blocks tests examples/block-ipam against a real API server and etcd. It contains only tests.
//
// The tests take the place of kubelets and runtimes. Each call of the plugin is a process with the rights of a kubelet.
package blocks
