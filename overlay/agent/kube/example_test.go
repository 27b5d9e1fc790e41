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
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// This agent takes its nodes from Kubernetes and records Events. The fields of a Cluster are the defaults of its flags.
func Example() {
	backend, err := vxlan.New(vxlan.Config{})
	if err != nil {
		panic(err)
	}
	cluster := &kube.Cluster{
		AnnotationPrefix: "mynet.example.com",            // keeps its annotations apart from other networks'
		AgentSelector:    "app.kubernetes.io/name=mynet", // the command cleanup waits until these pods are gone
		Events:           true,
	}
	agent.Main(agent.Config{
		Program:  "my-agent",
		Backend:  backend,
		Features: []agent.Feature{cluster.Feature()},
	})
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
