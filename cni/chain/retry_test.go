package chain

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
)

func TestRetries(t *testing.T) {
	const add, del, status = cni.CommandAdd, cni.CommandDel, cni.CommandStatus
	later := reply{Code: cni.CodeTryAgain, Msg: "later"}
	for name, test := range map[string]struct {
		command cni.Command
		b       script
		heals   bool          // before the first retry
		takes   time.Duration // each call
		limit   time.Duration // of the operation
		want    string
	}{
		"ADD is undone first": {
			command: add, b: script{add: later}, heals: true, want: "ADD a,ADD b,DEL b,DEL a,ADD a,ADD b",
		},
		"ADD that is not undone": {
			command: add, b: script{add: later, del: {Code: 5, Msg: "no"}}, want: "ADD a,ADD b,DEL b,DEL a",
		},
		"ADD gives up": {
			command: add, b: script{add: later}, want: strings.Repeat(",ADD a,ADD b,DEL b,DEL a", 3)[1:],
		},
		"DEL repeats the plugin": {command: del, b: script{del: later}, heals: true, want: "DEL b,DEL b,DEL a"},
		"DEL gives up":           {command: del, b: script{del: later}, want: "DEL b,DEL b,DEL b"},
		"another code":           {command: del, b: script{del: {Code: 5, Msg: "no"}}, want: "DEL b"},
		"timeout":                {command: del, b: script{del: later}, takes: DefaultTimeout + 1, want: "DEL b"},
		"end of the context":     {command: del, b: script{del: later}, limit: 200 * time.Millisecond, want: "DEL b,DEL b"},
		"STATUS":                 {command: status, b: script{status: later}, want: "STATUS a,STATUS b"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				k, l := newKit(t, false, map[string]script{"a": nil, "b": test.b}), conflist(t, "1.1.0", "a", "b")
				k.Retries, k.Executor = 2, hook{k.Executor, func(context.Context, cni.Invocation) { time.Sleep(test.takes) }}
				k.Observer = func(_ context.Context, s Step) (context.Context, func(error)) {
					if test.heals && s.Retry == 1 {
						clear(test.b)
					}
					return nil, nil
				}
				ctx, cancel := context.WithTimeout(t.Context(), cmp.Or(test.limit, time.Hour))
				defer cancel()
				err := map[cni.Command]func() error{
					add:    func() error { return k.attach(ctx, l, "c1") },
					del:    func() error { return k.Del(ctx, l, runningPod()) },
					status: func() error { return k.Status(ctx, l) },
				}[test.command]()
				assert.Equal(t, test.heals, err == nil, "%v", err)
				assert.Equal(t, test.want, strings.Join(k.order(), ","))
			})
		})
	}
}

func TestObserver(t *testing.T) {
	type span struct{}
	k := newKit(t, false, map[string]script{"a": nil, "b": {cni.CommandAdd: {Print: "garbage"}}})
	var ended []string
	k.Observer = func(ctx context.Context, s Step) (context.Context, func(error)) {
		parent, _ := ctx.Value(span{}).(string)
		name := fmt.Sprint(parent, "/", s.Command, ":", s.Plugin)
		assert.Equal(t, key{"net", "c1", "eth0"}, key{s.Network, s.ContainerID, s.IfName})
		assert.Equal(t, s.Command == cni.CommandDel, s.Rollback)
		return context.WithValue(ctx, span{}, name), func(err error) {
			ended = append(ended, fmt.Sprint(name, " ", err == nil))
		}
	}
	k.Executor = hook{
		k.Executor, func(ctx context.Context, _ cni.Invocation) { assert.Contains(t, ctx.Value(span{}), scriptedPrefix) },
	}
	require.Error(t, k.attach(t.Context(), conflist(t, "1.1.0", "a", "b"), "c1"))
	assert.Equal(t, []string{
		"/ADD:/ADD:scripted-a true", "/ADD:/ADD:scripted-b false", "/ADD:/DEL:scripted-b true",
		"/ADD:/DEL:scripted-a true", "/ADD: false",
	}, ended)
}
