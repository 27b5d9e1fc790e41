package kube

import (
	"fmt"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/runtime/serializer/streaming"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	restwatch "k8s.io/client-go/rest/watch"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

const (
	podsPerNode      = 30
	podsPerNamespace = 100
)

// BenchmarkPolicies measures the agent with the deployment's flags for policies. The cluster has 100 Nodes and 3,000
// Pods times CNIKIT_SCALE, and a policy in each namespace.
func BenchmarkPolicies(b *testing.B) {
	for _, tc := range []struct {
		name string
		peer *networkingv1.NetworkPolicyPeer
	}{
		{"none", nil},
		{"blocks", &networkingv1.NetworkPolicyPeer{IPBlock: &networkingv1.IPBlock{CIDR: "192.0.2.0/24"}}},
		{"own-namespace", &networkingv1.NetworkPolicyPeer{PodSelector: &metav1.LabelSelector{}}},
		{"all-namespaces", &networkingv1.NetworkPolicyPeer{NamespaceSelector: &metav1.LabelSelector{}}},
	} {
		b.Run(tc.name, func(b *testing.B) {
			for b.Loop() {
				measurePolicies(b, newPodServer(b, testenv.Scale(b, 100), tc.peer))
			}
		})
	}
}

func measurePolicies(b *testing.B, s *podServer) {
	c := newBigCluster(b, len(s.nodes), func(nodes http.Handler) http.Handler {
		s.other = nodes
		return s
	})
	manifest, err := os.ReadFile("../../examples/bridge-vxlan/deploy/cnikit.yaml")
	require.NoError(b, err)
	var flags []string
	for _, m := range regexp.MustCompile(`(?m)^ +- (-network-policy\S*)`).FindAllSubmatch(manifest, -1) {
		flags = append(flags, string(m[1]))
	}
	start := c.agent(b, flags...)

	var agent *exec.Cmd
	var cpu float64
	report := func(phase string) {
		s.awaitRest(b, c, agent.Process.Pid)
		now := cpuTime(agent.Process.Pid)
		b.ReportMetric((now-cpu)/1e9, phase+"-CPU-s")
		b.ReportMetric(float64(s.requests.Swap(0)), phase+"-requests")
		b.ReportMetric(float64(s.bytes.Swap(0))/1e6, phase+"-MB")
		b.ReportMetric(procSum(agent.Process.Pid, "status", `VmHWM:\s+(\d+)`)/1024, phase+"-peak-MiB")
		cpu = now
	}
	agent = start()
	report("1-start")
	require.NoError(b, agent.Process.Signal(syscall.SIGTERM))
	require.NoError(b, agent.Wait())
	agent, cpu = start(), 0
	report("2-upgrade")
	s.replacePods(len(s.nodes) / 5)
	report("3-deployment")
	s.restart(c, false)
	report("4-resume")
	s.restart(c, true)
	report("5-relist")

	if s.peer != nil {
		var table []byte
		require.NoError(b, c.ns.Do(func() (err error) {
			table, err = exec.Command("nft", "list", "table", "inet", "cnikit_policy_cnikit").Output()
			return err
		}))
		has := func(pod int) bool {
			return regexp.MustCompile(regexp.QuoteMeta(s.pod(pod).Status.PodIP) + `\b`).Match(table)
		}
		require.True(b, has(0), "a pod of this node")
		require.Equal(b, s.peer.IPBlock == nil, has(1), "a pod of its namespace on another node")
	}
}

// A podServer adds Pods, Namespaces and NetworkPolicies to a server of Nodes, and counts the requests and the bytes of
// the answers. It generates the objects, and serves only streamed lists in protobuf.
type podServer struct {
	other  http.Handler
	codecs runtime.NegotiatedSerializer
	nodes  []corev1.NodeSpec
	peer   *networkingv1.NetworkPolicyPeer // nil: no policies

	requests, bytes atomic.Int64
	resting         atomic.Int64 // watches that have sent everything
	down            atomic.Bool

	mu      sync.Mutex
	events  []watch.Event // of Pods; the version of an event is its index plus 2
	oldest  int
	changed chan struct{}
}

func newPodServer(b *testing.B, nodes int, peer *networkingv1.NetworkPolicyPeer) *podServer {
	scheme := runtime.NewScheme()
	require.NoError(b, corev1.AddToScheme(scheme))
	require.NoError(b, networkingv1.AddToScheme(scheme))
	s := &podServer{
		codecs: serializer.NewCodecFactory(scheme).WithoutConversion(), peer: peer, changed: make(chan struct{}),
	}
	for i := range nodes {
		s.nodes = append(s.nodes, apiNode("", i+1).Spec)
	}
	return s
}

// pod returns a running pod of about 5 kB.
func (s *podServer) pod(i int) *corev1.Pod {
	node, app := i%len(s.nodes), fmt.Sprint("app-", i/10)
	p := &corev1.Pod{ObjectMeta: metav1.ObjectMeta{
		Namespace: fmt.Sprint("team-", i/podsPerNamespace), Name: fmt.Sprintf("%s-7c9d8f6b5d-%06d", app, i),
		UID: types.UID(fmt.Sprintf("%036d", i)), ResourceVersion: "1", CreationTimestamp: metav1.NewTime(created),
		Labels:      map[string]string{"app": app, "pod-template-hash": "7c9d8f6b5d", "tier": "backend"},
		Annotations: map[string]string{"bulk": strings.Repeat("x", 3500)}, // for managedFields, volumes and probes
	}}
	p.Spec.NodeName = fmt.Sprintf("node-%05d.example", node+1)
	container := corev1.Container{
		Name: "app", Image: "registry.example/team/" + app + ":v1.2.3",
		Ports: []corev1.ContainerPort{{Name: "http", ContainerPort: 8080}},
	}
	container.Resources.Requests = corev1.ResourceList{
		"cpu": resource.MustParse("100m"), "memory": resource.MustParse("128Mi"),
	}
	for j := range 15 {
		container.Env = append(container.Env,
			corev1.EnvVar{Name: "SETTING_" + strconv.Itoa(j), Value: "https://service.example/with/a/path"})
	}
	p.Spec.Containers = []corev1.Container{container}
	p.Status.Phase = corev1.PodRunning
	for _, kind := range []corev1.PodConditionType{
		corev1.PodReadyToStartContainers, corev1.PodInitialized, corev1.PodReady, corev1.ContainersReady, corev1.PodScheduled,
	} {
		p.Status.Conditions = append(p.Status.Conditions,
			corev1.PodCondition{Type: kind, Status: corev1.ConditionTrue, LastTransitionTime: p.CreationTimestamp})
	}
	for _, cidr := range s.nodes[node].PodCIDRs {
		a := netip.MustParsePrefix(cidr).Addr().AsSlice()
		a[len(a)-1] += byte(2 + i/len(s.nodes))
		address, _ := netip.AddrFromSlice(a)
		p.Status.PodIPs = append(p.Status.PodIPs, corev1.PodIP{IP: address.String()})
	}
	p.Status.PodIP = p.Status.PodIPs[0].IP
	return p
}

// replacePods sends the six events with which a Deployment replaces a pod, for pods of every fifth node.
func (s *podServer) replacePods(count int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	add := func(kind watch.EventType, p *corev1.Pod, edit func(*corev1.Pod)) {
		edit(p)
		p.ResourceVersion = strconv.Itoa(len(s.events) + 2)
		s.events = append(s.events, watch.Event{Type: kind, Object: p})
	}
	for i := range count {
		old := len(s.nodes) + 5*i
		next := old + podsPerNode*len(s.nodes)
		add(watch.Added, s.pod(next), func(p *corev1.Pod) { p.Spec.NodeName, p.Status = "", corev1.PodStatus{} })
		add(watch.Modified, s.pod(next), func(p *corev1.Pod) { p.Status = corev1.PodStatus{} })
		add(watch.Modified, s.pod(next), func(p *corev1.Pod) { p.Status.PodIPs = nil })
		add(watch.Modified, s.pod(next), func(*corev1.Pod) {})
		add(watch.Modified, s.pod(old), func(p *corev1.Pod) { p.DeletionTimestamp = &p.CreationTimestamp })
		add(watch.Deleted, s.pod(old), func(*corev1.Pod) {})
	}
	close(s.changed)
	s.changed = make(chan struct{})
}

// restart interrupts all requests for two seconds.
func (s *podServer) restart(c *bigCluster, loseHistory bool) {
	s.down.Store(true)
	c.front.CloseClientConnections()
	time.Sleep(2 * time.Second)
	if loseHistory {
		s.mu.Lock()
		s.events = append(s.events, watch.Event{Type: watch.Bookmark, Object: &corev1.Pod{}})
		s.oldest = len(s.events) + 1
		s.mu.Unlock()
		c.bookmark()
		c.compact()
	}
	s.down.Store(false)
}

// awaitRest returns when all watches have sent everything, and the agent has neither run nor waited for a core
// during a second.
func (s *podServer) awaitRest(b *testing.B, c *bigCluster, pid int) {
	watches := int64(3)
	if s.peer != nil && s.peer.IPBlock == nil {
		watches++
	}
	busy := func() float64 { return cpuTime(pid) + procSum(pid, "task/*/schedstat", `^\d+ (\d+)`) }
	require.Eventually(b, func() bool {
		before, sent := busy(), s.bytes.Load()
		time.Sleep(time.Second)
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.watching == 1 && s.resting.Load() == watches && sent == s.bytes.Load() &&
			busy()-before < float64(100*time.Millisecond)
	}, 15*time.Minute, time.Millisecond)
}

type countingWriter struct {
	http.ResponseWriter
	bytes *atomic.Int64
}

func (w countingWriter) Write(p []byte) (int, error) {
	w.bytes.Add(int64(len(p)))
	return w.ResponseWriter.Write(p)
}

func (w countingWriter) Flush() { w.ResponseWriter.(http.Flusher).Flush() }

func (s *podServer) ServeHTTP(plain http.ResponseWriter, r *http.Request) {
	if s.down.Load() {
		panic(http.ErrAbortHandler)
	}
	s.requests.Add(1)
	w := countingWriter{plain, &s.bytes}
	switch name := path.Base(r.URL.Path); {
	case name == "nodes":
		s.other.ServeHTTP(w, r)
	case r.URL.Query().Has("watch"):
		s.watch(w, r, name)
	case r.URL.Query().Get("fieldSelector") == "metadata.name=-":
		s.mu.Lock()
		defer s.mu.Unlock()
		w.Header().Set("Content-Type", runtime.ContentTypeJSON)
		fmt.Fprintf(w, `{"apiVersion":"v1","kind":"NamespaceList","metadata":{"resourceVersion":"%d"},"items":[]}`,
			len(s.events)+1)
	default:
		refuse(w, "list", http.StatusNotImplemented)
	}
}

// objects returns a function that makes the objects of a resource, and their number.
func (s *podServer) objects(name string) (object func(int) runtime.Object, count int) {
	count = len(s.nodes) * podsPerNode
	if name == "pods" {
		return func(i int) runtime.Object { return s.pod(i) }, count
	}
	count /= podsPerNamespace
	if name == "namespaces" {
		return func(i int) runtime.Object {
			return &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprint("team-", i), ResourceVersion: "1"}}
		}, count
	}
	object = func(i int) runtime.Object {
		p := &networkingv1.NetworkPolicy{ObjectMeta: metav1.ObjectMeta{
			Namespace: fmt.Sprint("team-", i), Name: "ingress", ResourceVersion: "1",
		}}
		if s.peer != nil {
			p.Spec.Ingress = []networkingv1.NetworkPolicyIngressRule{{From: []networkingv1.NetworkPolicyPeer{*s.peer}}}
		}
		return p
	}
	if s.peer == nil {
		count = 0
	}
	return object, count
}

func (s *podServer) watch(w countingWriter, r *http.Request, name string) {
	q := r.URL.Query()
	_, node, own := strings.Cut(q.Get("fieldSelector"), "spec.nodeName=")
	info, _ := runtime.SerializerInfoForMediaType(s.codecs.SupportedMediaTypes(), runtime.ContentTypeProtobuf)
	versions := schema.GroupVersions{corev1.SchemeGroupVersion, networkingv1.SchemeGroupVersion}
	encoder := restwatch.NewEncoder(
		streaming.NewEncoder(info.StreamSerializer.NewFrameWriter(w),
			s.codecs.EncoderForVersion(info.StreamSerializer.Serializer, versions)),
		s.codecs.EncoderForVersion(info.Serializer, versions))
	w.Header().Set("Content-Type", info.MediaType+";stream=watch")
	send := func(kind watch.EventType, o runtime.Object) {
		if encoder.Encode(&watch.Event{Type: kind, Object: o}) != nil {
			panic(http.ErrAbortHandler)
		}
	}

	version, _ := strconv.Atoi(q.Get("resourceVersion"))
	s.mu.Lock()
	now, oldest := len(s.events)+1, s.oldest
	s.mu.Unlock()
	if q.Has("sendInitialEvents") {
		object, count := s.objects(name)
		step := 1
		if own { // the first node
			step = len(s.nodes)
		}
		for i := 0; i < count; i += step {
			send(watch.Added, object(i))
		}
		end := object(0)
		end.(metav1.Object).SetResourceVersion(strconv.Itoa(now))
		end.(metav1.Object).SetAnnotations(map[string]string{metav1.InitialEventsAnnotationKey: "true"})
		send(watch.Bookmark, end)
		version = now
	} else if version < oldest {
		expired := apierrors.NewResourceExpired("too old resource version").Status()
		send(watch.Error, &expired)
		return
	}
	for r.Context().Err() == nil {
		s.mu.Lock()
		events, changed := s.events[version-1:], s.changed
		s.mu.Unlock()
		for _, e := range events {
			if p := e.Object.(*corev1.Pod); name == "pods" && (!own || p.Spec.NodeName == node) {
				send(e.Type, p.DeepCopy()) // the encoder changes its kind
			}
		}
		version += len(events)
		w.Flush()
		s.resting.Add(1)
		select {
		case <-r.Context().Done():
		case <-changed:
		}
		s.resting.Add(-1)
	}
}
