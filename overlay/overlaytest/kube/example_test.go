package kube_test

import (
	"testing"

	"github.com/cnikit/cnikit/overlay/overlaytest/kube"
)

func ExampleNew() {
	_ = func(t *testing.T) {
		cluster := kube.New(t, 2, "mynet.yaml", map[string]string{
			"bin/mynet": ".", "bin/mynet-plugins": "./cmd/mynet-plugins",
		})
		one, two := cluster.Nodes[0], cluster.Nodes[1]
		cluster.Start(one)
		cluster.Start(two)
		one.AddPod("shop/client").Reach(two.AddPod("shop/server"))
	}
	// Output:
}
