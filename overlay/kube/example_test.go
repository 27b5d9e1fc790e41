package kube_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	fake "k8s.io/client-go/tools/cache/testing"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/kube"
)

// cluster answers like the API server of a cluster with one Node: with the Nodes, and a mark for the end of the list.
func cluster(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "application/json")
	_, _ = io.WriteString(w, `{"type": "ADDED", "object": {"apiVersion": "v1", "kind": "Node",
		"metadata": {"name": "node-a", "uid": "1", "resourceVersion": "7"},
		"spec": {"podCIDRs": ["10.1.1.0/24"]},
		"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}}}
	{"type": "BOOKMARK", "object": {"apiVersion": "v1", "kind": "Node",
		"metadata": {"resourceVersion": "7", "annotations": {"k8s.io/initial-events-end": "true"}}}}`)
	w.(http.Flusher).Flush()
	<-r.Context().Done()
}

// printer is a sink that prints its nodes and then ends the source.
type printer struct{ done func() }

func (p printer) Replace(nodes []overlay.Node) {
	for _, n := range nodes {
		fmt.Println(n.Name, n.PodCIDRs, n.Addresses)
	}
	p.done()
}

func (printer) Upsert(overlay.Node) {}
func (printer) Delete(string)       {}

func Example() {
	server := httptest.NewServer(http.HandlerFunc(cluster))
	defer server.Close()

	// In a pod: config, err := kube.Config("")
	source, err := kube.New(&rest.Config{Host: server.URL}, kube.Options{})
	fmt.Println(err)

	ctx, cancel := context.WithCancel(context.Background())
	fmt.Println(source.Run(ctx, printer{cancel}))
	// Output:
	// <nil>
	// node-a [10.1.1.0/24] [192.0.2.1]
	// <nil>
}

func exampleNode() *corev1.Node {
	return &corev1.Node{
		ObjectMeta: metav1.ObjectMeta{Name: "node-a", UID: "1"},
		Spec:       corev1.NodeSpec{PodCIDR: "10.1.1.0/24"},
		Status: corev1.NodeStatus{Addresses: []corev1.NodeAddress{
			{Type: corev1.NodeExternalIP, Address: "203.0.113.1"}, {Type: corev1.NodeInternalIP, Address: "192.0.2.1"},
		}},
	}
}

// A program that has an informer for Nodes passes it to the source, which then does not list or watch.
func Example_informer() {
	nodes := fake.NewFakeControllerSource()
	nodes.Add(exampleNode())
	informer := cache.NewSharedInformer(nodes, &corev1.Node{}, 0) // in a program: factory.Core().V1().Nodes().Informer()
	var config *rest.Config                                       // in a program: the configuration of its clientset

	ctx, cancel := context.WithCancel(context.Background())
	go informer.RunWithContext(ctx)

	source, err := kube.New(config, kube.Options{Informer: informer})
	fmt.Println(err)
	fmt.Println(source.Run(ctx, printer{cancel}))
	// Output:
	// <nil>
	// node-a [10.1.1.0/24] [192.0.2.1]
	// <nil>
}

func ExampleConvert() {
	n := exampleNode()
	fmt.Println(kube.Convert(n, kube.Options{}).Addresses)
	fmt.Println(kube.Convert(n, kube.Options{AddressTypes: []string{"ExternalIP", "InternalIP"}}).Addresses)

	n.Annotations = map[string]string{kube.AddressAnnotation: "198.51.100.1", kube.DataAnnotationPrefix + "key": "k"}
	node := kube.Convert(n, kube.Options{})
	fmt.Println(node.Addresses, node.PodCIDRs, node.Data)
	// Output:
	// [192.0.2.1]
	// [203.0.113.1 192.0.2.1]
	// [198.51.100.1] [10.1.1.0/24] map[key:k]
}
