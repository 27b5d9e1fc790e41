package server

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"runtime/debug"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
	"github.com/cnikit/cnikit/internal/wait"
)

// refusal is an error with its own HTTP status, instead of the status for a handler's error.
type refusal struct {
	status int
	error
}

func (r refusal) Unwrap() error { return r.error }

// retryLater marks the error of a request that the plugin may send again, or queue.
func retryLater(err error) error {
	return refusal{wire.StatusLater, cni.Errorf(cni.CodeTryAgain, "%w", err)}
}

// ServeHTTP implements [http.Handler].
func (a *agent) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	var once sync.Once
	respond := func(body []byte, err error) { once.Do(func() { a.respond(w, req, body, err) }) }

	ctx, stop := reportOverdueAdd(req, func(err error) { respond(nil, err) })
	defer stop()
	respond(a.answer(w, req.WithContext(ctx)))
}

// pluginTimeout returns the time that the plugin has given to the handler, if any.
func pluginTimeout(req *http.Request) (time.Duration, bool) {
	ms, err := strconv.ParseInt(req.Header.Get(wire.TimeoutHeader), 10, 32)
	return time.Duration(ms) * time.Millisecond, err == nil
}

// reportOverdueAdd calls fail just before the plugin gives up on an ADD, if the handler is stuck in a step with a name.
// The handler keeps the attachment's lock.
func reportOverdueAdd(req *http.Request, fail func(error)) (_ context.Context, stop func() bool) {
	limit, ok := pluginTimeout(req)
	if !ok || cni.Command(req.URL.Query().Get("CNI_COMMAND")) != cni.CommandAdd {
		return req.Context(), func() bool { return false }
	}

	var step wait.Step
	margin := min(limit/20, time.Second/2)         // half of what the plugin waits beyond the limit
	timer := time.AfterFunc(limit+margin, func() { //nolint:forbidigo // it ends with the request
		if name := step.Name(); name != "" {
			fail(cni.Errorf(cni.CodeTryAgain, "%s in the node agent has not returned in time; read the agent's log", name))
		}
	})
	return wait.WithStep(req.Context(), &step), timer.Stop
}

// respond sends the answer at once, even if the handler still runs.
func (a *agent) respond(w http.ResponseWriter, req *http.Request, body []byte, err error) {
	status := wire.StatusOK
	if err != nil {
		refused := refusal{status: wire.StatusFailed}
		_ = errors.As(err, &refused)
		status = refused.status
		body, _ = json.Marshal(cni.AsError(err)) // cannot fail: only strings and a number
		if status != wire.StatusLater {          // plugins repeat these ten times a second
			a.Log.Warn("request failed", "service", req.URL.Path, "command", req.URL.Query().Get("CNI_COMMAND"),
				"container", req.URL.Query().Get("CNI_CONTAINERID"), "error", err)
		}
	}

	_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(a.Timeout))
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Content-Length", strconv.Itoa(len(body)))
	w.WriteHeader(status)
	_, _ = w.Write(body) // a runtime that misses the answer sends a DEL
	_ = http.NewResponseController(w).Flush()
}

// answer checks the peer's credentials, decodes its request and runs the handler. The shorter of the server's and the
// plugin's timeouts applies.
func (a *agent) answer(w http.ResponseWriter, req *http.Request) (out []byte, err error) {
	defer a.recoverPanic(&err)

	conn := req.Context().Value(connKey{}).(*net.UnixConn)
	if err := wire.CheckPeer(conn); err != nil {
		return nil, refusal{wire.StatusForbidden, err}
	}
	if req.Method != http.MethodPost || a.service(req.URL.EscapedPath()) == nil {
		return nil, refusal{
			wire.StatusUnknown, cni.Errorf(cni.CodeInvalidConfig, "the agent does not serve %s %s", req.Method, req.URL.Path),
		}
	}

	config, err := io.ReadAll(http.MaxBytesReader(w, req.Body, wire.MaxBody))
	if err != nil {
		return nil, refusal{wire.StatusMalformed, cni.Errorf(cni.CodeIO, "read the configuration: %w", err)}
	}
	r, err := wire.ParseRequest(req.URL.RequestURI(), config)
	if err != nil {
		return nil, refusal{wire.StatusMalformed, err}
	}

	limit := a.Timeout
	if given, ok := pluginTimeout(req); ok {
		limit = min(limit, given)
	}
	ctx, cancel := context.WithTimeout(req.Context(), limit)
	defer cancel()

	if err := a.admit(ctx, r.Command); err != nil {
		return nil, err
	}
	return a.withKeyLock(ctx, r, conn)
}

// admit delays an ADD until the first replay is done, and applies Ready. Cleanups always pass.
func (a *agent) admit(ctx context.Context, command cni.Command) error {
	if command == cni.CommandAdd {
		select {
		case <-a.replayed:
		case <-ctx.Done():
			return retryLater(errors.New("it is still replaying queued DELs"))
		}
	}

	if a.Ready == nil || !slices.Contains([]cni.Command{cni.CommandAdd, cni.CommandCheck, cni.CommandStatus}, command) {
		return nil
	}
	switch err := a.Ready(ctx); {
	case err == nil:
		return nil
	case command == cni.CommandAdd:
		return retryLater(err)
	case cni.AsError(err).Code == cni.CodeLimitedConnectivity:
		return fmt.Errorf("the node agent is not ready: %w", err)
	default:
		return cni.Errorf(cni.CodeNotAvailable, "the node agent is not ready: %w", err)
	}
}

// withKeyLock calls the handler after the earlier requests and queued DELs of the attachment.
func (a *agent) withKeyLock(ctx context.Context, r wire.Request, conn *net.UnixConn) ([]byte, error) {
	if r.Command == cni.CommandStatus || r.Command == cni.CommandVersion || r.AsksOnly() {
		return a.call(ctx, r)
	}

	key := r.Key()
	if r.Command == cni.CommandGC {
		key.Attachment = wholeNetwork
	}
	if err := a.locks.lock(ctx, key); err != nil {
		return nil, retryLater(err)
	}
	defer a.locks.unlock(key)

	if err := a.drain(ctx, key); err != nil && r.Command == cni.CommandAdd { // that DEL would remove the new attachment
		return nil, cni.Errorf(cni.CodeTryAgain, "an earlier DEL of the attachment must succeed first: %w", err)
	}

	// The runtime moves on once a plugin has exited, so a later request may have overtaken this one. We ask
	// the socket, because the context learns of a closed connection too late.
	if wire.HungUp(conn) {
		return nil, retryLater(errors.New("the plugin has exited"))
	}

	out, err := a.call(ctx, r)
	if err != nil && ctx.Err() != nil && r.Command == cni.CommandDel {
		return nil, retryLater(err) // a queued DEL gets more time
	}
	return out, err
}

func (a *agent) call(ctx context.Context, r wire.Request) (out []byte, err error) {
	defer a.recoverPanic(&err)

	r.Log = a.Log
	r.Env = slices.Concat(r.Env, a.Env)
	if a.Path != nil {
		r.Path = a.Path
	}
	return a.service(r.Service)(ctx, r.Invocation)
}

// recoverPanic turns a panic into an error. It must be deferred.
func (a *agent) recoverPanic(err *error) {
	if v := recover(); v != nil {
		a.Log.Error("panic", "value", fmt.Sprint(v), "stack", string(debug.Stack()))
		*err = cni.Errorf(cni.CodeInternal, "panic in the node agent: %v; its log has the stack", v)
	}
}

// service returns nil for a service that the agent does not offer.
func (a *agent) service(path string) func(context.Context, cni.Invocation) ([]byte, error) {
	switch {
	case path == wire.Plugin && a.Plugin != nil:
		return a.Plugin.Handle
	case path == wire.IPAM && a.IPAM != nil:
		return func(ctx context.Context, inv cni.Invocation) ([]byte, error) {
			return a.IPAM.Handle(ctx, wire.InOwnNetNS(inv))
		}
	case path == wire.Notices && a.Notices != nil:
		return a.Notices.handle
	case path == wire.Node:
		return a.nodeFacts
	}

	for _, answer := range a.Answers {
		if path == wire.Query(answer.Query) {
			return answer.handle
		}
	}
	return nil
}

// nodeFacts is served even without an MTU, because remote.Client.Ready asks for it.
func (a *agent) nodeFacts(context.Context, cni.Invocation) ([]byte, error) {
	var facts wire.NodeFacts
	if a.MTU != nil {
		facts.MTU = a.MTU()
	}
	return json.Marshal(facts)
}
