// Command reader only keeps the Nodes, for BenchmarkCluster: by the source, or by client-go's informer, in protobuf and
// without a clientset.
package main

import (
	"context"
	"fmt"
	"os"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	utilruntime "k8s.io/apimachinery/pkg/util/runtime"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/clientcmd"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/kube"
)

func main() {
	config, err := clientcmd.BuildConfigFromFlags("", os.Args[1])
	utilruntime.Must(err)
	if os.Args[2] == "informer" {
		inform(config)
	}
	source, err := kube.New(config, kube.Options{})
	utilruntime.Must(err)
	utilruntime.Must(source.Run(context.Background(), counter{}))
}

type counter struct{}

func (counter) Replace(nodes []overlay.Node) { fmt.Println(len(nodes), "Nodes") }
func (counter) Upsert(overlay.Node)          {}
func (counter) Delete(string)                {}

func inform(config *rest.Config) {
	scheme := runtime.NewScheme()
	utilruntime.Must(corev1.AddToScheme(scheme))
	config.APIPath, config.GroupVersion, config.ContentType =
		"/api", &corev1.SchemeGroupVersion, runtime.ContentTypeProtobuf
	config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	client, err := rest.RESTClientFor(config)
	utilruntime.Must(err)
	informer := cache.NewSharedInformer(cache.NewListWatchFromClient(client, "nodes", "", fields.Everything()),
		&corev1.Node{}, 0)
	never := make(chan struct{})
	go informer.Run(never)
	cache.WaitForCacheSync(never, informer.HasSynced)
	fmt.Println(len(informer.GetStore().ListKeys()), "Nodes")
	<-never
}
