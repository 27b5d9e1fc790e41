package kubepod

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"strconv"
	"time"

	"github.com/cnikit/cnikit/internal/wait"
)

// maxResponse is well above the 3 MiB that the API server accepts for an object.
const maxResponse = 16 << 20

// apiAccess is all that a client needs. One file holds it, so that token and CA always change together.
type apiAccess struct {
	server, token string
	ca            []byte // PEM
}

// kubeconfig encodes the access as JSON, which every reader of kubeconfigs accepts.
func (a apiAccess) kubeconfig() []byte {
	type object map[string]any
	const name = "default"
	text, _ := json.MarshalIndent(object{ // strings always encode
		"apiVersion": "v1", "kind": "Config", "current-context": name,
		"clusters": []object{{"name": name, "cluster": object{"server": a.server, "certificate-authority-data": a.ca}}},
		"users":    []object{{"name": name, "user": object{"token": a.token}}},
		"contexts": []object{{"name": name, "context": object{"cluster": name, "user": name}}},
	}, "", "  ")
	return append(text, '\n')
}

// readKubeconfig reads only what the installer writes.
func readKubeconfig(file string) (apiAccess, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return apiAccess{}, err
	}

	var config struct {
		Clusters [1]struct {
			Cluster struct {
				Server string
				CA     []byte `json:"certificate-authority-data"`
			}
		}
		Users [1]struct{ User struct{ Token string } }
	}
	err = json.Unmarshal(text, &config)
	cluster, user := config.Clusters[0].Cluster, config.Users[0].User
	if err != nil || cluster.Server == "" || user.Token == "" {
		return apiAccess{}, fmt.Errorf("%s is damaged or was not written by the installer", file)
	}
	return apiAccess{server: cluster.Server, token: user.Token, ca: cluster.CA}, nil
}

func namespacePath(name string) string      { return "/api/v1/namespaces/" + name }
func podPath(namespace, name string) string { return namespacePath(namespace) + "/pods/" + name }

func daemonSetPath(namespace, name string) string {
	return "/apis/apps/v1/namespaces/" + namespace + "/daemonsets/" + name
}

// A client sends a few requests over one connection. It follows no redirect, and ignores HTTPS_PROXY, which a plugin
// inherits from a runtime that pulls images through a proxy.
type client struct {
	apiAccess
	transport *http.Transport
}

func newClient(a apiAccess) *client {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(a.ca) // without a valid one, the handshake fails
	return &client{apiAccess: a, transport: &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: roots}, TLSHandshakeTimeout: timeout,
	}}
}

func (c *client) close() { c.transport.CloseIdleConnections() }

// do returns the body of a successful response. It honors Retry-After until the deadline, which ctx must have.
func (c *client) do(ctx context.Context, method, path string, body []byte) ([]byte, error) {
	deadline, _ := ctx.Deadline()
	for {
		text, err := c.send(ctx, method, path, body)
		var refusal *statusError
		if !errors.As(err, &refusal) || refusal.retryAfter == 0 {
			return text, err
		}

		pause := refusal.retryAfter + rand.N(time.Second/4) // so that the nodes don't return together
		if pause >= time.Until(deadline) || !wait.Sleep(ctx, pause) {
			return nil, err
		}
	}
}

func (c *client) send(ctx context.Context, method, path string, body []byte) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, method, c.server+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Authorization", "Bearer "+c.token)
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("User-Agent", "cnikit-kubepod")

	response, err := c.transport.RoundTrip(request)
	if err != nil {
		return nil, fmt.Errorf("%w at %s: %w", errUnreachable, c.server, err)
	}
	defer func() { _ = response.Body.Close() }()

	text, err := io.ReadAll(io.LimitReader(response.Body, maxResponse))
	if err != nil {
		return nil, fmt.Errorf("read the API server's response: %w", err)
	}
	if response.StatusCode/100 != 2 {
		return nil, newStatusError(response, text)
	}
	return text, nil
}

// A statusError is a response other than success.
type statusError struct {
	code       int
	date       time.Time     // by the server's clock; zero: unknown
	retryAfter time.Duration // 0: the server has not asked for another attempt
	Message    string
}

func newStatusError(response *http.Response, body []byte) *statusError {
	e := &statusError{code: response.StatusCode}
	_ = json.Unmarshal(body, e) // a load balancer sends no Status object
	e.date, _ = http.ParseTime(response.Header.Get("Date"))

	if seconds, err := strconv.ParseUint(response.Header.Get("Retry-After"), 10, 16); err == nil && isOutage(e) {
		e.retryAfter = time.Duration(max(seconds, 1)) * time.Second
	}
	return e
}

func (e *statusError) Error() string {
	return fmt.Sprintf("the API server returned %d: %s", e.code, cmp.Or(e.Message, http.StatusText(e.code)))
}

func hasStatus(err error, code int) bool {
	var refusal *statusError
	return errors.As(err, &refusal) && refusal.code == code
}

// isRejection reports whether the server has refused the token, or denied it the request.
func isRejection(err error) bool {
	return hasStatus(err, http.StatusUnauthorized) || hasStatus(err, http.StatusForbidden)
}

// isOutage reports whether the server is unreachable, busy or failing.
func isOutage(err error) bool {
	var refusal *statusError
	if errors.As(err, &refusal) {
		return refusal.code == http.StatusTooManyRequests || refusal.code >= http.StatusInternalServerError
	}
	return errors.Is(err, errUnreachable)
}

var errUnreachable = errors.New("cannot reach the API server")
