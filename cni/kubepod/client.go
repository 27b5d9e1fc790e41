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
	"net/http"
	"os"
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

// do returns the body of a successful response.
func (c *client) do(ctx context.Context, method, path string, body []byte) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, method, c.server+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Authorization", "Bearer "+c.token)
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("User-Agent", "cnikit-kubepod")

	response, err := c.transport.RoundTrip(request)
	if err != nil {
		return nil, fmt.Errorf("cannot reach the API server at %s: %w", c.server, err)
	}
	defer func() { _ = response.Body.Close() }()

	text, err := io.ReadAll(io.LimitReader(response.Body, maxResponse))
	if err != nil {
		return nil, fmt.Errorf("read the API server's response: %w", err)
	}
	if response.StatusCode/100 != 2 {
		refusal := &statusError{code: response.StatusCode}
		_ = json.Unmarshal(text, refusal) // a load balancer sends no Status object
		return nil, refusal
	}
	return text, nil
}

// A statusError is a response other than success.
type statusError struct {
	code    int
	Message string
}

func (e *statusError) Error() string {
	return fmt.Sprintf("the API server returned %d: %s", e.code, cmp.Or(e.Message, http.StatusText(e.code)))
}

func hasStatus(err error, code int) bool {
	var refusal *statusError
	return errors.As(err, &refusal) && refusal.code == code
}
