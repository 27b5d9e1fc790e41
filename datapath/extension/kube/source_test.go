package kube

import (
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/datapath/extension"
)

// internal/test/e2e tests the manifests and the status with a real API server.
func TestWatchExpiresAndCRDDisappears(t *testing.T) {
	const kind = `"apiVersion": "cnikit.io/v1alpha1", "kind": "DatapathExtension`
	object := func(name string) string { return `{` + kind + `", "metadata": {"name": "` + name + `"}}` }
	list := func(name string) string { return `{` + kind + `List", "items": [` + object(name) + `]}` }
	replies := []string{
		list("a"),
		`{"type": "ADDED", "object": ` + object("b") + `} {"type": "DELETED", "object": ` + object("a") + `}
		 {"type": "ERROR", "object": {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "Expired", "code": 410}}`,
		list("c"), "",
	}
	var requests atomic.Int32
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Has("sendInitialEvents") {
			w.WriteHeader(http.StatusBadRequest)
			return
		}
		if n := int(requests.Add(1)); n <= len(replies) {
			w.Header().Set("Content-Type", "application/json")
			fmt.Fprint(w, replies[n-1])
			return
		}
		http.NotFound(w, r)
	}))
	defer api.Close()
	var names []string
	err := Source{Config: &rest.Config{Host: api.URL}, Dir: "/run"}.Run(t.Context(), func(list []extension.Extension) {
		names = append(names, "")
		for _, e := range list {
			names[len(names)-1] += e.Name
		}
	})
	require.ErrorContains(t, err, "apply datapath/extension/kube/manifests.yaml")
	require.Equal(t, []string{"a", "ab", "b", "c"}, names)
}

func TestAnInterruptedWatchIsReportedAndResumed(t *testing.T) {
	var lists, watches atomic.Int32
	patches := make(chan string, 1)
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		switch query := r.URL.Query(); {
		case r.Method == http.MethodPatch:
			body, _ := io.ReadAll(r.Body)
			select {
			case patches <- r.URL.Path + " " + string(body):
			default:
			}
		case query.Has("sendInitialEvents"):
			w.WriteHeader(http.StatusBadRequest)
		case !query.Has("watch"):
			if !query.Has("fieldSelector") {
				lists.Add(1)
			}
			fmt.Fprint(w,
				`{"kind": "DatapathExtensionList", "metadata": {"resourceVersion": "7"}, "items": [{"metadata": {"name": "a"},
				"spec": {"attachmentPolicy": "Always", "version": "2", "timeoutSeconds": 3, "uid": 4, "link": true, "maps": ["*"]}}]}`)
		case watches.Add(1) == 1:
			w.WriteHeader(http.StatusServiceUnavailable)
		default:
			_ = http.NewResponseController(w).Flush()
			<-r.Context().Done()
		}
	}))
	defer api.Close()
	errs, delivered, ended := make(chan error, 10), make(chan []extension.Extension, 10), make(chan error, 1)
	source := Source{
		Config: &rest.Config{Host: api.URL}, Dir: "run", OnError: func(err error) { errs <- err },
		Node: "n", Interval: 50 * time.Millisecond,
		Status: func() extension.Status {
			return extension.Status{Extensions: []extension.Health{{Extension: extension.Extension{Name: "a"}}, {}}}
		},
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go func() { ended <- source.Run(ctx, func(list []extension.Extension) { delivered <- list }) }()
	require.Equal(t, []extension.Extension{{
		Name: "a", Socket: filepath.Join("run", "a", extension.SocketName), Policy: extension.Always, Version: "2",
		Timeout: 3 * time.Second, UID: 4, Link: true, Maps: []string{"*"},
	}}, <-delivered)
	require.ErrorContains(t, <-errs, "watch datapathextensions at "+api.URL)
	require.NoError(t, <-errs)
	require.Equal(t, `/apis/cnikit.io/v1alpha1/datapathextensions/a/status {"status":{"nodes":{"n":{"ready":true,"serving":"","message":""}}}}`, <-patches)
	cancel()
	require.NoError(t, <-ended)
	require.EqualValues(t, 1, lists.Load())
}

func TestEachRunReadsTheCA(t *testing.T) {
	api := httptest.NewTLSServer(http.NotFoundHandler())
	defer api.Close()
	ca := filepath.Join(t.TempDir(), "ca.crt")
	source := Source{
		Config: &rest.Config{Host: api.URL, TLSClientConfig: rest.TLSClientConfig{CAFile: ca}}, Dir: t.TempDir(),
	}
	require.NoError(t, os.WriteFile(ca,
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: api.Certificate().Raw}), 0o600))
	require.ErrorContains(t, source.Run(t.Context(), nil), "manifests.yaml", "the server has answered")
	require.NoError(t, os.WriteFile(ca, nil, 0o600))
	require.ErrorContains(t, source.Run(t.Context(), nil), "the file is empty")
}

func TestStatusOfALargeClusterIsASample(t *testing.T) {
	var r resource
	r.Status.Nodes = map[string]health{}
	report := func(err error) (writes int) {
		now := healthOf(extension.Health{}, []extension.AttachmentStatus{{Extensions: []extension.Use{{Err: err}}}})
		for i := range 1000 {
			if entry, changed := r.entryFor(fmt.Sprint(i), now); changed {
				writes++
				if delete(r.Status.Nodes, fmt.Sprint(i)); entry != nil {
					r.Status.Nodes[fmt.Sprint(i)] = *entry
				}
			}
		}
		return writes
	}
	require.Equal(t, []int{50, 0, 100, 100, 0},
		[]int{report(nil), report(nil), report(errors.New("failed")), report(nil), report(nil)})
	require.Len(t, r.Status.Nodes, 50)
}
