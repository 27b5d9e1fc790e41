package kubepod

import (
	"cmp"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestMain(m *testing.M) {
	if mount := os.Getenv(mountVariable); mount != "" {
		runAsPlugin(mount)
	}

	testenv.LoopbackUp()
	m.Run()
}

const (
	tokenPath = "/api/v1/namespaces/system/serviceaccounts/mesh-reader/token"
	webPod    = `{"metadata": {"uid": "u1"}, "spec": {"nodeName": "node1"}}`
	webArgs   = "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_UID=u1"

	// The installer's objects. Its DaemonSet is not named like the plugin.
	ownNamespace = "/api/v1/namespaces/system"
	ownPod       = ownNamespace + "/pods/release-mesh-x7k2p"
	ownDaemonSet = "/apis/apps/v1/namespaces/system/daemonsets/release-mesh"
)

// A node has an installer's credentials, a clock and an API server. The test binary is its plugin.
type node struct {
	t          testing.TB
	server     *httptest.Server
	installer  *credentials
	executable string

	mu       sync.Mutex
	clock    time.Time
	skew     time.Duration // of the server's clock
	limit    time.Duration // of a token's lifetime
	tokens   map[string]time.Time
	objects  map[string]string
	statuses map[string]int // replace the response for a path; 0 never responds
	requests int

	ownToken   string           // the installer's
	retryAfter string           // a header of each response
	afterward  map[string]event // by path; played after the next response
}

func newNode(t testing.TB) *node {
	n := &node{
		t: t, clock: time.Now(), limit: 48 * time.Hour,
		tokens: map[string]time.Time{}, statuses: map[string]int{},
		objects: map[string]string{
			podPath("shop", "web"): webPod, namespacePath("shop"): `{"metadata": {"labels": {"team": "a"}}}`,
			ownNamespace: "{}", ownDaemonSet: "{}",
			ownPod: `{"metadata": {"ownerReferences": [
				{"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "release-mesh"}]}}`,
		},
		ownToken: jwt(`{"kubernetes.io": {"pod": {"name": "release-mesh-x7k2p"}}}`),
	}
	n.server = httptest.NewTLSServer(n)
	t.Cleanup(n.server.Close)

	host, port, err := net.SplitHostPort(n.server.Listener.Addr().String())
	require.NoError(t, err)
	t.Setenv("KUBERNETES_SERVICE_HOST", host)
	t.Setenv("KUBERNETES_SERVICE_PORT", port)

	n.startInstaller(t.TempDir())
	n.mount("token", n.ownToken+"\n")
	n.mount("namespace", "system")
	n.mount("ca.crt", n.ca())

	n.executable, err = os.Executable()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, n.installer.Remove(n.executable)) })
	return n
}

func (n *node) startInstaller(mount string) {
	n.installer = newCredentials("mesh")
	n.installer.mount, n.installer.recheck = mount, time.Millisecond
	n.installer.now = func() time.Time { return n.clock }
	n.installer.log = slog.New(slog.NewTextHandler(n.t.Output(), nil))
}

func jwt(claims string) string {
	return "header." + base64.RawURLEncoding.EncodeToString([]byte(claims)) + ".secret-signature"
}

func (n *node) ca() string {
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: n.server.Certificate().Raw}))
}

func (n *node) mount(file, content string) {
	require.NoError(n.t, os.WriteFile(filepath.Join(n.installer.mount, file), []byte(content), 0o600))
}

func (n *node) locked(fn func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	fn()
}

// ensureAfter advances the clock, and runs a round of the installer.
func (n *node) ensureAfter(d time.Duration) error {
	n.locked(func() { n.clock = n.clock.Add(d) })
	return n.installer.Ensure(n.t.Context(), n.executable)
}

func (n *node) stored() apiAccess {
	access, err := readKubeconfig(kubeconfigOf(n.executable))
	require.NoError(n.t, err)
	return access
}

func (n *node) countRequests() (count int) {
	n.locked(func() { count = n.requests })
	return count
}

func (n *node) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	status, body := n.respond(w.Header(), r)
	if status == 0 {
		<-r.Context().Done()
		return
	}
	w.WriteHeader(status)
	fmt.Fprint(w, cmp.Or(body, `{"message": "the server's reason"}`))
}

func (n *node) respond(header http.Header, r *http.Request) (status int, body string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.requests++
	header.Set("Date", n.clock.Add(n.skew).UTC().Format(http.TimeFormat))
	header.Set("Retry-After", n.retryAfter)

	if play := n.afterward[r.URL.Path]; play != nil {
		delete(n.afterward, r.URL.Path)
		defer play(n)
	}

	token := strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")
	status, replaced := n.statuses[r.URL.Path]
	switch {
	case replaced:
		return status, ""
	case r.URL.Path == tokenPath && token == n.ownToken:
		return http.StatusCreated, n.issueToken(r)
	case !n.clock.Before(n.tokens[token]):
		return http.StatusUnauthorized, ""
	case n.objects[r.URL.Path] == "":
		return http.StatusNotFound, ""
	}
	return http.StatusOK, n.objects[r.URL.Path]
}

func (n *node) issueToken(r *http.Request) string {
	var request struct {
		Spec struct{ ExpirationSeconds int }
	}
	_ = json.NewDecoder(r.Body).Decode(&request) // the token then expires at once
	lifetime := min(time.Duration(request.Spec.ExpirationSeconds)*time.Second, n.limit)

	issued := n.clock.Add(n.skew)
	token := jwt(fmt.Sprintf(`{"jti": "%d", "exp": %d}`, n.requests, issued.Add(lifetime).Unix()))
	n.tokens[token] = n.clock.Add(lifetime)
	return fmt.Sprintf(`{"metadata": {"creationTimestamp": %q}, "status": {"token": %q, "expirationTimestamp": %q}}`,
		issued.Format(time.RFC3339), token, issued.Add(lifetime).Format(time.RFC3339))
}
