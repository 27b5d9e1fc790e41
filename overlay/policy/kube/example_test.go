package kube_test

import (
	"context"
	"fmt"
	"net/netip"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	fake "k8s.io/client-go/tools/cache/testing"

	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/overlay/policy/kube"
)

// A NetworkPolicy can be tested without a cluster. An empty one denies all connections to the pods of its namespace.
func ExampleConvert() {
	deny := &networkingv1.NetworkPolicy{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "deny"}}
	pod, outside := netip.MustParseAddr("10.244.1.5"), netip.MustParseAddr("192.0.2.9")
	rules := policy.Compile("node1", policy.Cluster{
		Pods:     []policy.Pod{{Namespace: "shop", Name: "db", Node: "node1", Addresses: []netip.Addr{pod}}},
		Policies: []policy.Policy{kube.Convert(deny)},
	})
	fmt.Println("in:", rules.Allows(policy.TCP, outside, netip.AddrPortFrom(pod, 443)))
	fmt.Println("out:", rules.Allows(policy.TCP, pod, netip.AddrPortFrom(outside, 443)))
	// Output:
	// in: false
	// out: true
}

func examplePod() *corev1.Pod {
	return &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "db"},
		Spec:       corev1.PodSpec{NodeName: "node1"},
		Status:     corev1.PodStatus{PodIP: "10.244.1.5"},
	}
}

func ExampleConvertPod() {
	p, always := examplePod(), corev1.ContainerRestartPolicyAlways
	p.Spec.InitContainers = []corev1.Container{
		{Name: "setup", Ports: []corev1.ContainerPort{{Name: "early", ContainerPort: 8000}}},
		{Name: "sidecar", Ports: []corev1.ContainerPort{{Name: "proxy", ContainerPort: 15001}}, RestartPolicy: &always},
	}
	pod, counts := kube.ConvertPod(p)
	fmt.Println(pod.Addresses, len(pod.Ports), pod.Ports[0].Name, counts)

	p.Status.Phase = corev1.PodSucceeded // another pod may have the address by now
	_, counts = kube.ConvertPod(p)
	fmt.Println(counts)
	// Output:
	// [10.244.1.5] 1 proxy true
	// false
}

func ExampleConvertNamespace() {
	namespace := kube.ConvertNamespace(&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: "shop"}})
	fmt.Println(namespace.Labels.Get("kubernetes.io/metadata.name"))
	// Output: shop true
}

// inform returns a running informer with one object. A program takes its informers from its factory.
func inform(ctx context.Context, object runtime.Object) cache.SharedInformer {
	objects := fake.NewFakeControllerSource()
	objects.Add(object)
	informer := cache.NewSharedInformer(objects, object, 0)
	go informer.RunWithContext(ctx)
	return informer
}

// list is a sink that passes on its first list.
type list[T any] chan []T

func (l list[T]) Replace(all []T) { l <- all }
func (list[T]) Set(...T)          {}
func (list[T]) Delete(...T)       {}

// A program that has informers passes them to the source, which then does not list or watch.
func ExampleInformers() {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	pods := inform(ctx, examplePod())
	namespaces := inform(ctx, &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: "shop"}})
	policies := inform(ctx, &networkingv1.NetworkPolicy{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "deny"}})
	var config *rest.Config // in a program: the configuration of its clientset

	source, err := kube.New(config, kube.Options{
		Node:      "node1",
		Informers: kube.Informers{Pods: pods, Namespaces: namespaces, NetworkPolicies: policies},
	})
	fmt.Println(err)

	// In a program the sink is enforcer.Sink().
	p, n, np := make(list[policy.Pod], 1), make(list[policy.Namespace], 1), make(list[policy.Policy], 1)
	go func() { _ = source.Run(ctx, policy.Sink{Pods: p, Namespaces: n, Policies: np}) }()
	rules := policy.Compile("node1", policy.Cluster{Pods: <-p, Namespaces: <-n, Policies: <-np})
	fmt.Println(rules.Allows(policy.TCP, netip.MustParseAddr("192.0.2.9"), netip.MustParseAddrPort("10.244.1.5:443")))
	// Output:
	// <nil>
	// false
}
