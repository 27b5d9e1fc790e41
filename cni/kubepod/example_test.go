package kubepod_test

import (
	"context"

	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/kubepod"
)

// This chained plugin logs the ServiceAccount of each new pod. A struct of your own instead of corev1.Pod makes the
// executable smaller, and its start faster.
func Example() {
	type config struct{}
	add := func(ctx context.Context, r *cni.Request[config]) (*cni.Result, error) {
		if r.Pod().Namespace == "kube-system" {
			return r.RequirePrevResult()
		}

		var pod corev1.Pod
		if err := kubepod.Read(ctx, r, &pod, nil); err != nil {
			return nil, err
		}
		r.Log.Info("new pod", "serviceAccount", pod.Spec.ServiceAccountName)
		return r.RequirePrevResult()
	}

	kubepod.Main("log-pods", cni.Plugin[config]{
		Type: "log-pods", Add: add, Status: cni.Ready[config],
		Del: cni.NoState[config], Check: cni.NoState[config], GC: cni.NoState[config],
	}.Handler())
}
