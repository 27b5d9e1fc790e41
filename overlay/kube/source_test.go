package kube

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// created is the creation time of the Nodes in the tests.
var created = time.Date(2025, 3, 1, 12, 0, 0, 0, time.UTC)

// apiNode returns a realistic Node with a Pod CIDR and an address that are derived from i.
func apiNode(name string, i int) *corev1.Node {
	n := &corev1.Node{
		ObjectMeta: metav1.ObjectMeta{
			Name: name, UID: types.UID(fmt.Sprintf("uid-%d", i)), CreationTimestamp: metav1.NewTime(created),
			Labels: map[string]string{"kubernetes.io/hostname": name},
		},
		Spec: corev1.NodeSpec{
			PodCIDR:  fmt.Sprintf("10.%d.%d.0/24", i/256, i%256),
			PodCIDRs: []string{fmt.Sprintf("10.%d.%d.0/24", i/256, i%256), fmt.Sprintf("fd00:0:0:%x::/64", i)},
		},
		Status: corev1.NodeStatus{Addresses: []corev1.NodeAddress{
			{Type: corev1.NodeHostName, Address: name},
			{Type: corev1.NodeInternalIP, Address: fmt.Sprintf("192.0.%d.%d", i/256, i%256)},
		}},
	}
	return n
}

// overlayNode returns the expected result for apiNode.
func overlayNode(name string, i int) overlay.Node {
	return overlay.Node{
		Name: name, UID: fmt.Sprintf("uid-%d", i), Created: created,
		PodCIDRs:  []string{fmt.Sprintf("10.%d.%d.0/24", i/256, i%256), fmt.Sprintf("fd00:0:0:%x::/64", i)},
		Addresses: []string{fmt.Sprintf("192.0.%d.%d", i/256, i%256)},
	}
}

// heartbeat returns n with another status, as a kubelet reports it.
func heartbeat(n *corev1.Node, i int) *corev1.Node {
	n = n.DeepCopy()
	n.Status.Conditions = []corev1.NodeCondition{{
		Type: corev1.NodeReady, LastHeartbeatTime: metav1.NewTime(created.Add(time.Duration(i) * time.Second)),
	}}
	return n
}

// call is a call of a sink or of a callback.
type call struct {
	op    string // Replace, Upsert, Delete, error, good
	nodes []overlay.Node
	name  string
	err   error
}

// running is a running source.
type running struct {
	t      *testing.T
	calls  chan call
	cancel context.CancelFunc
	stop   func() error // ends it and returns the error of Run
}

func (r *running) Replace(nodes []overlay.Node) { r.calls <- call{op: "Replace", nodes: nodes} }
func (r *running) Upsert(n overlay.Node) {
	r.calls <- call{op: "Upsert", name: n.Name, nodes: []overlay.Node{n}}
}
func (r *running) Delete(name string) { r.calls <- call{op: "Delete", name: name} }

func start(t *testing.T, config *rest.Config, o Options) *running {
	t.Helper()
	r := &running{t: t, calls: make(chan call, 10000)}
	o.OnError = func(err error) { r.calls <- call{op: "error", err: err} }
	o.OnGood = func() { r.calls <- call{op: "good"} }
	source, err := New(config, o)
	require.NoError(t, err)
	r.run(source, r)
	return r
}

func (r *running) run(source *Source, sink overlay.Sink) {
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- source.Run(ctx, sink) }()
	r.cancel = cancel
	stopped := false
	r.stop = func() error {
		cancel()
		stopped = true
		select {
		case err := <-ended:
			return err
		case <-time.After(time.Minute):
			return fmt.Errorf("Run goes on after the end of its context")
		}
	}
	r.t.Cleanup(func() {
		if !stopped {
			assert.NoError(r.t, r.stop())
		}
	})
}

func (r *running) next() call {
	r.t.Helper()
	select {
	case c := <-r.calls:
		return c
	case <-time.After(time.Minute):
		require.FailNow(r.t, "nothing was delivered")
		return call{}
	}
}

func (r *running) requireReplace(want ...overlay.Node) {
	r.t.Helper()
	c := r.next()
	require.Equal(r.t, "Replace", c.op, "%+v", c)
	require.Equal(r.t, want, c.nodes)
}

func (r *running) requireUpsert(want overlay.Node) {
	r.t.Helper()
	c := r.next()
	require.Equal(r.t, "Upsert", c.op, "%+v", c)
	require.Equal(r.t, want, c.nodes[0])
}

func (r *running) requireDelete(name string) {
	r.t.Helper()
	require.Equal(r.t, call{op: "Delete", name: name}, r.next())
}

func (r *running) requireError(code string, texts ...string) {
	r.t.Helper()
	c := r.next()
	require.Equal(r.t, "error", c.op, "%+v", c)
	var finding reconcile.Finding
	require.ErrorAs(r.t, c.err, &finding)
	require.Equal(r.t, []string{code, "nodes"}, []string{finding.Code, finding.Subject}, c.err)
	for _, text := range texts {
		require.ErrorContains(r.t, c.err, text)
	}
}

func (r *running) requireGood() {
	r.t.Helper()
	require.Equal(r.t, call{op: "good"}, r.next())
}

// kinds returns the variants of API servers.
func kinds() map[string]behavior {
	return map[string]behavior{
		"protobuf, streamed list": {},
		"protobuf, list":          {NoStream: true},
		"JSON, streamed list":     {JSON: true},
		"JSON, list":              {JSON: true, NoStream: true},
	}
}

func TestRun(t *testing.T) {
	t.Parallel()
	for name, b := range kinds() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := newAPIServer(t, b, apiNode("a", 1), apiNode("b", 2))
			r := start(t, a.config(), Options{})
			r.requireReplace(overlayNode("a", 1), overlayNode("b", 2))

			a.Put(apiNode("c", 3))
			r.requireUpsert(overlayNode("c", 3))
			a.Bookmark()
			for i := range 100 {
				a.Put(heartbeat(apiNode("a", 1), i))
			}
			a.Put(apiNode("a", 4)) // the next call is about this change, not about a heartbeat
			r.requireUpsert(overlayNode("a", 4))
			a.Delete("nodes", "b")
			r.requireDelete("b")

			a.EndWatches(nil)
			a.Put(apiNode("d", 5))
			r.requireUpsert(overlayNode("d", 5))
			require.NoError(t, r.stop())
			require.Empty(t, r.calls)
		})
	}
}

func TestRunWithoutNodes(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{})
	r := start(t, a.config(), Options{})
	c := r.next()
	require.Equal(t, "Replace", c.op, "an empty cluster is a complete one")
	require.Empty(t, c.nodes)
}

func TestPages(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{NoStream: true})
	for i := range 1100 {
		a.Put(apiNode(fmt.Sprintf("node-%04d", i), i))
	}
	r := start(t, a.config(), Options{})
	require.Len(t, r.next().nodes, 1100, "one Replace, when all pages are there")
	a.Put(apiNode("z", 7))
	r.requireUpsert(overlayNode("z", 7))
	pages := slices.DeleteFunc(a.Requests(), func(r fakeapi.Request) bool { return r.Verb != "list" })
	require.Len(t, pages, 3)
}

func TestConnectionCut(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{}, apiNode("a", 1))
	r := start(t, a.config(), Options{})
	r.requireReplace(overlayNode("a", 1))
	a.CloseClientConnections()
	a.Put(apiNode("b", 2))
	r.requireUpsert(overlayNode("b", 2)) // and no error, because the next attempt succeeds
}

// The cause is a proxy that limits the length of an answer, or an API server that is about to end.
func TestStreamedListCut(t *testing.T) {
	t.Parallel()
	cut := answering(fakeapi.Request.Streamed, fakeapi.Reply{Body: event("ADDED", apiNode("a", 1))})
	a := newAPIServer(t, behavior{}, apiNode("a", 1))
	a.Intercept(cut)
	r := start(t, a.config(), Options{})
	r.requireReplace(overlayNode("a", 1))
	a.Put(apiNode("b", 2))
	r.requireUpsert(overlayNode("b", 2))
	require.Len(t, a.Requests(), 3, "a streamed list, a list, a watch")

	a = newAPIServer(t, behavior{Status: map[string]int{"list": http.StatusServiceUnavailable}}, apiNode("a", 1))
	a.Intercept(cut)
	r = start(t, a.config(), Options{})
	r.requireError(codes.APIError, "list nodes at")
	a.Intercept(nil)
	a.Behave(behavior{})
	r.requireReplace(overlayNode("a", 1))
	r.requireGood()
	require.Less(t, len(a.Requests()), 20)
}

func TestDownAtTheStart(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{}, apiNode("a", 1))
	a.Down()
	r := start(t, a.config(), Options{})
	r.requireError(codes.APIUnreachable, a.URL+": dial tcp", "connection refused", "no list of nodes")
	a.Up()
	r.requireReplace(overlayNode("a", 1))
	r.requireGood()
}

func TestRefusals(t *testing.T) {
	t.Parallel()
	both := func(code int) map[string]int { return map[string]int{"list": code, "watch": code} }
	tests := map[string]struct {
		status map[string]int
		lasts  bool // check the state after the first error
		code   string
		want   []string
	}{
		"list is forbidden": {both(http.StatusForbidden), true, codes.APIForbidden, []string{
			`cannot list resource "nodes"`, `a ClusterRole with the verbs get, list and watch`, "no list of nodes",
		}},
		"watch alone is forbidden": {map[string]int{"watch": http.StatusForbidden}, true, codes.APIForbidden, []string{
			`cannot watch resource "nodes"`, "last known nodes",
		}},
		"credentials":   {status: both(http.StatusUnauthorized), code: codes.APIUnauthorized},
		"other service": {status: both(http.StatusNotFound), code: codes.APINotFound},
		"overload":      {status: both(http.StatusTooManyRequests), code: codes.APIError},
		"broken":        {status: both(http.StatusInternalServerError), code: codes.APIError},
	}
	for name, tt := range tests {
		runInFakeTime(t, name, func(t *testing.T) {
			a := fakeapi.New(t, apiNode("a", 1))
			a.Behave(behavior{Status: tt.status})
			r := start(t, a.Config(), Options{})
			if tt.status["list"] == 0 {
				r.requireReplace(overlayNode("a", 1))
			}
			r.requireError(tt.code, tt.want...)
			if !tt.lasts {
				return
			}
			before := len(a.Requests())
			require.Eventually(t, func() bool { return len(a.Requests()) >= before+2 }, time.Minute, 10*time.Millisecond)
			require.Empty(t, r.calls, "the same error again is not reported")
			a.Behave(behavior{})
			if tt.status["list"] != 0 {
				r.requireReplace(overlayNode("a", 1))
			}
			r.requireGood()
		})
	}
}

// A watch with an expired version is not an error, even if the status of the answer reports it.
func TestGone(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{NoStream: true, Status: map[string]int{"watch": http.StatusGone}}, apiNode("a", 1))
	r := start(t, a.config(), Options{})
	r.requireReplace(overlayNode("a", 1))
	a.Put(apiNode("b", 2))
	r.requireUpsert(overlayNode("b", 2)) // by another list
	require.Empty(t, r.calls)
}

// For some failures the client returns a watch that ends at once, which would never be reported.
func TestNoAnswer(t *testing.T) {
	t.Parallel()
	t.Run("packets are lost", func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) {
			config := &rest.Config{Host: "http://192.0.2.1"}
			config.Dial = func(context.Context, string, string) (net.Conn, error) {
				// A watch of less than a second is an error to the reflector. A dial outlives its request,
				// but must not outlive the test.
				wait.Sleep(t.Context(), 2*time.Second)
				return nil, &net.OpError{Op: "dial", Net: "tcp", Err: os.ErrDeadlineExceeded}
			}
			start(t, config, Options{}).requireError(codes.APIUnreachable, "watch nodes at http://192.0.2.1: dial tcp")
		})
	})
	t.Run("connections are closed", func(t *testing.T) {
		t.Parallel()
		config := &rest.Config{Host: "http://192.0.2.1", Dial: func(context.Context, string, string) (net.Conn, error) {
			near, far := net.Pipe()
			return near, far.Close()
		}}
		r := start(t, config, Options{})
		// The error is from the watch, or from the list that follows at once.
		r.requireError(codes.APIUnreachable)
	})
}

func TestTimeoutCutsNoWatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := fakeapi.New(t, apiNode("a", 1))
		config := a.Config()
		config.Timeout = time.Second
		r := start(t, config, Options{})
		r.requireReplace(overlayNode("a", 1))
		time.Sleep(2 * config.Timeout)
		a.Put(apiNode("b", 2))
		r.requireUpsert(overlayNode("b", 2))
		require.Len(t, a.Requests(), 1, "the first watch goes on")
	})
}

// slow is a sink that waits in its first call.
type slow struct {
	*running
	first chan struct{}
	goOn  chan struct{}
}

func (s slow) Replace(nodes []overlay.Node) {
	s.running.Replace(nodes)
	select {
	case s.first <- struct{}{}:
		<-s.goOn
	default:
	}
}

func TestSlowSink(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{}, apiNode("a", 1))
	source, err := New(a.config(), Options{})
	require.NoError(t, err)
	r := &running{t: t, calls: make(chan call, 100)}
	sink := slow{r, make(chan struct{}, 1), make(chan struct{})}
	r.run(source, sink)
	r.requireReplace(overlayNode("a", 1))
	for i := range 3000 {
		a.Put(apiNode("b", i))
	}
	a.Put(apiNode("c", 3))
	a.Delete("nodes", "a", "c")
	a.awaitResumed()
	close(sink.goOn)
	r.requireDelete("a")
	r.requireDelete("c")
	r.requireUpsert(overlayNode("b", 2999))
	require.NoError(t, r.stop())
	require.Empty(t, r.calls, "all that happened to a Node is one change")
}

func TestNothingAfterTheEnd(t *testing.T) {
	t.Parallel()
	for range 10 {
		a := newAPIServer(t, behavior{}, apiNode("a", 1))
		source, err := New(a.config(), Options{})
		require.NoError(t, err)
		r := &running{t: t, calls: make(chan call, 100)}
		sink := slow{r, make(chan struct{}, 1), make(chan struct{})}
		r.run(source, sink)
		r.requireReplace(overlayNode("a", 1))
		a.Put(apiNode("b", 2))
		a.awaitResumed() // the change waits
		r.cancel()
		close(sink.goOn)
		require.NoError(t, r.stop())
		require.Empty(t, r.calls)
	}
}

func TestRequests(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{NoStream: true}, apiNode("a", 1))
	r := start(t, a.config(), Options{})
	r.requireReplace(overlayNode("a", 1))
	a.Put(apiNode("b", 2))
	r.requireUpsert(overlayNode("b", 2))
	for _, request := range a.Requests() {
		require.True(t, strings.HasSuffix(request.Header.Get("User-Agent"), ") cnikit/overlay/kube"), request.Header)
		require.True(t, strings.HasPrefix(request.Header.Get("Accept"), "application/vnd.kubernetes.protobuf,"))
	}
}
