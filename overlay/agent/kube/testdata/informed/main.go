// Command informed is a node agent whose program has its own informers, for the test on the real API server.
package main

import (
	"context"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	utilruntime "k8s.io/apimachinery/pkg/util/runtime"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
	overlaykube "github.com/cnikit/cnikit/overlay/kube"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

func main() {
	backend, err := vxlan.New(vxlan.Config{Network: "cnikit"})
	utilruntime.Must(err)
	cluster := &kube.Cluster{Connect: connect}
	agent.Main(agent.Config{
		Backend:  backend,
		Features: []agent.Feature{cluster.Feature(), policies.Feature(cluster, policies.Options{})},
	})
}

func connect(kubeconfig string) (kube.API, error) {
	config, err := overlaykube.Config(kubeconfig)
	if err != nil {
		return kube.API{}, err
	}
	core, networking := corev1.SchemeGroupVersion, networkingv1.SchemeGroupVersion
	return kube.API{
		Config:          config,
		Nodes:           inform(*config, "/api", core, "nodes", &corev1.Node{}),
		Pods:            inform(*config, "/api", core, "pods", &corev1.Pod{}),
		Namespaces:      inform(*config, "/api", core, "namespaces", &corev1.Namespace{}),
		NetworkPolicies: inform(*config, "/apis", networking, "networkpolicies", &networkingv1.NetworkPolicy{}),
	}, nil
}

// inform returns a running informer, as a factory does. A factory would add the clientset to this module.
func inform(config rest.Config, path string, version schema.GroupVersion, resource string, example runtime.Object,
) cache.SharedInformer {
	scheme := runtime.NewScheme()
	utilruntime.Must(corev1.AddToScheme(scheme))
	utilruntime.Must(networkingv1.AddToScheme(scheme))
	config.APIPath, config.GroupVersion = path, &version
	config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	client, err := rest.RESTClientFor(&config)
	utilruntime.Must(err)
	informer := cache.NewSharedInformer(cache.NewListWatchFromClient(client, resource, "", fields.Everything()), example, 0)
	utilruntime.Must(informer.SetTransform(func(object any) (any, error) {
		if o, ok := object.(metav1.Object); ok {
			o.SetManagedFields(nil)
		}
		return object, nil
	}))
	go informer.RunWithContext(context.Background())
	return informer
}
