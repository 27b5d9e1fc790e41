package kube

import (
	"encoding/json"
	"net/http"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

type behavior = fakeapi.Behavior

// apiServer is a fake API server on the loopback interface.
type apiServer struct {
	*fakeapi.Server
	*fakeapi.Endpoint
	t testing.TB
}

func newAPIServer(t testing.TB, b behavior, nodes ...fakeapi.Object) *apiServer {
	server := fakeapi.New(t, nodes...)
	server.Behave(b)
	return &apiServer{server, server.Listen(nil), t}
}

// runInFakeTime is t.Run in a synctest bubble, for tests that wait for the back-off of client-go.
func runInFakeTime(t *testing.T, name string, test func(*testing.T)) {
	t.Run(name, func(t *testing.T) { synctest.Test(t, test) })
}

func (a *apiServer) config() *rest.Config { return &rest.Config{Host: a.URL} }

// compactAndRefuse drops the history, and refuses watches from it. A real server accepts them, and then sends 410.
func (a *apiServer) compactAndRefuse() {
	a.Compact()
	oldest := uint64(a.Version())
	a.Intercept(func(r fakeapi.Request) *fakeapi.Reply {
		if isWatch(r) && kubewatch.Version(r.Query.Get("resourceVersion")) < oldest {
			return r.Refuse(http.StatusGone)
		}
		return nil
	})
}

// awaitResumed waits until the source has read all events.
func (a *apiServer) awaitResumed() {
	require.Eventually(a.t, func() bool {
		a.EndWatches(nil)
		return slices.ContainsFunc(a.Requests(), func(r fakeapi.Request) bool {
			return isWatch(r) && r.Query.Get("resourceVersion") == strconv.Itoa(a.Version())
		})
	}, time.Minute, 50*time.Millisecond)
}

func isWatch(r fakeapi.Request) bool { return r.Verb == "watch" && !r.Streamed() }

// answering replaces the answers to some requests.
func answering(selects func(fakeapi.Request) bool, reply fakeapi.Reply) func(fakeapi.Request) *fakeapi.Reply {
	return func(r fakeapi.Request) *fakeapi.Reply {
		if selects(r) {
			return &reply
		}
		return nil
	}
}

// event returns an event of a watch in JSON.
func event(kind string, n *corev1.Node) string {
	n.APIVersion, n.Kind = "v1", "Node"
	text, _ := json.Marshal(map[string]any{"type": kind, "object": n})
	return string(text)
}
