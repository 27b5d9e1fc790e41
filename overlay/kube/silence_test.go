package kube

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"
)

// slowServer is an API server without sockets, for fake time. A plain list has no Nodes.
type slowServer struct {
	hangs  bool     // does not answer a streamed list
	events []string // of a streamed list, each after a pause
}

const pause = listTimeout - time.Second

func (slowServer) CloseIdleConnections() {}

func (s slowServer) RoundTrip(r *http.Request) (*http.Response, error) {
	answer := func(body io.ReadCloser) (*http.Response, error) {
		return &http.Response{StatusCode: http.StatusOK, Header: http.Header{"Content-Type": {"application/json"}}, Body: body}, nil
	}
	ctx, events := r.Context(), s.events
	switch query := r.URL.Query(); {
	case !query.Has("watch"):
		return answer(io.NopCloser(strings.NewReader(`{"kind":"NodeList","apiVersion":"v1","metadata":{"resourceVersion":"9"}}`)))
	case !query.Has("sendInitialEvents"):
		events = nil
	case s.hangs:
		<-ctx.Done()
		return nil, context.Cause(ctx)
	}
	body, w := io.Pipe()
	go func() {
		for _, event := range events {
			time.Sleep(pause)
			fmt.Fprintln(w, event)
		}
		<-ctx.Done()
		_ = w.Close()
	}()
	return answer(body)
}

func TestStreamedListStalls(t *testing.T) {
	const (
		node = `{"type":"ADDED","object":{"kind":"Node","apiVersion":"v1","metadata":{"name":"a","resourceVersion":"2"}}}`
		end  = `{"type":"BOOKMARK","object":{"kind":"Node","apiVersion":"v1","metadata":{"resourceVersion":"2","annotations":{"k8s.io/initial-events-end":"true"}}}}`
	)
	for name, tt := range map[string]struct {
		server slowServer
		after  time.Duration // of the first Replace
		nodes  int
	}{
		"before the answer":       {slowServer{hangs: true}, listTimeout, 0},
		"before the first Node":   {slowServer{}, listTimeout, 0},
		"after a Node":            {slowServer{events: []string{node}}, pause + listTimeout, 0},
		"slow, and then complete": {slowServer{events: []string{node, end}}, 2 * pause, 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				began, r := time.Now(), start(t, &rest.Config{Host: "http://127.0.0.1", Transport: tt.server}, Options{})
				c := <-r.calls
				for c.op != "Replace" && time.Since(began) <= tt.after {
					c = <-r.calls
				}
				require.Equal(t, tt.after, time.Since(began))
				require.Len(t, c.nodes, tt.nodes)
			})
		})
	}
	t.Run("a quiet watch continues", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			n, err := newNodes(&rest.Config{Host: "http://127.0.0.1", Transport: slowServer{}}, slog.New(slog.DiscardHandler))
			require.NoError(t, err)
			streamed, seconds := true, int64(600)
			w, err := n.watch(t.Context(), metav1.ListOptions{SendInitialEvents: &streamed, TimeoutSeconds: &seconds})
			require.NoError(t, err)
			defer w.Stop()
			n.health.complete()
			select {
			case <-w.ResultChan():
				require.Fail(t, "the watch has ended")
			case <-time.After(3 * listTimeout):
			}
		})
	})
}
