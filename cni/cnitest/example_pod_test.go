package cnitest_test

import (
	"context"
	"testing"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/kubepod"
)

// A test of a plugin that reads its Pod. It needs neither a cluster nor root.
func ExampleFakePod() {
	_ = testAnnotatedPod // name it TestAnnotatedPod in your own tests
}

func testAnnotatedPod(t *testing.T) {
	args, env := cnitest.FakePod(t, `{"metadata": {"annotations": {"example.com/domain": "shop.example"}}}`, nil)
	result, err := cnitest.Invoke(t, domainPlugin(), cni.Invocation{
		Args: args.String(), Env: env, Config: []byte(`{"prevResult": {}}`),
	})
	if err != nil {
		t.Fatal(err)
	}
	if result.DNS.Domain != "shop.example" {
		t.Errorf("the domain is %q", result.DNS.Domain)
	}
}

// domainPlugin takes a pod's DNS domain from an annotation.
func domainPlugin() cni.Handler {
	add := func(ctx context.Context, r *cni.Request[struct{}]) (*cni.Result, error) {
		result, err := r.RequirePrevResult()
		if err != nil {
			return nil, err
		}

		var pod struct {
			Metadata struct{ Annotations map[string]string }
		}
		if err := kubepod.Read(ctx, r, &pod, nil); err != nil {
			return nil, err
		}

		result.DNS.Domain = pod.Metadata.Annotations["example.com/domain"]
		return result, nil
	}

	none := cni.NoState[struct{}]
	return cni.Plugin[struct{}]{Add: add, Del: none, Check: none, GC: none, Status: cni.Ready[struct{}]}.Handler()
}
