package remote

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
	"github.com/cnikit/cnikit/internal/document"
)

// These errors follow the words "the node agent".
var (
	errAgentDown = errors.New("is unreachable")
	errLater     = errors.New("is not ready")
	errLost      = errors.New("did not answer") // a handler may have run
	errUnknown   = errors.New("does not provide the service")
)

// unserved reports whether a request failed because the agent was down, not ready, or did not answer.
func unserved(err error) bool {
	return errors.Is(err, errAgentDown) || errors.Is(err, errLater) || errors.Is(err, errLost)
}

// exchange sends one request on a new connection. The agent cancels the handler when the connection
// closes.
func (c Client) exchange(ctx context.Context, r wire.Request) ([]byte, error) {
	limit := c.Timeout
	if r.Command == cni.CommandDel || r.Command == cni.CommandStatus {
		limit = c.Wait
	}
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline))
	}

	conn, err := wire.Dial(c.Socket)
	if errors.Is(err, wire.ErrUntrusted) || errors.Is(err, errors.ErrUnsupported) {
		return nil, err
	}
	if err != nil {
		return nil, fmt.Errorf("%w (%w)", errAgentDown, err)
	}
	defer conn.Close() //nolint:errcheck // the answer counts

	_ = conn.SetDeadline(time.Now().Add(limit)) // fails only after Close
	defer context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Now()) })()

	if ctx.Err() == nil {
		// The agent may answer before it has read the whole request. After any other write error, the read fails too.
		_, _ = conn.Write(encode(r, limit))
	}

	status, body, err := readAnswer(conn)
	if err != nil {
		return nil, fmt.Errorf("%w %s (%w)", errLost, r.Command, cmp.Or(context.Cause(ctx), errors.Unwrap(err), err))
	}
	return decodeAnswer(r.Service, status, body)
}

// encode uses HTTP/1.0, so that responses are never chunked. The handler gets a little less time than the
// plugin waits, so that we still receive its error, which names the slow step.
func encode(r wire.Request, limit time.Duration) []byte {
	limit -= min(limit/10, time.Second)
	return fmt.Appendf(nil, "POST %s HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: %d\r\n%s: %d\r\n\r\n%s",
		r.Target(), len(r.Config), wire.TimeoutHeader, max(limit.Milliseconds(), 1), r.Config)
}

// readAnswer requires a Content-Length, so that a truncated response is never mistaken for a complete one.
func readAnswer(from io.Reader) (status int, body []byte, err error) {
	in := bufio.NewReader(io.LimitReader(from, 2*wire.MaxBody))
	line, err := in.ReadString('\n')
	if err != nil {
		return 0, nil, err
	}
	if words := strings.Fields(line); len(words) > 1 && strings.HasPrefix(words[0], "HTTP/1.") {
		status, _ = strconv.Atoi(words[1]) // as in "HTTP/1.0 200 OK"
	}
	if status == 0 {
		return 0, nil, fmt.Errorf("%q is not HTTP", document.Short(line))
	}

	var given string
	for strings.TrimSpace(line) != "" {
		if line, err = in.ReadString('\n'); err != nil {
			return 0, nil, err
		}
		if name, value, _ := strings.Cut(line, ":"); strings.EqualFold(name, "Content-Length") {
			given = strings.TrimSpace(value)
		}
	}

	length, err := strconv.Atoi(given)
	if err != nil || length < 0 || length > wire.MaxBody {
		return 0, nil, fmt.Errorf("the Content-Length %q is not within 0 to %d", document.Short(given), wire.MaxBody)
	}

	if length > 0 {
		body = make([]byte, length)
		_, err = io.ReadFull(in, body)
	}
	return status, body, err
}

// decodeAnswer turns an HTTP status and body into a result or an error.
func decodeAnswer(service string, status int, body []byte) ([]byte, error) {
	failed := &cni.Error{}
	switch {
	case status == wire.StatusOK:
		return body, nil
	case status == wire.StatusUnknown:
		return nil, fmt.Errorf("%w %s", errUnknown, service)
	case json.Unmarshal(body, failed) != nil || failed.Code == 0:
		return nil, fmt.Errorf("%w with a CNI error (status %d, %q)", errLost, status, document.Short(string(body)))
	case status == wire.StatusLater:
		return nil, fmt.Errorf("%w (%w)", errLater, failed)
	}
	return nil, failed
}
