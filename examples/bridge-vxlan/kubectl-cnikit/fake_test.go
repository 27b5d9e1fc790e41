package main

import (
	"bytes"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/util/exec"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestMain(m *testing.M) {
	testenv.LoopbackUp()
	m.Run()
}

var updating = flag.Bool("update", false, "rewrite the golden files")

const (
	testSpace     = "cnikit-test-abcde"
	healthyStatus = `{"ready":true,"mtu":1450,"build":"cnikit-agent v1","features":{"tunnel":{"backend":"vxlan"}},
		"podCIDRs":["10.244.0.0/16","fd00:244::/64"]}`
	allowed = `{"connections":[{"egress":{"verdict":"allowed"},"ingress":{"verdict":"allowed"}}]}`
)

// A cluster is a fake API server with dual-stack nodes node1, node2 and so on, their agents, and a network.
type cluster struct {
	nodes       []corev1.Node
	agents, dns []corev1.Pod
	waiting     []corev1.Pod // of other namespaces
	running     []corev1.Pod // likewise
	events      []corev1.Event
	policies    int
	log         string
	forbidden   string // a method and the last element of a path
	namespaced  bool   // the user may list pods only in the namespace net

	policyPatience, dnsPatience time.Duration

	agent    func(ctx context.Context, node string, args []string) *output // nil result: the healthy answer
	network  func(from, to string, address netip.AddrPort) *echoResult     // nil result: as the policy says
	start    func(*corev1.Pod)                                             // may spoil a new pod
	admit    func(*corev1.Pod) bool
	listsDNS func()                     // runs before each answer
	hostCut  func(from, to string) bool // whether a node cannot reach the pods of another

	mu       sync.Mutex
	pods     []corev1.Pod      // of the test
	owners   map[string]string // the nodes of IPs and of pods
	services map[string][]string
	bodies   map[string]string // of the other objects, by method and resource
	isolated bool
	writes   []string
	execs    [][]string
}

func newCluster(size int) *cluster {
	c := &cluster{
		policyPatience: time.Nanosecond, dnsPatience: time.Nanosecond,
		policies: 1, dns: []corev1.Pod{dnsPod("node1", "10.244.0.1")},
		owners: map[string]string{}, services: map[string][]string{}, bodies: map[string]string{},
		agent:    func(context.Context, string, []string) *output { return nil },
		network:  func(string, string, netip.AddrPort) *echoResult { return nil },
		start:    func(*corev1.Pod) {},
		admit:    func(*corev1.Pod) bool { return true },
		listsDNS: func() {},
		hostCut:  func(string, string) bool { return false },
	}
	for i := range size {
		n := corev1.Node{ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprint("node", i+1)}}
		n.Status.Conditions = []corev1.NodeCondition{{Type: corev1.NodeReady, Status: corev1.ConditionTrue}}
		pod := corev1.Pod{ObjectMeta: metav1.ObjectMeta{Namespace: "kube-system", Name: "agent-" + n.Name}}
		pod.Spec.NodeName = n.Name
		pod.Spec.Containers = []corev1.Container{{Name: "agent", Image: "cnikit:1", Command: []string{"/bin/agent", "run"}}}
		setRunning(&pod)
		c.nodes, c.agents, c.owners[pod.Name] = append(c.nodes, n), append(c.agents, pod), n.Name
	}
	return c
}

func dnsPod(node, ip string) (pod corev1.Pod) {
	pod.Namespace, pod.Name = "kube-system", "coredns-"+node
	pod.Labels = map[string]string{"k8s-app": "kube-dns"}
	pod.Spec = corev1.PodSpec{NodeName: node, Containers: []corev1.Container{{Name: "coredns"}}}
	pod.Status = corev1.PodStatus{PodIP: ip, PodIPs: []corev1.PodIP{{IP: ip}}}
	setRunning(&pod)
	return pod
}

func forbid(w http.ResponseWriter, call string) {
	w.WriteHeader(http.StatusForbidden)
	fmt.Fprintf(w, `{"kind":"Status","apiVersion":"v1","status":"Failure","code":403,"message":"cannot %s"}`, call)
}

func setRunning(pod *corev1.Pod) {
	pod.Status.Phase = corev1.PodRunning
	pod.Status.Conditions = []corev1.PodCondition{{Type: corev1.PodReady, Status: corev1.ConditionTrue}}
	pod.Status.ContainerStatuses = []corev1.ContainerStatus{{
		Name: pod.Spec.Containers[0].Name, Ready: true,
		State: corev1.ContainerState{Running: &corev1.ContainerStateRunning{}},
	}}
}

func servePage[T any](w io.Writer, r *http.Request, all []T) {
	from, _ := strconv.Atoi(r.FormValue("continue"))
	limit, _ := strconv.Atoi(r.FormValue("limit"))
	to, meta := min(from+limit, len(all)), metav1.ListMeta{}
	if to < len(all) {
		meta.Continue = strconv.Itoa(to)
	}
	_ = json.NewEncoder(w).Encode(map[string]any{"metadata": meta, "items": all[from:to]})
}

func (c *cluster) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	c.mu.Lock()
	defer c.mu.Unlock()
	w.Header().Set("Content-Type", "application/json")
	call := r.Method + " " + r.URL.Path[strings.LastIndex(r.URL.Path, "/")+1:]
	if r.Method != http.MethodGet {
		c.writes = append(c.writes, r.Method+" "+r.URL.Path)
	}
	inAgentNamespace := strings.Contains(r.URL.Path, "/namespaces/net/")
	switch {
	case call == c.forbidden, call == "GET exec", c.namespaced && call == "GET pods" && !inAgentNamespace:
		forbid(w, call)
	case call == "GET api":
		fmt.Fprint(w, `{"serverAddressByClientCIDRs":[{"serverAddress":"192.0.2.1:6443"}]}`)
	case strings.HasPrefix(r.FormValue("fieldSelector"), "spec.nodeName="):
		onNode := func(pod corev1.Pod) bool { return r.FormValue("fieldSelector") == "spec.nodeName="+pod.Spec.NodeName }
		_ = json.NewEncoder(w).Encode(corev1.PodList{Items: filter(slices.Concat(c.running, c.dns), onNode)})
	case call == "GET nodes":
		servePage(w, r, c.nodes)
	case call == "GET events":
		servePage(w, r, c.events)
	case call == "GET networkpolicies":
		servePage(w, r, make([]struct{}, c.policies))
	case r.URL.Path == "/api/v1/namespaces/kube-system/secrets/registry":
		fmt.Fprint(w, `{"metadata":{"name":"registry","namespace":"kube-system","uid":"1","resourceVersion":"2",
			"annotations":{"a":"b"}},"type":"kubernetes.io/dockerconfigjson","data":{".dockerconfigjson":"e30="}}`)
	case call == "GET absent":
		http.NotFound(w, r)
	case call == "GET log":
		fmt.Fprint(w, c.log)
	case call == "GET pods" && r.FormValue("labelSelector") == "k8s-app=kube-dns":
		c.listsDNS()
		servePage(w, r, c.dns)
	case call == "GET pods" && r.FormValue("labelSelector") != "":
		servePage(w, r, c.agents)
	case r.URL.Path == "/api/v1/pods":
		servePage(w, r, c.waiting)
	case call == "GET pods" && r.FormValue("fieldSelector") == "status.phase=Pending":
		servePage(w, r, filter(c.pods, func(pod corev1.Pod) bool { return pod.Status.Phase == corev1.PodPending }))
	case call == "GET pods":
		servePage(w, r, c.pods)
	case call == "POST namespaces":
		fmt.Fprintf(w, `{"metadata":{"name":%q}}`, testSpace)
	case call == "POST pods":
		c.createPod(w, r.Body)
	case call == "POST services":
		var s corev1.Service
		_ = json.NewDecoder(r.Body).Decode(&s)
		s.Spec.ClusterIPs = c.allocate(96, c.owners[s.Name])
		c.services[s.Name+"."+testSpace+".svc"] = s.Spec.ClusterIPs
		_ = json.NewEncoder(w).Encode(s)
	default:
		c.isolated = c.isolated || call == "POST networkpolicies"
		body, _ := io.ReadAll(r.Body)
		c.bodies[call] = string(body)
		fmt.Fprint(w, "{}")
	}
}

func (c *cluster) createPod(w http.ResponseWriter, body io.Reader) {
	var pod corev1.Pod
	_ = json.NewDecoder(body).Decode(&pod)
	if !c.admit(&pod) {
		forbid(w, "admit the pod")
		return
	}

	pod.Namespace, pod.UID, c.owners[pod.Name] = testSpace, "uid", pod.Spec.NodeName
	setRunning(&pod)
	for _, ip := range c.allocate(244, pod.Spec.NodeName) {
		pod.Status.PodIP, pod.Status.PodIPs = ip, append(pod.Status.PodIPs, corev1.PodIP{IP: ip})
	}
	c.start(&pod)
	c.pods = append(c.pods, pod)
	_ = json.NewEncoder(w).Encode(pod)
}

// allocate gives all pods of a node the same IPs, which do not depend on the order of requests.
func (c *cluster) allocate(network int, node string) []string {
	n, _ := strconv.Atoi(strings.TrimPrefix(node, "node"))
	ips := []string{fmt.Sprintf("10.%d.%d.%d", network, n/256, n%256), fmt.Sprintf("fd00:%d::%d", network, n)}
	c.owners[ips[0]], c.owners[ips[1]] = node, node
	return ips
}

func (c *cluster) stream(ctx context.Context, u *url.URL, stdout, stderr io.Writer) error {
	line := u.Query()["command"]
	c.mu.Lock()
	node := c.owners[strings.Split(u.Path, "/")[6]]
	c.execs = append(c.execs, line)
	c.mu.Unlock()
	out := c.agent(ctx, node, line[1:])
	switch {
	case out != nil:
	case slices.Contains(line, "-api"):
		out = prints(`{"api":{"connected":true,"addresses":["10.96.0.1"]}}`, 0)
	case line[1] == "echo":
		out = c.echo(node, line[2], strings.Contains(u.Path, "/agent-"))
	default:
		out = prints(map[string]string{"status": healthyStatus, "check": `{}`, "explain": allowed}[line[1]], 0)
	}
	_, _ = stdout.Write(out.stdout)
	_, _ = stderr.Write(out.stderr)
	if out.code != 0 {
		return exec.CodeExitError{Err: io.EOF, Code: out.code}
	}
	return nil
}

func (c *cluster) echo(from, arg string, host bool) *output {
	c.mu.Lock()
	defer c.mu.Unlock()
	results := map[string]echoResult{}
	_, targets, _ := strings.Cut(arg, "=")
	for target := range strings.SplitSeq(targets, ",") {
		address, err := netip.ParseAddrPort(target)
		switch r := c.network(from, c.owners[address.Addr().String()], address); {
		case r != nil:
			results[target] = *r
		case host && c.hostCut(from, c.owners[address.Addr().String()]):
			results[target] = echoResult{Error: "i/o timeout"}
		case err != nil:
			results[target] = echoResult{Addresses: c.services[target]}
		case c.isolated && address.Port() != controlPort:
			results[target] = echoResult{Error: "i/o timeout"}
		default:
			results[target] = echoResult{Connected: true}
		}
	}
	text, _ := json.Marshal(results)
	return prints(string(text), 0)
}

func prints(stdout string, code int) *output { return &output{stdout: []byte(stdout), code: code} }

// run returns the exit code, and what the plugin has printed.
func (c *cluster) run(ctx context.Context, t testing.TB, args ...string) (code int, stdout, stderr string) {
	t.Helper()
	server := httptest.NewServer(c)
	defer server.Close()
	config := filepath.Join(t.TempDir(), "kubeconfig")
	require.NoError(t, os.WriteFile(config, nil, 0o600))
	var out, errs bytes.Buffer
	p := &plugin{stdout: &out, stderr: &errs, policyPatience: c.policyPatience, dnsPatience: c.dnsPatience}
	p.stream = c.stream
	code = p.run(ctx, append([]string{"--kubeconfig", config, "--server", server.URL}, args...))
	return code, out.String(), errs.String()
}

// An answer is the JSON of a report.
type answer struct {
	Result   string
	Findings []struct {
		Code  string
		Nodes []string
	}
	Skipped, Suspects, Untested []string
	Probes                      []probe
}

func (c *cluster) report(t *testing.T, want int, args ...string) (a answer) {
	t.Helper()
	code, stdout, stderr := c.run(t.Context(), t, append(args, "-o", "json")...)
	require.Equal(t, want, code, stdout+stderr)
	require.NoError(t, json.Unmarshal([]byte(stdout), &a), stderr)
	return a
}

func (a answer) nodesByCode() map[string][]string {
	nodes := map[string][]string{}
	for _, f := range a.Findings {
		nodes[f.Code] = f.Nodes
	}
	return nodes
}

func golden(t *testing.T, name, got string) {
	t.Helper()
	if *updating {
		require.NoError(t, os.WriteFile(filepath.Join("testdata", name), []byte(got), 0o644))
	}
	assert.Equal(t, testdata(t, name), got)
}

func testdata(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("testdata", name))
	require.NoError(t, err)
	return string(text)
}
