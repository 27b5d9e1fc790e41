package kube

import (
	"context"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/util/cert"

	"github.com/cnikit/cnikit/overlay/policy"
)

// A script answers the requests for Pods in order, and records them with their effects.
type script struct {
	answers []string // a status code and a body; empty: the connection ends
	log     []string
	end     func()
}

func (s *script) note(a ...any) {
	s.log = append(s.log, strings.Join(strings.Fields(fmt.Sprintln(a...)), " "))
}

func (s *script) Replace(all []policy.Pod)  { s.note("replace", len(all)) }
func (s *script) Set(pods ...policy.Pod)    { s.noteEach("set", pods) }
func (s *script) Delete(pods ...policy.Pod) { s.noteEach("delete", pods) }

func (s *script) noteEach(verb string, pods []policy.Pod) {
	for _, p := range pods {
		s.note(verb, p.Name)
	}
}

func (s *script) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.URL.Path != "/api/v1/pods" {
		<-r.Context().Done()
		return nil, r.Context().Err()
	}
	if len(s.answers) == 0 {
		s.end()
		return nil, context.Canceled
	}
	if query := r.URL.Query(); query.Has("watch") {
		s.note("WATCH", query.Get("resourceVersion"))
	} else {
		s.note("LIST", query.Get("continue"))
	}
	code, body, answered := strings.Cut(s.answers[0], " ")
	if s.answers = s.answers[1:]; !answered {
		return nil, io.EOF
	}
	response := &http.Response{Header: http.Header{"Content-Type": {"application/json"}}, Body: io.NopCloser(strings.NewReader(body))}
	_, err := fmt.Sscan(code, &response.StatusCode)
	return response, err
}

func TestListsWatchesAndRecovers(t *testing.T) {
	pod := func(version int, phase string) string {
		return fmt.Sprintf(`{"apiVersion":"v1","kind":"Pod","metadata":{"name":"p%d","resourceVersion":"%[1]d"},"spec":{"nodeName":"n"},"status":{"phase":%q}}`, version, phase)
	}
	page := func(next string) string {
		return fmt.Sprintf(`200 {"apiVersion":"v1","kind":"PodList","metadata":{"resourceVersion":"2","continue":%q},"items":[%s,%s]}`, next, pod(1, "Running"), pod(2, "Failed"))
	}
	status := func(code int, reason string) string {
		return fmt.Sprintf(`{"apiVersion":"v1","kind":"Status","status":"Failure","code":%d,"reason":%q,"message":%[2]q}`, code, reason)
	}
	event := func(kind, object string) string { return fmt.Sprintf(`{"type":%q,"object":%s}`, kind, object) }
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		s := &script{end: cancel, answers: []string{
			"403 " + status(403, "Forbidden"), "403 " + status(403, "Forbidden"),
			page("more"), "410 " + status(410, "Expired"),
			page("more"), page(""),
			"200 " + event("ADDED", pod(3, "Pending")) + event("MODIFIED", pod(4, "Succeeded")) + event("DELETED", pod(5, "Running")) + event("BOOKMARK", pod(6, "")),
			"200 " + event("ERROR", status(410, "Expired")),
			page(""), "200 ",
			page(""), "",
		}}
		source, err := New(&rest.Config{Host: "http://127.0.0.1", Transport: s}, Options{OnError: func(err error) { s.note(strings.Split(fmt.Sprint(err), "; check")[0]) }})
		require.NoError(t, err)
		require.NoError(t, source.Run(ctx, policy.Sink{Pods: s}))
		const failed = "read pods at http://127.0.0.1: "
		require.Equal(t, []string{
			"LIST", failed + "Forbidden; add the verbs list and watch on this resource to the ClusterRole of this user", "LIST",
			"LIST", "LIST more",
			"LIST", "LIST more", "replace 2",
			"WATCH 2", "<nil>", "set p3", "delete p4", "delete p5",
			"WATCH 6",
			"LIST", "replace 1", "WATCH 2", failed + "the watch ended at once",
			"LIST", "replace 1", "WATCH 2", failed + "the request for a watch was not answered",
		}, s.log)
	})
}

func TestLastEventOfABatchCounts(t *testing.T) {
	event := func(kind watch.EventType, name string) watch.Event {
		return watch.Event{Type: kind, Object: parse[corev1.Pod](t, `{"metadata":{"name":"`+name+`"},"spec":{"nodeName":"n"}}`)}
	}
	s := &script{}
	r := resource[*corev1.Pod, policy.Pod]{convert: podOf, sink: s}
	require.NoError(t, r.deliver([]watch.Event{event(watch.Deleted, "a"), event(watch.Added, "a"), event(watch.Added, "b"), event(watch.Deleted, "b")}))
	require.Equal(t, []string{"set a", "delete b"}, s.log)
}

func TestReplacedCA(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusForbidden) }))
	defer server.Close()
	ca := filepath.Join(t.TempDir(), "ca.crt")
	former, _, err := cert.GenerateSelfSignedCertKey("former", nil, nil)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(ca, former, 0o600))
	require.NoError(t, os.WriteFile(ca+".new", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}), 0o600))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	source, err := New(&rest.Config{Host: server.URL, TLSClientConfig: rest.TLSClientConfig{CAFile: ca}}, Options{OnError: func(err error) {
		_ = os.Rename(ca+".new", ca) // succeeds once
		if strings.Contains(err.Error(), "add the verbs") {
			cancel()
		}
	}})
	require.NoError(t, err)
	require.NoError(t, source.Run(ctx, policy.Sink{}))
	require.Equal(t, context.Canceled, ctx.Err(), "the server has answered")
}

func TestUnusableConfig(t *testing.T) {
	_, err := New(nil, Options{})
	require.ErrorContains(t, err, "is nil")
	source, err := New(&rest.Config{Host: "https://127.0.0.1", TLSClientConfig: rest.TLSClientConfig{CAFile: "no-such-file"}}, Options{})
	require.NoError(t, err)
	require.ErrorContains(t, source.Run(t.Context(), policy.Sink{}), "no-such-file")
}
