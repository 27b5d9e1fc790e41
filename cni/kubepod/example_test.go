package kubepod_test

import (
	"context"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/kubepod"
)

type config struct{}

// This chained plugin acts only on pods that have a label, or whose Namespace has it.
func Example() {
	kubepod.Main("gold", cni.Plugin[config]{
		Type: "gold", Add: add, Status: cni.Ready[config],
		Del: cni.NoState[config], Check: cni.NoState[config], GC: cni.NoState[config],
	}.Handler())
}

func add(ctx context.Context, r *cni.Request[config]) (*cni.Result, error) {
	result, err := r.RequirePrevResult()
	if err != nil {
		return nil, err
	}
	if name := r.Pod().Namespace; name == "" || name == "kube-system" {
		return result, nil
	}

	var pod, namespace struct {
		Metadata struct{ Labels map[string]string }
	}
	if err := kubepod.Read(ctx, r, &pod, &namespace); err != nil {
		return nil, err
	}
	if pod.Metadata.Labels["tier"] != "gold" && namespace.Metadata.Labels["tier"] != "gold" {
		return result, nil
	}

	r.Log.Info("the pod is selected") // your code goes here
	return result, nil
}
