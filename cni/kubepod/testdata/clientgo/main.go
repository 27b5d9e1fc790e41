// Command clientgo is ../plugin with the least of client-go: a kubeconfig and a REST client, but no API types.
package main

import (
	"context"
	"encoding/json"

	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/kubepod"
)

type config struct{}

func main() {
	kubepod.Main("mesh", cni.Plugin[config]{
		Add: add, Del: cni.NoState[config], Check: cni.NoState[config], GC: cni.NoState[config], Status: cni.Ready[config],
	}.Handler())
}

func add(ctx context.Context, r *cni.Request[config]) (*cni.Result, error) {
	file, err := kubepod.Kubeconfig()
	if err != nil {
		return nil, err
	}
	access, err := clientcmd.BuildConfigFromFlags("", file)
	if err != nil {
		return nil, err
	}
	client, err := rest.UnversionedRESTClientFor(dynamic.ConfigFor(access))
	if err != nil {
		return nil, err
	}

	var object struct{ Spec struct{ NodeName string } }
	namespace := "/api/v1/namespaces/" + r.Pod().Namespace
	for _, path := range []string{namespace + "/pods/" + r.Pod().Name, namespace} {
		text, err := client.Get().AbsPath(path).DoRaw(ctx)
		if err != nil {
			return nil, err
		}
		if err := json.Unmarshal(text, &object); err != nil {
			return nil, err
		}
	}
	return &cni.Result{DNS: cni.DNS{Search: []string{object.Spec.NodeName}}}, nil
}
