package kube

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

const (
	listTimeout = 2 * time.Minute
	pause       = listTimeout - time.Second
)

func TestStreamedListStalls(t *testing.T) {
	const (
		node = `{"type":"ADDED","object":{"kind":"Node","apiVersion":"v1","metadata":{"name":"a","resourceVersion":"2"}}}`
		end  = `{"type":"BOOKMARK","object":{"kind":"Node","apiVersion":"v1","metadata":{"resourceVersion":"2","annotations":{"k8s.io/initial-events-end":"true"}}}}`
	)
	for name, tt := range map[string]struct {
		reply fakeapi.Reply
		after time.Duration // of the first Replace
		nodes int
	}{
		"before the answer":       {fakeapi.Reply{Hangs: true}, listTimeout, 0},
		"before the first Node":   {fakeapi.Reply{}, listTimeout, 0},
		"after a Node":            {fakeapi.Reply{Later: []string{node}}, pause + listTimeout, 0},
		"slow, and then complete": {fakeapi.Reply{Later: []string{node, end}}, 2 * pause, 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				tt.reply.Pause, tt.reply.Open = pause, true
				a := fakeapi.New(t) // a plain list has no Nodes
				a.Intercept(answering(fakeapi.Request.Streamed, tt.reply))
				began, r := time.Now(), start(t, a.Config(), Options{})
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
