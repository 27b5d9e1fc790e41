package agent

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	utilrand "k8s.io/apimachinery/pkg/util/rand"
	typed "k8s.io/client-go/kubernetes/typed/core/v1"
	networking "k8s.io/client-go/kubernetes/typed/networking/v1"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// createNamespace also creates the ServiceAccount, because the cluster lacks controllers.
// Pods and policies end with the scenario.
func (s *scene) createNamespace(namespace string) {
	_, err := s.core.Namespaces().Create(s.Context(), &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: namespace}},
		metav1.CreateOptions{})
	require.NoError(s, err)
	_, err = s.core.ServiceAccounts(namespace).Create(s.Context(),
		&corev1.ServiceAccount{ObjectMeta: metav1.ObjectMeta{Name: "default"}}, metav1.CreateOptions{})
	require.NoError(s, err)
	s.Cleanup(func() {
		ctx := context.WithoutCancel(s.Context())
		assert.NoError(s, deletePods(ctx, s.core.Pods(namespace)))
		assert.NoError(s, s.policies(namespace).DeleteCollection(ctx, metav1.DeleteOptions{}, metav1.ListOptions{}))
	})
}

// deletePods deletes all Pods page by page, because the server ends a request after a minute.
func deletePods(ctx context.Context, pods typed.PodInterface) error {
	for {
		if err := pods.DeleteCollection(ctx, *metav1.NewDeleteOptions(0), metav1.ListOptions{Limit: 200}); err != nil {
			return err
		}
		left, err := pods.List(ctx, metav1.ListOptions{Limit: 1})
		if err != nil || len(left.Items) == 0 {
			return err
		}
	}
}

func (s *scene) policies(namespace string) networking.NetworkPolicyInterface {
	return networking.NewForConfigOrDie(s.cluster.Config()).NetworkPolicies(namespace)
}

// admit lets the pods of a namespace accept only pods of this namespace with the labels.
func (s *scene) admit(namespace string, labels map[string]string) {
	from := []networkingv1.NetworkPolicyPeer{{PodSelector: &metav1.LabelSelector{MatchLabels: labels}}}
	_, err := s.policies(namespace).Create(s.Context(), &networkingv1.NetworkPolicy{
		ObjectMeta: metav1.ObjectMeta{Name: "admit"},
		Spec:       networkingv1.NetworkPolicySpec{Ingress: []networkingv1.NetworkPolicyIngressRule{{From: from}}},
	}, metav1.CreateOptions{})
	require.NoError(s, err)
}

func newPod(pod string, node int) *corev1.Pod {
	return &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{Name: pod, Labels: map[string]string{"app": pod}},
		Spec:       corev1.PodSpec{NodeName: name(node), Containers: []corev1.Container{{Name: "c", Image: "c"}}},
	}
}

func (s *scene) createPod(namespace string, p *corev1.Pod) *corev1.Pod {
	p, err := s.core.Pods(namespace).Create(s.Context(), p, metav1.CreateOptions{})
	require.NoError(s, err)
	return p
}

// podToken returns the token that the kubelet gives to the agent of a Node.
func (s *scene) podToken(node int) string {
	p := newPod("agent", node)
	p.Name, p.GenerateName, p.Spec.ServiceAccountName, p.Spec.HostNetwork = "", "cnikit-", "cnikit", true
	p = s.createPod(metav1.NamespaceSystem, p)
	return strings.TrimSpace(s.kubectl("create", "token", "cnikit", "--namespace=kube-system", "--bound-object-kind=Pod",
		"--bound-object-name="+p.Name))
}

func (s *scene) testRightToPublish() {
	const (
		namespace = "rights"
		publish   = `{"status":{"conditions":[{"type":"cnikit.io/Addresses","status":"True","message":"10.244.1.2"}]}}`
		reported  = `{"status":{"hostIP":"198.51.100.1","message":"m","conditions":[{"type":"Ready","status":"False"}]}}`
	)
	s.join(1, 2)
	s.createNamespace(namespace)
	s.createPod(namespace, newPod("own", 1))
	s.createPod(namespace, newPod("far", 2))
	unbound := newPod("unbound", 0)
	unbound.Spec.NodeName = ""
	s.createPod(namespace, unbound)
	as := func(token string) typed.CoreV1Interface {
		config := rest.AnonymousClientConfig(s.cluster.Config())
		config.BearerToken, config.Dial = strings.TrimSpace(token), s.cluster.Config().Dial
		return typed.NewForConfigOrDie(config)
	}
	patch := func(client typed.CoreV1Interface, pod, text string) error {
		_, err := client.Pods(namespace).Patch(s.Context(), pod, types.StrategicMergePatchType, []byte(text),
			metav1.PatchOptions{}, "status")
		return err
	}
	agent := as(s.podToken(1))

	const otherNode, otherField = "only the Pods of the node", "only the condition"
	s.await(func() (bool, any) {
		err := patch(agent, "far", publish)
		return apierrors.IsForbidden(err) && strings.Contains(err.Error(), otherNode), err
	})
	require.NoError(s, patch(agent, "own", publish))
	require.NoError(s, patch(s.core, "own", reported), "another user")
	require.NoError(s, patch(agent, "own", strings.Replace(publish, "True", "False", 1)))
	require.ErrorContains(s, patch(agent, "unbound", publish), otherNode)
	require.ErrorContains(s, patch(as(s.token), "own", publish), otherNode, "a token without a node")
	for _, text := range []string{
		`{"status":{"podIP":"10.244.2.2","podIPs":[{"ip":"10.244.2.2"}]}}`,
		`{"status":{"phase":"Failed"}}`,
		`{"status":{"message":null}}`,
		`{"status":{"conditions":[{"type":"Ready","status":"True"}]}}`,
		`{"status":{"conditions":[{"type":"Ready","$patch":"delete"}]}}`,
		`{"status":{"conditions":[{"type":"example.com/gate","status":"True"}]}}`,
		`{"metadata":{"labels":{"app":"other"}}}`,
		`{"metadata":{"labels":null}}`,
		`{"metadata":{"annotations":{"a":"b"}}}`,
		`{"metadata":{"finalizers":["example.com/hold"]}}`,
	} {
		assert.ErrorContains(s, patch(agent, "own", text), otherField, text)
	}

	claim := newPod("claim", 1)
	claim.Status.Conditions = []corev1.PodCondition{{
		Type: "cnikit.io/Addresses", Status: corev1.ConditionTrue, Message: "10.244.1.2",
	}}
	require.Empty(s, s.createPod(namespace, claim).Status.Conditions, "the author of a Pod cannot set the condition")
}

// The cluster has no kubelet, so the Pods never have addresses in their status.
func (s *scene) testPublishedAddresses() {
	const namespace = "mesh"
	s.join(1, 2)
	s.createNamespace(namespace)
	a, b := s.newHost(1), s.newHost(2)
	for _, h := range []*host{a, b} {
		h.useToken(s.podToken(h.number))
		h.start("-network-policy", "-network-policy-publish")
		h.awaitStatus(well)
	}
	start := func(h *host, pod string) {
		uid := s.createPod(namespace, newPod(pod, h.number)).UID
		h.addPodWith(fmt.Sprintf("IgnoreUnknown=1;K8S_POD_NAMESPACE=%s;K8S_POD_NAME=%s;K8S_POD_UID=%s", namespace, pod, uid))
	}
	s.admit(namespace, map[string]string{"app": "member"})
	start(b, "server")
	start(a, "outsider")
	outsider := a.pod
	start(a, "member")
	b.await(func() (bool, any) { // the policy is in force, and has the member
		table := b.do("nft list ruleset")
		return regexp.MustCompile(regexp.QuoteMeta(a.ips[0].String()) + `\b`).MatchString(table), table
	})
	a.reach(b)
	_, err := outsider.Ping(s.Context(), cnitest.Ping{To: b.ips[0], Timeout: 300 * time.Millisecond})
	require.Error(s, err)
	require.NotContains(s, a.log(), "publish the addresses")
}

// testCostOfPolicies prints the cost of an agent. The cluster has 10 Nodes and 300 Pods
// times CNIKIT_SCALE.
func (s *scene) testCostOfPolicies() {
	const namespace, podsPerNode = "cost", 30
	nodes := min(testenv.Scale(s, 10), 250)
	s.createNamespace(namespace)
	var creating sync.WaitGroup
	for node := 1; node <= nodes; node++ {
		s.join(node)
		creating.Go(func() {
			for i := range podsPerNode {
				p := newPod(fmt.Sprintf("p%d-%d", node, i), node)
				p.Annotations = map[string]string{"bulk": utilrand.String(3500)} // the server compresses lists
				p, err := s.core.Pods(namespace).Create(s.Context(), p, metav1.CreateOptions{})
				if assert.NoError(s, err) {
					p.Status.PodIP = fmt.Sprintf("10.244.%d.%d", node, i+2)
					_, err = s.core.Pods(namespace).UpdateStatus(s.Context(), p, metav1.UpdateOptions{})
					assert.NoError(s, err)
				}
			}
		})
	}
	creating.Wait()

	h := s.newHost(2)
	report := func(phase string) (bytes int64) {
		bytes = h.relay.bytes.Swap(0)
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", h.agent.Process.Pid))
		require.NoError(s, err)
		peak, _ := strconv.Atoi(string(regexp.MustCompile(`VmHWM:\s+(\d+)`).FindSubmatch(status)[1]))
		s.Logf("%d Pods, %s: %d kB from the API server, peak memory %d MiB", nodes*podsPerNode, phase, bytes/1000, peak/1024)
		return bytes
	}
	awaitMetric := func(text string) {
		s.await(func() (bool, any) {
			metrics := h.metrics()
			return strings.Contains(metrics, text), metrics
		})
	}
	h.start("-network-policy")
	h.awaitStatus(well)
	awaitMetric("cnikit_policy_listed 1")
	without := report("start without policies")

	s.admit(namespace, nil)
	last := fmt.Sprintf("10.244.%d.%d", nodes, podsPerNode+1)
	s.await(func() (bool, any) {
		table := h.do("nft list ruleset")
		return strings.Contains(table, last), table
	})
	require.Greater(s, report("first policy with a selector"), without, "the start has not listed all Pods")

	h.stop()
	h.start("-network-policy")
	h.awaitStatus(well)
	awaitMetric("cnikit_policy_listed 1")
	report("start with this policy")

	require.NoError(s, s.cluster.KillAPIServer(s.Context()))
	h.awaitStatus(readyDespite(unreachable))
	require.NoError(s, s.cluster.StartAPIServer(s.Context()))
	s.connect()
	h.awaitStatus(func(st status) bool { return well(st) && !strings.Contains(fmt.Sprint(st.Warnings), "not up to date") })
	report("restart of the API server")
}

// metrics returns the agent's metrics, or an error as text.
func (h *host) metrics() string {
	var text []byte
	err := h.ns.Do(func() error {
		conn, err := net.Dial("tcp", "127.0.0.1:9655")
		if err != nil {
			return err
		}
		defer conn.Close()
		if _, err = io.WriteString(conn, "GET /metrics HTTP/1.0\r\n\r\n"); err == nil {
			text, err = io.ReadAll(conn)
		}
		return err
	})
	return fmt.Sprint(string(text), err)
}
