// Command plugin returns the name of its pod's node as a search domain.
package main

import (
	"context"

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
	var pod, namespace struct{ Spec struct{ NodeName string } }
	err := kubepod.Read(ctx, r, &pod, &namespace)
	return &cni.Result{DNS: cni.DNS{Search: []string{pod.Spec.NodeName}}}, err
}
