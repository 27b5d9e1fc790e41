package kube

import (
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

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
				measurePolicies(b, newPodCluster(b, testenv.Scale(b, 100), tc.peer))
			}
		})
	}
}

func measurePolicies(b *testing.B, s *podCluster) {
	manifest, err := os.ReadFile("../../examples/bridge-vxlan/deploy/cnikit.yaml")
	require.NoError(b, err)
	var flags []string
	for _, m := range regexp.MustCompile(`(?m)^ +- (-network-policy\S*)`).FindAllSubmatch(manifest, -1) {
		flags = append(flags, string(m[1]))
	}
	start := s.agent(b, flags...)

	var agent *exec.Cmd
	var cpu float64
	var requests int
	var sent int64
	report := func(phase string) {
		s.awaitRest(b, agent.Process.Pid)
		now := cpuTime(agent.Process.Pid)
		b.ReportMetric((now-cpu)/1e9, phase+"-CPU-s")
		b.ReportMetric(float64(len(s.Requests())-requests), phase+"-requests")
		b.ReportMetric(float64(s.Sent()-sent)/1e6, phase+"-MB")
		b.ReportMetric(procSum(agent.Process.Pid, "status", `VmHWM:\s+(\d+)`)/1024, phase+"-peak-MiB")
		cpu, requests, sent = now, len(s.Requests()), s.Sent()
	}
	agent = start()
	report("1-start")
	require.NoError(b, agent.Process.Signal(syscall.SIGTERM))
	require.NoError(b, agent.Wait())
	agent, cpu = start(), 0
	report("2-upgrade")
	s.replacePods(len(s.nodes) / 5)
	report("3-deployment")
	s.restart(false)
	report("4-resume")
	s.restart(true)
	report("5-relist")

	if s.peer != nil {
		table := s.host.Run("nft list table inet cnikit_policy_cnikit")
		has := func(pod int) bool {
			return regexp.MustCompile(regexp.QuoteMeta(s.pod(pod).Status.PodIP) + `\b`).MatchString(table)
		}
		require.True(b, has(0), "a pod of this node")
		require.Equal(b, s.peer.PodSelector != nil, has(1), "a pod of its namespace on another node")
		require.Equal(b, s.peer.NamespaceSelector != nil, strings.Contains(table, "all_pods"), "the Pod CIDRs")
	}
}

// A podCluster adds Pods, Namespaces and NetworkPolicies to a cluster.
type podCluster struct {
	*bigCluster
	nodes []corev1.NodeSpec
	peer  *networkingv1.NetworkPolicyPeer // nil: no policies
	bulk  string                          // stands for managedFields, volumes and probes
}

func newPodCluster(b *testing.B, nodes int, peer *networkingv1.NetworkPolicyPeer) *podCluster {
	s := &podCluster{bigCluster: newBigCluster(b, nodes), peer: peer, bulk: strings.Repeat("x", 3500)}
	for i := range nodes {
		s.nodes = append(s.nodes, apiNode("", i+1).Spec)
	}
	for i := range nodes * podsPerNode {
		s.Put(s.pod(i))
	}
	for i := range nodes * podsPerNode / podsPerNamespace {
		namespace := fmt.Sprint("team-", i)
		s.Put(&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: namespace}})
		if peer != nil {
			p := &networkingv1.NetworkPolicy{ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: "ingress"}}
			p.Spec.Ingress = []networkingv1.NetworkPolicyIngressRule{{From: []networkingv1.NetworkPolicyPeer{*peer}}}
			s.Put(p)
		}
	}
	s.Compact()
	return s
}

// pod returns a running pod of about 5 kB.
func (s *podCluster) pod(i int) *corev1.Pod {
	node, app := i%len(s.nodes), fmt.Sprint("app-", i/10)
	p := &corev1.Pod{ObjectMeta: metav1.ObjectMeta{
		Namespace: fmt.Sprint("team-", i/podsPerNamespace), Name: fmt.Sprintf("%s-7c9d8f6b5d-%06d", app, i),
		UID: types.UID(fmt.Sprintf("%036d", i)), CreationTimestamp: metav1.NewTime(created),
		Labels:      map[string]string{"app": app, "pod-template-hash": "7c9d8f6b5d", "tier": "backend"},
		Annotations: map[string]string{"bulk": s.bulk},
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
func (s *podCluster) replacePods(count int) {
	put := func(i int, edit func(*corev1.Pod)) {
		p := s.pod(i)
		edit(p)
		s.Put(p)
	}
	for i := range count {
		old := len(s.nodes) + 5*i
		next := old + podsPerNode*len(s.nodes)
		put(next, func(p *corev1.Pod) { p.Spec.NodeName, p.Status = "", corev1.PodStatus{} })
		put(next, func(p *corev1.Pod) { p.Status = corev1.PodStatus{} })
		put(next, func(p *corev1.Pod) { p.Status.PodIPs = nil })
		s.Put(s.pod(next))
		put(old, func(p *corev1.Pod) { p.DeletionTimestamp = &p.CreationTimestamp })
		s.Delete("pods", s.pod(old).Namespace+"/"+s.pod(old).Name)
	}
}

// restart interrupts all requests for two seconds.
func (s *podCluster) restart(loseHistory bool) {
	s.endpoint.Down()
	time.Sleep(2 * time.Second)
	if loseHistory {
		s.Bookmark()
		s.Compact()
	}
	s.endpoint.Up()
}

// awaitRest returns when all watches have sent everything, and the agent has neither run nor waited for a core
// during a second.
func (s *podCluster) awaitRest(b *testing.B, pid int) {
	watches := 5 // Nodes, the own Pods, Namespaces, NetworkPolicies, and the CRD of cluster policies
	if s.peer != nil && s.peer.PodSelector != nil {
		watches += podsPerNode // each in another namespace
	}
	busy := func() float64 { return cpuTime(pid) + procSum(pid, "task/*/schedstat", `^\d+ (\d+)`) }
	require.Eventually(b, func() bool {
		before, sent := busy(), s.Sent()
		time.Sleep(time.Second)
		return len(s.Watches()) == watches && sent == s.Sent() && busy()-before < float64(100*time.Millisecond)
	}, 15*time.Minute, time.Millisecond)
}
