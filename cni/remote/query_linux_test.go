package remote_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
	"github.com/cnikit/cnikit/cni/remote/server"
)

type tenant struct{ Namespace string }

const findVLAN remote.Query[tenant, int] = "vlan"

// answering returns a server that only answers findVLAN.
func answering(reply func(context.Context, tenant) (int, error)) server.Server {
	return server.Server{Answers: []server.Answer{server.Answering(findVLAN, reply)}}
}

func lengthOfName(_ context.Context, t tenant) (int, error) { return len(t.Namespace), nil }

func askVLAN(t *testing.T, c remote.Client, command cni.Command) error {
	_, err := findVLAN.Ask(t.Context(), c, command, tenant{"shop"})
	return err
}

func TestQueryGetsTypedAnswer(t *testing.T) {
	t.Parallel()
	const odd remote.Query[string, string] = "../a b?c=%zz/ü\r\n"
	c, s := newClient(t), answering(lengthOfName)
	exclaim := func(_ context.Context, q string) (string, error) { return q + "!", nil }
	s.Answers = append(s.Answers, server.Answering(odd, exclaim))
	start(t, c, s)

	for _, command := range []cni.Command{add, del, check, status, gc} {
		vlan, err := findVLAN.Ask(t.Context(), c, command, tenant{"shop"})
		require.NoError(t, err, command)
		assert.Equal(t, 4, vlan)
	}
	assert.NoError(t, c.Ready(t.Context()))

	answer, err := odd.Ask(t.Context(), c, add, "hello")
	require.NoError(t, err)
	assert.Equal(t, "hello!", answer)

	newer := map[string]any{"Namespace": "a", "New": 1}
	vlan, err := remote.Query[map[string]any, int](findVLAN).Ask(t.Context(), c, add, newer)
	require.NoError(t, err, "a newer plugin may add fields")
	assert.Equal(t, 1, vlan)
}

func TestQueryWithoutAgent(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	for command, code := range map[cni.Command]cni.Code{add: 11, gc: 11, status: 50} {
		requireCode(t, askVLAN(t, hasty(c), command), code, "the node agent at "+c.Socket+" is unreachable")
	}
	requireCode(t, hasty(c).Ready(t.Context()), 50, "is unreachable")

	// These two don't wait, or the client's patience would exceed the deadline.
	ctx, cancel := context.WithTimeout(t.Context(), patience/2)
	defer cancel()
	for command, code := range map[cni.Command]cni.Code{del: 11, check: 50} {
		_, err := findVLAN.Ask(ctx, c, command, tenant{})
		requireCode(t, err, code, "is unreachable")
	}
	require.NoError(t, ctx.Err())
	assert.Empty(t, queued(c))

	vital := hasty(c)
	vital.Vital = true
	requireCode(t, askVLAN(t, vital, check), 51, "is unreachable")
	requireCode(t, vital.Ready(t.Context()), 51, "is unreachable")

	asked := background(func() error { return askVLAN(t, c, add) })
	start(t, c, answering(lengthOfName))
	assert.NoError(t, <-asked, "an ADD waits for the agent")
}

func TestQueryWhileNotReady(t *testing.T) {
	t.Parallel()
	var refusals atomic.Int32
	c, s := newClient(t), answering(lengthOfName)
	s.Ready = func(context.Context) error {
		if refusals.Add(-1) >= 0 {
			return errors.New("it has no tenants yet")
		}
		return nil
	}
	refusals.Store(1 << 30)
	start(t, c, s)

	impatient := c
	impatient.Wait = brief
	requireCode(t, askVLAN(t, impatient, add), 11, "is not ready (it has no tenants yet)")
	requireCode(t, askVLAN(t, c, status), 50, "it has no tenants yet")
	requireCode(t, askVLAN(t, c, check), 50, "it has no tenants yet")
	requireCode(t, c.Ready(t.Context()), 50, "it has no tenants yet")
	assert.NoError(t, askVLAN(t, c, del))
	assert.NoError(t, askVLAN(t, c, gc))

	refusals.Store(3)
	assert.NoError(t, askVLAN(t, c, add), "an ADD waits until the agent is ready")
}

func TestErrorOfAnswerReachesRuntime(t *testing.T) {
	t.Parallel()
	for _, code := range []cni.Code{cni.CodeInvalidConfig, cni.CodeTryAgain, 123} {
		var calls atomic.Int32
		c := newClient(t)
		start(t, c, answering(func(context.Context, tenant) (int, error) {
			calls.Add(1)
			return 0, &cni.Error{Code: code, Msg: "shop has no VLAN", Details: "create one"}
		}))

		plugin := cni.Plugin[struct{}]{
			AllowHostNetNS: true, Del: cni.NoState[struct{}], Check: cni.NoState[struct{}], GC: cni.NoState[struct{}],
			Status: cni.Ready[struct{}],
			Add: func(ctx context.Context, r *cni.Request[struct{}]) (*cni.Result, error) {
				_, err := findVLAN.Ask(ctx, c, r.Command, tenant{"shop"})
				return nil, err
			},
		}
		_, err := plugin.Handler().Handle(t.Context(), wire.InOwnNetNS(invocation(add, "a")))
		got := cni.AsError(err)
		assert.Equal(t, []any{code, "shop has no VLAN", "create one"}, []any{got.Code, got.Msg, got.Details})
		assert.EqualValues(t, 1, calls.Load(), "the question is not repeated")
	}
}

func TestBrokenQueries(t *testing.T) {
	t.Parallel()
	const (
		repeat remote.Query[int, string]    = "repeat"
		broken remote.Query[string, func()] = "broken"
	)
	c, s := newClient(t), answering(func(context.Context, tenant) (int, error) { panic("no tenants") })
	s.Answers = append(s.Answers,
		server.Answering(repeat, func(_ context.Context, n int) (string, error) { return strings.Repeat("a", n), nil }),
		server.Answering(broken, func(context.Context, string) (func(), error) { return func() {}, nil }))
	start(t, c, s)

	ask := func(query string, command cni.Command, question any) error {
		_, err := remote.Query[any, int](query).Ask(t.Context(), c, command, question)
		return err
	}
	requireCode(t, askVLAN(t, c, add), 999, "panic in the node agent: no tenants")
	requireCode(t, ask("later", add, 1), 7,
		"does not provide the service /v1/query/later; enable the service in the agent, or upgrade")
	requireCode(t, ask("later", status, 1), 50, "does not provide the service /v1/query/later")
	requireCode(t, ask("repeat", add, "one"), 6, `cannot read the question of the query "repeat"`)
	requireCode(t, ask("repeat", add, 1), 6, `read the node agent's answer to the query "repeat"`)
	requireCode(t, ask("repeat", add, func() {}), 999, `encode the question of the query "repeat"`)
	requireCode(t, ask("broken", add, ""), 999, `encode the node agent's answer to the query "broken"`)
	requireCode(t, ask("repeat", add, make([]byte, wire.MaxBody)), 7, "the node agent accepts 16777216")
	requireCode(t, ask("repeat", add, wire.MaxBody), 999, "has 16777218 bytes; plugins accept 16777216")
	requireCode(t, askVLAN(t, remote.Client{}, add), 7, "is not an absolute path")
}

func TestQueryHasDeadline(t *testing.T) {
	t.Parallel()
	hung, release := context.WithCancel(t.Context())
	defer release()
	deadlines := make(chan bool, 2)
	c := newClient(t)
	start(t, c, answering(func(ctx context.Context, q tenant) (int, error) {
		if q.Namespace == "shop" {
			<-ctx.Done()
			deadlines <- true
			<-hung.Done()
		}
		return 1, nil
	}))

	requireCode(t, askVLAN(t, c, check), 50, "did not answer CHECK") // It gives up after two seconds.
	<-deadlines
	requireCode(t, askVLAN(t, hasty(c), add), 11, "did not answer ADD")

	_, err := findVLAN.Ask(t.Context(), c, add, tenant{"bank"})
	assert.NoError(t, err, "a question waits for no other")
}

func TestInvalidAnswers(t *testing.T) {
	t.Parallel()
	s := answering(lengthOfName)
	s.Socket = newClient(t).Socket
	s.Answers = append(s.Answers, s.Answers[0])
	require.ErrorContains(t, s.Run(t.Context()), `the query "vlan" has two answers`)

	s.Answers = []server.Answer{{Query: "vlan"}}
	require.ErrorContains(t, s.Run(t.Context()), "has no function; create it with server.Answering")
}
