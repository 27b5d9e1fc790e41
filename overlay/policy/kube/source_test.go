package kube

import (
	"context"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	utilruntime "k8s.io/apimachinery/pkg/util/runtime"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/util/cert"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/overlay/policy"
)

func TestMain(m *testing.M) {
	// The second handler pauses until a millisecond after the process's last error, which is decades ahead of
	// synctest's clock.
	utilruntime.ErrorHandlers = utilruntime.ErrorHandlers[:1]
	os.Exit(m.Run())
}

// A script answers the requests for Pods in order, and records them with their effects.
type script struct {
	answers []string // a status code and a body with "|" for pauses; empty: the connection ends
	end     func()

	mu  sync.Mutex
	log []string
}

func (s *script) note(a ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.log = append(s.log, strings.Join(strings.Fields(fmt.Sprintln(a...)), " "))
}

// ignored is the sink for the other resources.
type ignored[T any] struct{}

func (ignored[T]) Replace([]T) {}
func (ignored[T]) Set(...T)    {}
func (ignored[T]) Delete(...T) {}

func (s *script) Replace(all []policy.Pod)  { s.note("replace", len(all)) }
func (s *script) Set(pods ...policy.Pod)    { s.noteEach("set", pods) }
func (s *script) Delete(pods ...policy.Pod) { s.noteEach("delete", pods) }

func (s *script) noteEach(verb string, pods []policy.Pod) {
	for _, p := range pods {
		s.note(verb, p.Name)
	}
}

func (s *script) answer(r fakeapi.Request) *fakeapi.Reply {
	probe := r.Query.Get("fieldSelector") == "metadata.name=-"
	if r.Resource != allPods || r.Streamed() || probe {
		return nil
	}
	time.Sleep(time.Millisecond) // for the effects of the last answer
	if len(s.answers) == 0 {
		s.end()
		return &fakeapi.Reply{Err: context.Canceled}
	}
	if r.Query.Get("fieldSelector") != "status.phase!=Succeeded,status.phase!=Failed" {
		s.note("selector", r.Query.Get("fieldSelector"))
	}
	s.note(strings.ToUpper(r.Verb), r.Query.Get("resourceVersion"), r.Query.Get("continue"))
	status, body, answered := strings.Cut(s.answers[0], " ")
	s.answers = s.answers[1:]
	if !answered {
		return &fakeapi.Reply{Err: io.EOF}
	}
	code, _ := strconv.Atoi(status)
	parts := strings.Split(body, "|")
	return &fakeapi.Reply{Code: code, Body: parts[0], Later: parts[1:], Pause: 2 * time.Second}
}

func TestListsWatchesAndRecovers(t *testing.T) {
	pod := func(version int, phase string) string {
		return fmt.Sprintf(`{"apiVersion":"v1","kind":"Pod","metadata":{"name":"p%d","resourceVersion":"%[1]d"},"spec":{"nodeName":"n"},"status":{"phase":%q}}`, version, phase)
	}
	page := func(next string) string {
		return fmt.Sprintf(
			`200 {"apiVersion":"v1","kind":"PodList","metadata":{"resourceVersion":"2","continue":%q},"items":[%s,%s]}`,
			next, pod(1, "Running"), pod(2, "Failed"))
	}
	status := func(code int, reason string) string {
		return fmt.Sprintf(`{"apiVersion":"v1","kind":"Status","status":"Failure","code":%d,"reason":%q,"message":%[2]q}`,
			code, reason)
	}
	event := func(kind, object string) string { return fmt.Sprintf(`{"type":%q,"object":%s}`, kind, object) }
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		s := &script{end: cancel, answers: []string{
			"403 " + status(403, "Forbidden"), "403 " + status(403, "Forbidden"),
			page("more"), "410 " + status(410, "Expired"), page(""),
			"200 |" + event("ADDED", pod(3, "Pending")) + "|" + event("MODIFIED", pod(4, "Succeeded")) +
				"|" + event("DELETED", pod(5, "Running")) + event("BOOKMARK", pod(6, "")),
			"", "200 |",
			"200 " + event("ERROR", status(410, "Expired")),
			page(""), "200 ", "200 ",
		}}
		api := fakeapi.New(t)
		api.SetVersion(9)
		api.Behave(fakeapi.Behavior{NoStream: true})
		api.Intercept(s.answer)
		source, err := New(api.Config(), Options{OnError: func(err error) {
			s.note(strings.Split(fmt.Sprint(err), "; check")[0])
		}})
		require.NoError(t, err)
		require.NoError(t,
			source.Run(ctx, policy.Sink{Pods: s, Namespaces: ignored[policy.Namespace]{}, Policies: ignored[policy.Policy]{}}))
		const failed = " pods at http://127.0.0.1: "
		require.Equal(t, []string{
			"LIST",
			"list" + failed + "Forbidden; add the verbs list and watch on this resource to the ClusterRole of this user", "LIST",
			"LIST", "LIST more", "LIST", "replace 1",
			"WATCH 2", "<nil>", "set p3", "delete p4", "delete p5",
			"WATCH 6", "watch" + failed + "EOF", "WATCH 6", "<nil>",
			"WATCH 6",
			"LIST 6", "replace 1", "WATCH 2", "WATCH 2",
			"watch" + failed + "the watch closed immediately; a proxy may be buffering responses, " +
				"or the server is shutting down",
		}, s.log)
	})
}

func TestLastUndeliveredChangeCounts(t *testing.T) {
	s, q := &script{}, &queue[policy.Pod]{keyOf: func(p policy.Pod) key { return key{p.Namespace, p.Name} }}
	a, b := policy.Pod{Name: "a"}, policy.Pod{Name: "b"}
	q.Set(policy.Pod{Name: "before the list"})
	q.Replace(nil, "1")
	q.Set(b)
	q.Delete(b)
	q.Delete(a)
	q.Set(a)
	q.deliver(s)
	q.deliver(s)
	require.Equal(t, []string{"replace 0", "set a", "delete b"}, s.log)
}

func TestReplacedCA(t *testing.T) {
	api := fakeapi.New(t)
	api.Behave(fakeapi.Behavior{Status: map[string]int{"list": http.StatusForbidden, "watch": http.StatusForbidden}})
	server := api.ListenTLS(nil)
	ca := filepath.Join(t.TempDir(), "ca.crt")
	former, _, err := cert.GenerateSelfSignedCertKey("former", nil, nil)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(ca, former, 0o600))
	require.NoError(t, os.WriteFile(ca+".new",
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}), 0o600))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	source, err := New(&rest.Config{Host: server.URL, TLSClientConfig: rest.TLSClientConfig{CAFile: ca}}, Options{
		OnError: func(err error) {
			_ = os.Rename(ca+".new", ca) // succeeds once
			if apierrors.IsForbidden(err) {
				cancel()
			}
		},
	})
	require.NoError(t, err)
	require.NoError(t, source.Run(ctx, policy.Sink{}))
	require.Equal(t, context.Canceled, ctx.Err(), "the server has answered")
}

func TestUnusableConfig(t *testing.T) {
	_, err := New(nil, Options{})
	require.ErrorContains(t, err, "is nil")
	source, err := New(&rest.Config{
		Host: "https://127.0.0.1", TLSClientConfig: rest.TLSClientConfig{CAFile: "no-such-file"},
	}, Options{})
	require.NoError(t, err)
	require.ErrorContains(t, source.Run(t.Context(), policy.Sink{}), "no-such-file")
}
