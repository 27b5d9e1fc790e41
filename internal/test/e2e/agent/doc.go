// Package agent tests cnikit-agent against a real API server and etcd. It contains only tests.
//
// The tests take the place of kubelets, controllers and runtimes, so that they can give Nodes any
// values and break the API server at a small cost. Agents, plugins and packets are real.
package agent
