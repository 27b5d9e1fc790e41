package blocks

import (
	"bytes"
	"context"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/netip"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/cni"
)

// node is a disk, and a way to the API server.
type node struct {
	*scene
	name, dir string

	silent   atomic.Bool  // requests are not answered
	away     atomic.Bool  // requests fail
	kills    atomic.Int32 // the next claims kill all plugins of the node before they get the answer
	requests atomic.Int32
	bytes    atomic.Int64 // of all answers

	mu      sync.Mutex
	running map[*os.Process]bool
	pods    map[string][]netip.Addr
}

// join creates a Node and its machine.
func (s *scene) join(name string) *node {
	n := &node{
		scene: s, name: name, dir: s.TempDir(), running: map[*os.Process]bool{}, pods: map[string][]netip.Addr{},
	}
	s.nodes = append(s.nodes, n)
	n.register()
	server := httptest.NewUnstartedServer(n.relay())
	server.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, 0) // killed plugins break their connections
	server.StartTLS()
	s.Cleanup(server.Close)
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	require.NoError(s, os.WriteFile(n.dir+"/ca.crt", ca, 0o600))
	require.NoError(s, os.WriteFile(n.dir+"/kubeconfig", fmt.Appendf(nil, `current-context: c
contexts: [{name: c, context: {cluster: c, user: u}}]
clusters: [{name: c, cluster: {server: %q, certificate-authority: ca.crt}}]
users: [{name: u, user: {token: %s, as: "system:node:%s", as-groups: ["system:nodes"]}}]`,
		server.URL, s.cluster.Config().BearerToken, name), 0o600))
	return n
}

// relay forwards requests with the credentials that they have.
func (n *node) relay() http.Handler {
	config := rest.AnonymousClientConfig(n.cluster.Config())
	transport, err := rest.TransportFor(config)
	require.NoError(n, err)
	to, err := url.Parse(config.Host)
	require.NoError(n, err)
	proxy := &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) { r.SetURL(to) }, Transport: transport,
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, _ error) { w.WriteHeader(http.StatusBadGateway) },
		ModifyResponse: func(r *http.Response) error {
			if r.Request.Method != http.MethodGet && r.StatusCode < 300 && n.kills.Add(-1) >= 0 {
				n.kill()
			}
			body, err := io.ReadAll(r.Body)
			n.bytes.Add(int64(len(body)))
			r.Body.Close()
			r.Body = io.NopCloser(bytes.NewReader(body))
			return err
		},
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		n.requests.Add(1)
		switch {
		case n.silent.Load():
			<-r.Context().Done()
		case n.away.Load():
			w.WriteHeader(http.StatusServiceUnavailable)
		default:
			proxy.ServeHTTP(w, r)
		}
	})
}

func (n *node) register() {
	_, err := n.core.Nodes().Create(n.Context(), &corev1.Node{ObjectMeta: metav1.ObjectMeta{Name: n.name}},
		metav1.CreateOptions{})
	require.NoError(n, err)
}

func (n *node) unregister() {
	require.NoError(n, n.core.Nodes().Delete(n.Context(), n.name, metav1.DeleteOptions{}))
}

// kill sends SIGKILL to the plugins that run.
func (n *node) kill() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for p := range n.running {
		_ = p.Kill() // it may have ended
	}
}

// call runs the plugin. It returns a *cni.Error, or an *exec.ExitError if the plugin was killed.
func (n *node) call(command cni.Command, pod string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(n.Context(), patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, n.plugin)
	cmd.Env = []string{
		"CNI_COMMAND=" + string(command), "CNI_CONTAINERID=" + pod, "CNI_IFNAME=eth0", "CNI_NETNS=/proc/self/ns/net",
	}
	cmd.Stdin = bytes.NewReader(fmt.Appendf(nil, `{"cniVersion": "1.1.0", "name": "pods", "type": "ptp", "ipam": {
		"type": "block-ipam", "node": %q, "kubeconfig": %q, "dataDir": %q, "ranges": %s, "blockSize": %d}}`,
		n.name, filepath.Join(n.dir, "kubeconfig"), n.disk(), n.ranges, n.blockSize))
	var out bytes.Buffer
	cmd.Stdout = &out
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	n.mu.Lock()
	n.running[cmd.Process] = true
	n.mu.Unlock()
	err := cmd.Wait()
	n.mu.Lock()
	delete(n.running, cmd.Process)
	n.mu.Unlock()
	if failure := new(cni.Error); cmd.ProcessState.ExitCode() > 0 && json.Unmarshal(out.Bytes(), failure) == nil {
		return nil, failure
	}
	return out.Bytes(), err
}

func (n *node) disk() string { return filepath.Join(n.dir, "networks") }

// add runs ADD, and notes the addresses of the pod.
func (n *node) add(pod string) error {
	out, err := n.call(cni.CommandAdd, pod)
	if err != nil {
		return err
	}
	result, err := cni.ParseResult(out, "1.1.0")
	if err != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.pods[pod] = nil
	for _, ip := range result.IPs {
		n.pods[pod] = append(n.pods[pod], ip.Address.Addr())
	}
	return nil
}

func (n *node) del(pod string) {
	_, err := n.call(cni.CommandDel, pod)
	assert.NoError(n, err)
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.pods, pod)
}
