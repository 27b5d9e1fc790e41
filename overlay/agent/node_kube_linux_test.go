package agent_test

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/kube"
)

func TestAgentFollowsTheNodesOfAnAPIServer(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newAPIServer(t, h, nodeA(), nodeB())
	h.startOn(t, api)
	r := h.status(t, isReady)
	assert.Empty(t, r.Source)
	assert.FileExists(t, h.conflist())
	h.routes(t, []string{"10.244.2.0/24", "fd00:2::/64"}, nil)

	api.put(member("c", "192.0.2.3", "10.244.3.0/24", "fd00:3::/64"))
	h.routes(t, []string{"10.244.2.0/24", "10.244.3.0/24", "fd00:3::/64"}, nil)
	api.remove("b")
	h.routes(t, []string{"10.244.3.0/24", "fd00:3::/64"}, []string{"10.244.2.0/24", "fd00:2::/64"})
}

// If the API server is down, a ready node stays ready, and the status reports the error.
func TestAgentOutlivesTheAPIServer(t *testing.T) {
	long(t)
	h := newHost(t)
	api := newAPIServer(t, h, nodeA(), nodeB())
	h.startOn(t, api)
	h.status(t, isReady)
	before := h.state(t)

	api.stop()
	r := h.status(t, func(r report) bool { return len(r.Source) > 0 })
	assert.True(t, r.Ready)
	assert.Contains(t, r.Source[0], "API server")
	require.Empty(t, before.Diff(h.state(t)))

	api.put(member("c", "192.0.2.3", "10.244.3.0/24", "fd00:3::/64"))
	api.start(t)
	h.routes(t, []string{"10.244.2.0/24", "10.244.3.0/24", "fd00:3::/64"}, nil)
	h.status(t, func(r report) bool { return r.Ready && len(r.Source) == 0 })
}

func TestAgentReportsAMissingAPIServer(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newAPIServer(t, h, nodeA())
	api.stop()
	h.startOn(t, api)
	r := h.status(t, notReady)
	assert.Contains(t, r.Reason, "API server")
	assert.Contains(t, r.Reason, api.address)
	assert.Equal(t, []string{r.Reason}, r.Source)
	assert.NoFileExists(t, h.conflist())
	api.start(t)
	h.status(t, func(r report) bool { return r.Ready && len(r.Source) == 0 })
	assert.FileExists(t, h.conflist())
}

// A node without its Node is not in a network, but keeps its setup, because the Node may come back.
func TestANodeThatIsDeletedKeepsItsDataPath(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	api := newAPIServer(t, h, nodeA(), nodeB())
	h.startOn(t, api)
	h.status(t, isReady)
	before := h.state(t)
	api.remove("a")
	assert.Contains(t, h.status(t, notReady).Reason, `node "a": is not among the nodes, which are "b"`)
	assert.FileExists(t, h.conflist())
	assert.Empty(t, before.Diff(h.state(t)))
	api.put(nodeA())
	h.status(t, isReady)
	assert.Empty(t, before.Diff(h.state(t)))
}

func TestAgentNeedsAUsableKubeconfig(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	for want, flags := range map[string][]string{
		"no-such-file": {"-source", "kube", "-kubeconfig", "/no-such-file"},
		"KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT are not set": {"-source", "kube"},
	} {
		cmd := h.command(t, append([]string{"run", "-node", "a"}, flags...)...)
		cmd.Env = []string{"PATH=/"}
		require.Error(t, cmd.Run())
		assert.Contains(t, h.log(), want)
	}
}

// apiServer is the part of a Kubernetes API server that serves Nodes: list and watch, in JSON, on
// the loopback of a host.
type apiServer struct {
	host    *host
	address string
	server  *httptest.Server // nil while it is down
	ended   chan struct{}    // closed when it goes down
	*apiState
}

// apiState is the part that the servers of several hosts share.
type apiState struct {
	readOnly atomic.Bool // patches are forbidden
	public   sync.Map    // the patched public address of each name

	mu       sync.Mutex
	nodes    map[string]overlay.Node
	events   []nodeEvent   // all events; the version of an event is its index plus one
	changed  chan struct{} // closed with the next event
	silent   bool          // requests get no answer while it is set
	requests int
}

type nodeEvent struct {
	Type   string     `json:"type"`
	Object kubeObject `json:"object"`
}

type kubeObject = map[string]any

func newAPIServer(t *testing.T, h *host, nodes ...overlay.Node) *apiServer {
	s := &apiServer{
		host: h, address: "127.0.0.1:0", apiState: &apiState{nodes: map[string]overlay.Node{}, changed: make(chan struct{})},
	}
	for _, n := range nodes {
		s.put(n)
	}
	s.start(t)
	t.Cleanup(s.stop)
	return s
}

// alsoOn serves the same Nodes on another host.
func (s *apiServer) alsoOn(t *testing.T, h *host) *apiServer {
	other := &apiServer{host: h, address: "127.0.0.1:0", apiState: s.apiState}
	other.start(t)
	t.Cleanup(other.stop)
	return other
}

// awaitNode waits until a Node satisfies a condition.
func (s *apiServer) awaitNode(t *testing.T, name string, wanted func(overlay.Node) bool) {
	t.Helper()
	require.Eventually(t, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return wanted(s.nodes[name])
	}, patience, step)
}

// start listens on the former address.
func (s *apiServer) start(t *testing.T) {
	ended := make(chan struct{})
	s.ended = ended
	s.server = httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.serve(w, r, ended)
	}))
	require.NoError(t, s.server.Listener.Close())
	require.NoError(t, s.host.ns.Do(func() (err error) {
		s.server.Listener, err = net.Listen("tcp", s.address)
		return err
	}))
	s.server.Start()
	s.address = s.server.Listener.Addr().String()
}

func (s *apiServer) stop() {
	if s.server != nil {
		close(s.ended) // otherwise Close would wait for long requests
		s.server.CloseClientConnections()
		s.server.Close()
	}
	s.server = nil
}

func (s *apiServer) setSilent(silent bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.silent = silent
}

// awaitRequest waits for a request.
func (s *apiServer) awaitRequest(t *testing.T) {
	require.Eventually(t, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.requests > 0
	}, patience, 5*time.Millisecond)
}

// kubeconfig writes a kubeconfig for this server.
func (s *apiServer) kubeconfig(t *testing.T) string {
	path := s.host.path("kubeconfig")
	require.NoError(t, os.WriteFile(path, fmt.Appendf(nil, `
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
clusters: [{name: test, cluster: {server: "http://%s"}}]
users: [{name: test, user: {token: secret}}]
`, s.address), 0o600))
	return path
}

// put creates or updates a Node.
func (s *apiServer) put(n overlay.Node) {
	s.mu.Lock()
	defer s.mu.Unlock()
	kind := "ADDED"
	if old, there := s.nodes[n.Name]; there {
		kind = "MODIFIED"
		if old.UID != n.UID {
			s.record("DELETED", old)
			kind = "ADDED"
		}
	}
	s.nodes[n.Name] = n
	s.record(kind, n)
}

func (s *apiServer) remove(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.record("DELETED", s.nodes[name])
	delete(s.nodes, name)
}

// record adds an event. The caller holds s.mu.
func (s *apiServer) record(kind string, n overlay.Node) {
	s.events = append(s.events, nodeEvent{kind, s.object(n, len(s.events)+1)})
	close(s.changed)
	s.changed = make(chan struct{})
}

// object returns a Node in the format of the API. The addresses of a node with private ones are ExternalIPs.
func (s *apiState) object(n overlay.Node, version int) kubeObject {
	annotations := kubeObject{kube.TunnelAnnotation: n.Tunnel}
	if public, ok := s.public.Load(n.Name); ok {
		annotations[kube.PublicAddressAnnotation] = public
	}
	addresses := []kubeObject{}
	internal, external := n.Addresses, n.Private
	if len(n.Private) > 0 {
		internal, external = n.Private, n.Addresses
	}
	for _, a := range internal {
		addresses = append(addresses, kubeObject{"type": "InternalIP", "address": a})
	}
	for _, a := range external {
		addresses = append(addresses, kubeObject{"type": "ExternalIP", "address": a})
	}
	return kubeObject{
		"apiVersion": "v1", "kind": "Node",
		"metadata": kubeObject{
			"name": n.Name, "uid": n.UID, "creationTimestamp": n.Created.Format(time.RFC3339),
			"labels":          kubeObject{kube.SiteLabel: n.Site},
			"resourceVersion": strconv.Itoa(version), "annotations": annotations,
		},
		"spec":   kubeObject{"podCIDR": n.PodCIDRs[0], "podCIDRs": n.PodCIDRs},
		"status": kubeObject{"addresses": addresses},
	}
}

func (s *apiServer) serve(w http.ResponseWriter, r *http.Request, ended <-chan struct{}) {
	s.mu.Lock()
	s.requests++
	silent := s.silent
	s.mu.Unlock()
	query := r.URL.Query()
	w.Header().Set("Content-Type", "application/json")
	switch {
	case silent:
		select {
		case <-r.Context().Done():
		case <-ended:
		}
		panic(http.ErrAbortHandler) // otherwise the client would get an empty answer
	case r.Method == http.MethodPatch:
		s.servePatch(w, r)
	case r.URL.Path != "/api/v1/nodes":
		refuse(w, http.StatusNotFound, "NotFound")
	case query.Get("sendInitialEvents") == "true": // old servers do not stream lists
		refuse(w, http.StatusBadRequest, "BadRequest")
	case query.Get("watch") != "":
		version, _ := strconv.Atoi(query.Get("resourceVersion"))
		s.serveWatch(w, r, version, ended)
	default:
		s.serveList(w)
	}
}

// servePatch applies the annotations of a patch of nodes/status to the fields that they replace.
func (s *apiServer) servePatch(w http.ResponseWriter, r *http.Request) {
	var patch struct {
		Metadata struct{ Annotations map[string]string }
	}
	name, ofStatus := strings.CutSuffix(strings.TrimPrefix(r.URL.Path, "/api/v1/nodes/"), "/status")
	if !ofStatus || s.readOnly.Load() || json.NewDecoder(r.Body).Decode(&patch) != nil {
		refuse(w, http.StatusForbidden, "Forbidden")
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	n := s.nodes[name]
	if tunnel, ok := patch.Metadata.Annotations[kube.TunnelAnnotation]; ok {
		n.Tunnel = tunnel
	}
	if addresses, ok := patch.Metadata.Annotations[kube.AddressAnnotation]; ok {
		n.Addresses = strings.Split(addresses, ",")
	}
	if public, ok := patch.Metadata.Annotations[kube.PublicAddressAnnotation]; ok {
		s.public.Store(name, public)
	}
	s.nodes[name] = n
	s.record("MODIFIED", n)
	_ = json.NewEncoder(w).Encode(s.object(n, len(s.events)))
}

func refuse(w http.ResponseWriter, code int, reason string) {
	w.WriteHeader(code)
	_ = json.NewEncoder(w).Encode(kubeObject{
		"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code, "reason": reason,
	})
}

func (s *apiServer) serveList(w http.ResponseWriter) {
	s.mu.Lock()
	defer s.mu.Unlock()
	items := []kubeObject{}
	for _, n := range s.nodes {
		items = append(items, s.object(n, len(s.events)))
	}
	_ = json.NewEncoder(w).Encode(kubeObject{
		"apiVersion": "v1", "kind": "NodeList",
		"metadata": kubeObject{"resourceVersion": strconv.Itoa(len(s.events))}, "items": items,
	})
}

// serveWatch sends the events after a version until the client closes the connection.
func (s *apiServer) serveWatch(w http.ResponseWriter, r *http.Request, version int, ended <-chan struct{}) {
	for {
		s.mu.Lock()
		fresh, changed := slices.Clone(s.events[min(version, len(s.events)):]), s.changed
		s.mu.Unlock()
		for _, e := range fresh {
			_ = json.NewEncoder(w).Encode(e)
			version++
		}
		_ = http.NewResponseController(w).Flush()
		select {
		case <-r.Context().Done():
			return
		case <-ended:
			return
		case <-changed:
		}
	}
}
