package kube_test

import (
	"context"
	"fmt"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	fake "k8s.io/client-go/tools/cache/testing"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
)

// The fields of a cluster are the defaults of its flags.
func Example() {
	cluster := &kube.Cluster{Events: true}
	config := agent.Config{Features: []agent.Feature{cluster.Feature()}} // and a backend
	fmt.Println(agent.Run(context.Background(), config, "-source=file"))
	// Output: -events and -node-condition: write to Kubernetes; give -source kube as well, or leave them out
}

// A program with informers returns them from Connect. All features share them.
func ExampleAPI() {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	config := &rest.Config{Host: "https://192.0.2.1:6443"}
	nodes := cache.NewSharedInformer(fake.NewFakeControllerSource(), &corev1.Node{}, 0) // in a program: from its factory

	cluster := &kube.Cluster{Connect: func(string) (kube.API, error) {
		go nodes.RunWithContext(ctx)
		return kube.API{Config: config, Nodes: nodes}, nil
	}}

	api, err := cluster.API() // the features of the agent call it
	fmt.Println(api.Config.Host, api.Nodes == nodes, err)
	// Output: https://192.0.2.1:6443 true <nil>
}
