package kube

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"k8s.io/client-go/rest"
)

// slowServer is an API server without sockets, for fake time. A plain list has no Nodes.
type slowServer struct {
	hangs  bool     // does not answer a streamed list
	events []string // of a streamed list, each after a pause
}

const (
	listTimeout = 2 * time.Minute
	pause       = listTimeout - time.Second
)

func (slowServer) CloseIdleConnections() {}

func (s slowServer) RoundTrip(r *http.Request) (*http.Response, error) {
	answer := func(body io.ReadCloser) (*http.Response, error) {
		return &http.Response{
			StatusCode: http.StatusOK, Header: http.Header{"Content-Type": {"application/json"}}, Body: body,
		}, nil
	}
	ctx, events := r.Context(), s.events
	switch query := r.URL.Query(); {
	case !query.Has("watch"):
		return answer(io.NopCloser(
			strings.NewReader(`{"kind":"NodeList","apiVersion":"v1","metadata":{"resourceVersion":"9"}}`)))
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
}
