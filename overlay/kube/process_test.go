package kube

import (
	"bytes"
	"crypto/ed25519"
	"encoding/pem"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	utilruntime "k8s.io/apimachinery/pkg/util/runtime"
	"k8s.io/client-go/rest"
	certutil "k8s.io/client-go/util/cert"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestMain enables streamed lists, which client-go does by itself from v0.35 on.
func TestMain(m *testing.M) {
	if err := os.Setenv("KUBE_FEATURE_WatchListClient", "true"); err != nil {
		panic(err)
	}
	// The second handler pauses until a millisecond after the process's last error, which is decades ahead of
	// synctest's clock.
	utilruntime.ErrorHandlers = utilruntime.ErrorHandlers[:1]

	testenv.LoopbackUp()
	os.Exit(m.Run())
}

// These tests measure the whole process, and therefore do not run in parallel with
// others.

func TestRunLeavesNoGoroutine(t *testing.T) {
	tests := map[string]struct {
		behavior behavior
		down     bool
	}{
		"while it watches":             {},
		"while it watches after list":  {behavior: behavior{NoStream: true}},
		"while the server hangs":       {behavior: behavior{Hangs: true}},
		"while the server is down":     {down: true},
		"while the server is too busy": {behavior: behavior{Status: map[string]int{"list": 429, "watch": 429}}},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			a := newAPIServer(t, tt.behavior, apiNode("a", 1))
			if tt.down {
				a.Down()
			}
			took := time.Hour
			for try := 0; try < 20 && took >= time.Second; try++ { // a busy machine may need a second without a reason
				took = endOfRun(t, a, tt.behavior.Hangs)
			}
			require.Less(t, took, time.Second, "no wait of the client outlasts the context")
			require.Eventually(t, func() bool {
				return !strings.Contains(stacks(), "client-go/") && !strings.Contains(stacks(), "http.(*persistConn)")
			},
				time.Minute, 10*time.Millisecond, "goroutines are left")
		})
	}
}

// endOfRun returns the time that a source needs to end after its context.
func endOfRun(t *testing.T, a *apiServer, hangs bool) time.Duration {
	t.Helper()
	before := len(a.Requests())
	r := start(t, a.config(), Options{})
	if hangs {
		require.Eventually(t, func() bool { return len(a.Requests()) > before }, time.Minute, time.Millisecond)
	} else {
		r.next()
	}
	began := time.Now()
	require.NoError(t, r.stop())
	took := time.Since(began)
	require.Empty(t, r.calls, "the end of the context is not an error")
	require.NotContains(t, stacks(), "Reflector).RunWithContext", "Run does not wait for it")
	return took
}

func stacks() string {
	buf := make([]byte, 1<<20)
	return string(buf[:runtime.Stack(buf, true)])
}

// lines is a writer that is safe for concurrent use.
type lines struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (l *lines) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.Write(p)
}

func (l *lines) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.String()
}

func TestLog(t *testing.T) {
	read, write, err := os.Pipe()
	require.NoError(t, err)
	stderr := os.Stderr
	os.Stderr = write
	t.Cleanup(func() { os.Stderr = stderr })

	log := &lines{}
	a := newAPIServer(t, behavior{Status: map[string]int{"nodes": 403}, Warning: "nodes will be renamed"}, apiNode("a", 1))
	r := start(t, a.config(),
		Options{Log: slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelDebug}))})
	r.requireError(codes.APIForbidden)
	require.Eventually(t, func() bool { return strings.Contains(log.String(), "Failed to watch") },
		time.Minute, time.Millisecond)
	a.Behave(behavior{})
	r.requireReplace(overlayNode("a", 1))
	r.requireGood()
	require.NoError(t, r.stop())

	require.NoError(t, write.Close())
	printed, err := io.ReadAll(read)
	require.NoError(t, err)
	require.Empty(t, string(printed), "the client prints past the log")
	require.Contains(t, log.String(), "logger=client-go")
	for line := range strings.Lines(log.String()) {
		if !strings.Contains(line, "Kubernetes Nodes") {
			require.Contains(t, line, "level=DEBUG")
		}
	}
	require.Contains(t, log.String(), `level=DEBUG msg="API server warns" warning="nodes will be renamed"`)
	require.Equal(t, 1, strings.Count(log.String(), `level=WARN msg="Kubernetes Nodes cannot be watched"`))
	require.Equal(t, 1, strings.Count(log.String(), `level=INFO msg="resumed watching Kubernetes Nodes"`))
}

func TestTLS(t *testing.T) {
	a := newAPIServer(t, behavior{}, apiNode("a", 1))
	secure := a.ListenTLS(nil)
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: secure.Certificate().Raw})

	t.Run("good", func(t *testing.T) {
		r := start(t, &rest.Config{Host: secure.URL, TLSClientConfig: rest.TLSClientConfig{CAData: ca}}, Options{})
		r.requireReplace(overlayNode("a", 1))
		a.Put(apiNode("a", 2))
		r.requireUpsert(overlayNode("a", 2))
	})
	t.Run("the file of the CA is replaced", func(t *testing.T) {
		_, key, err := ed25519.GenerateKey(nil)
		require.NoError(t, err)
		former, err := certutil.NewSelfSignedCACert(certutil.Config{CommonName: "former"}, key)
		require.NoError(t, err)
		other := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: former.Raw})
		path := filepath.Join(t.TempDir(), "ca.crt")
		require.NoError(t, os.WriteFile(path, other, 0o600))
		r := start(t, &rest.Config{Host: secure.URL, TLSClientConfig: rest.TLSClientConfig{CAFile: path}}, Options{})
		r.requireError(codes.APITLS, "x509:")
		require.NoError(t, os.WriteFile(path, ca, 0o600))
		require.Len(t, r.next().nodes, 1)
		r.requireGood()
	})
	tests := map[string]struct {
		config *rest.Config
		want   []string
	}{
		"CA is not the cluster's": {
			&rest.Config{Host: secure.URL}, []string{"x509:", "check that the CA belongs to this cluster"},
		},
		"address is not in the certificate": {&rest.Config{
			Host: secure.URL, TLSClientConfig: rest.TLSClientConfig{CAData: ca, ServerName: "api.invalid"},
		}, []string{"x509:", "api.invalid", "that the server's certificate covers the address"}},
		"https to a plain port": {&rest.Config{Host: "https://" + a.Address}, []string{"one side speaks TLS"}},
		"http to a TLS port": {
			&rest.Config{Host: "http://" + secure.Address}, []string{"one side speaks TLS"},
		},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			r := start(t, tt.config, Options{})
			r.requireError(codes.APITLS, tt.want...)
		})
	}
}

func TestWebPageIsNotAnAPI(t *testing.T) {
	page := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/html")
		_, _ = io.WriteString(w, "<html>please log in</html>")
	}))
	t.Cleanup(page.Close)
	r := start(t, &rest.Config{Host: page.URL}, Options{})
	r.requireError(codes.APIError, "list nodes at "+page.URL)
}
