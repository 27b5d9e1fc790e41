package kube

import (
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/reconcile"
)

func TestMain(m *testing.M) {
	testenv.LoopbackUp()
	m.Run()
}

// internal/test/e2e tests the manifests and the status with a real API server.
func TestWatchExpiresAndCRDDisappears(t *testing.T) {
	t.Parallel()
	object := func(name string) []fakeapi.Object {
		return fakeapi.Parse("DatapathExtension", `{"metadata": {"name": "`+name+`"}}`)
	}
	api := fakeapi.New(t, object("a")...)
	var lists []string
	err := Source{Config: api.Config(), Dir: "/run"}.Run(t.Context(), func(list []extension.Extension) {
		names := ""
		for _, e := range list {
			names += e.Name
		}
		lists = append(lists, names)
		switch names {
		case "a":
			api.Put(object("b")...)
			api.Delete(plural, "a")
		case "b":
			api.Hold(func(fakeapi.Request) bool { return true })
			api.Delete(plural, "b")
			api.Put(object("c")...)
			api.Compact()
			api.Hold(nil)
		case "c":
			api.Behave(fakeapi.Behavior{Status: map[string]int{plural: http.StatusNotFound}})
		}
	})
	var finding reconcile.Finding
	require.ErrorAs(t, err, &finding)
	require.Equal(t, []string{codes.APINotFound, applyManifests}, []string{finding.Code, finding.Fix})
	require.Equal(t, []string{"a", "ab", "b", "c"}, lists)
}

func TestAnInterruptedWatchIsReportedAndResumed(t *testing.T) {
	t.Parallel()
	var lists, watches atomic.Int32
	patches := make(chan string, 1)
	api := fakeapi.New(t, fakeapi.Parse("DatapathExtension", `{"metadata": {"name": "a"}, "spec": {
		"attachmentPolicy": "Always", "version": "2", "timeoutSeconds": 3, "uid": 4, "link": true, "maps": ["*"]}}`)...)
	api.Behave(fakeapi.Behavior{NoStream: true})
	api.Intercept(func(r fakeapi.Request) *fakeapi.Reply {
		switch {
		case r.Verb == "patch":
			select {
			case patches <- r.Path + " " + r.Body:
			default:
			}
		case r.Verb == "list" && !r.Query.Has("fieldSelector"):
			lists.Add(1)
		case r.Verb == "watch" && !r.Streamed() && watches.Add(1) == 1:
			return r.Refuse(http.StatusServiceUnavailable)
		}
		return nil
	})
	errs, delivered, ended := make(chan error, 10), make(chan []extension.Extension, 10), make(chan error, 1)
	source := Source{
		Config: api.Config(), Dir: "run", OnError: func(err error) { errs <- err },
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
	require.ErrorContains(t, <-errs, "watch datapathextensions at ")
	require.NoError(t, <-errs)
	require.Equal(t, `/apis/cnikit.io/v1alpha1/datapathextensions/a/status {"status":{"nodes":{"n":{"ready":true,"serving":"","message":""}}}}`, <-patches)
	cancel()
	require.NoError(t, <-ended)
	require.EqualValues(t, 1, lists.Load())
}

func TestEachRunReadsTheCA(t *testing.T) {
	api := fakeapi.New(t).ListenTLS(nil)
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
				delete(r.Status.Nodes, fmt.Sprint(i))
				if entry != nil {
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
