package kube_test

import (
	"context"
	"fmt"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	fake "k8s.io/client-go/tools/cache/testing"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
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

// This agent keeps a table equal to the objects of a CRD.
func ExampleWatch() {
	type tenant struct {
		metav1.ObjectMeta `json:"metadata"`

		Spec struct {
			VNI int `json:"vni"`
		} `json:"spec"`
	}
	vniOf := func(t *tenant) (int, error) {
		if t.Spec.VNI == 0 {
			return 0, kube.ErrSkip // The object is for another program.
		}
		return t.Spec.VNI, nil
	}

	store := reconciletest.NewFake(map[string]int{}) // A program has a store that writes to the kernel.
	table := reconcile.NewTable("tenants", store, reconcile.TableOptions[string, int]{Phase: 20})
	keep := agent.Feature{Name: "tenants", Start: func(*agent.Node) (agent.Hooks, error) {
		return agent.Hooks{Targets: []reconcile.Target{table}}, nil
	}}

	cluster := &kube.Cluster{}
	resource := schema.GroupVersionResource{Group: "mynet.example.com", Version: "v1", Resource: "tenants"}
	agent.Main(agent.Config{
		Program:   "my-agent",
		Secondary: true,
		Features:  []agent.Feature{cluster.Feature(), keep, kube.Watch(cluster, resource, vniOf, table)},
	})
}
