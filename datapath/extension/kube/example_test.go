package kube_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"

	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/kube"
)

func ExampleSource() {
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprint(w, `{"apiVersion": "cnikit.io/v1alpha1", "kind": "DatapathExtensionList", "items": [
			{"metadata": {"name": "ports.example.com"}, "spec": {"attachmentPolicy": "Always", "version": "2"}}]}`)
	}))
	defer api.Close()

	// An agent passes the source in extension.Options.Sources.
	source := kube.Source{Config: &rest.Config{Host: api.URL}, Dir: "/run/acme/extensions"}
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	_ = source.Run(ctx, func(list []extension.Extension) {
		fmt.Println(list[0].Name, list[0].Policy, list[0].Version)
		stop()
	})
	// Output: ports.example.com Always 2
}
