// Command reader only keeps the Nodes, for BenchmarkCluster.
package main

import (
	"context"
	"fmt"
	"os"

	utilruntime "k8s.io/apimachinery/pkg/util/runtime"
	"k8s.io/client-go/tools/clientcmd"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/kube"
)

func main() {
	config, err := clientcmd.BuildConfigFromFlags("", os.Args[1])
	utilruntime.Must(err)
	source, err := kube.New(config, kube.Options{})
	utilruntime.Must(err)
	utilruntime.Must(source.Run(context.Background(), counter{}))
}

type counter struct{}

func (counter) Replace(nodes []overlay.Node) { fmt.Println(len(nodes), "Nodes") }
func (counter) Upsert(overlay.Node)          {}
func (counter) Delete(string)                {}
