package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/apimachinery/pkg/util/wait"
)

const (
	networkingAPI = "/apis/networking.k8s.io/v1"

	testName  = "cnikit-test"
	testLabel = "cnikit.io/test" // on the namespace, so that cluster policies can admit the test

	// The test's NetworkPolicy closes one port, and leaves the other open as a control.
	mainPort    = 8080
	controlPort = 8081

	podLifetime  = 30 * time.Minute // in case this program is killed
	maxServices  = 20               // each costs an IP, and work on every node
	pollInterval = 500 * time.Millisecond
)

// A site is a node with its two test pods.
type site struct {
	*node
	client, server *corev1.Pod
	service        *corev1.Service // of the server; nil beyond maxServices
	unexplained    error           // why the agent does not explain connections
}

// A testbed is a temporary namespace with pods on some nodes.
type testbed struct {
	*plugin
	report *report
	testNS corev1.Namespace
	sites  []*site
}

// createNamespace finishes even after Ctrl-C, because only the response tells us which namespace to delete.
func (t *testbed) createNamespace(ctx context.Context) error {
	t.testNS.GenerateName = testName + "-"
	t.testNS.Labels = map[string]string{testLabel: "true", "pod-security.kubernetes.io/enforce": "restricted"}
	return send(context.WithoutCancel(ctx), t.post("", "namespaces"), &t.testNS)
}

func (t *testbed) deleteNamespace(ctx context.Context) {
	t.say("Deleting namespace %s", t.testNS.Name)
	request := t.client.Delete().Resource("namespaces").Name(t.testNS.Name)
	if err := request.Do(context.WithoutCancel(ctx)).Error(); err != nil {
		t.say("warning: %v; run kubectl delete namespace %s", err, t.testNS.Name)
		t.report.miss("the cleanup of namespace %s", t.testNS.Name)
	}
}

// populate creates the pods and Services.
func (t *testbed) populate(ctx context.Context, nodes []*node) error {
	// Use our own ServiceAccount, because a new namespace gets its default one only after a delay.
	account := &corev1.ServiceAccount{ObjectMeta: metav1.ObjectMeta{Name: testName}}
	if t.copyPullSecrets {
		account.ImagePullSecrets = nodes[0].pod.Spec.ImagePullSecrets
	}
	for _, secret := range account.ImagePullSecrets {
		if err := t.copySecret(ctx, secret.Name); err != nil {
			return err
		}
	}
	if err := send(ctx, t.post(t.testNS.Name, "serviceaccounts"), account); err != nil {
		return err
	}

	for i, n := range nodes {
		s := &site{node: n, client: t.newPod(n, fmt.Sprint("client-", i)), server: t.newPod(n, fmt.Sprint("server-", i))}
		if i < maxServices && !t.skipServices {
			s.service = newService(s.server)
		}
		t.sites = append(t.sites, s)
	}

	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	each(ctx, t.sites, func(s *site) {
		if err := t.createSite(ctx, s); err != nil {
			fail(fmt.Errorf("create pods and Services: %w", err))
		}
	})
	return context.Cause(ctx)
}

func (t *testbed) createSite(ctx context.Context, s *site) error {
	for _, pod := range []*corev1.Pod{s.client, s.server} {
		if err := t.createPod(ctx, pod); err != nil {
			return err
		}
	}

	if s.service == nil {
		return nil
	}
	return send(ctx, t.post(t.testNS.Name, "services"), s.service)
}

// createPod falls back on the namespace's default resources, because ours may be outside its LimitRange.
func (t *testbed) createPod(ctx context.Context, pod *corev1.Pod) error {
	err := send(ctx, t.post(t.testNS.Name, "pods"), pod)
	if !apierrors.IsForbidden(err) {
		return err
	}

	pod.Spec.Containers[0].Resources = corev1.ResourceRequirements{}
	if send(ctx, t.post(t.testNS.Name, "pods"), pod) != nil {
		return err // the first error is about the pod that we want
	}
	return nil
}

// shrinkPod replaces a pod that its node has no room for by one that requests nothing, if admission allows that.
func (t *testbed) shrinkPod(ctx context.Context, n *node, pod *corev1.Pod) (replaced bool) {
	if pod.Status.Reason != "OutOfcpu" && pod.Status.Reason != "OutOfmemory" {
		return false
	}

	small := t.newPod(n, pod.Name) // with the label that the Service selects
	small.Name += "-small"
	small.Spec.Containers[0].Resources.Requests = resources("0", "0")
	if send(ctx, t.post(t.testNS.Name, "pods"), small) != nil {
		return false
	}

	*pod = *small
	return true
}

func resources(cpu, memory string) corev1.ResourceList {
	return corev1.ResourceList{
		corev1.ResourceCPU: resource.MustParse(cpu), corev1.ResourceMemory: resource.MustParse(memory),
	}
}

func (t *testbed) copySecret(ctx context.Context, name string) error {
	var secret corev1.Secret
	err := receive(ctx, t.get(t.agentNamespace, "secrets").Name(name), &secret)
	if apierrors.IsNotFound(err) { // the kubelet also ignores a missing pull secret
		t.report.skip("pull secret %s/%s, which does not exist", t.agentNamespace, name)
		return nil
	}
	if err != nil {
		return err
	}

	secret.ObjectMeta = metav1.ObjectMeta{Name: name}
	return send(ctx, t.post(t.testNS.Name, "secrets"), &secret)
}

// newPod returns a pod for the restricted Pod Security level. The node already has the agent's image.
func (t *testbed) newPod(n *node, name string) *corev1.Pod {
	listen := fmt.Sprintf("-listen=:%d,:%d", mainPort, controlPort)
	container := corev1.Container{
		Name: "echo", Image: cmp.Or(t.image, n.container.Image), ImagePullPolicy: corev1.PullIfNotPresent,
		Args:                     []string{"echo", listen, "-timeout=" + podLifetime.String()},
		TerminationMessagePolicy: corev1.TerminationMessageFallbackToLogsOnError,
		Resources: corev1.ResourceRequirements{ // quotas and admission policies demand all four
			Requests: resources("10m", "32Mi"), Limits: resources("200m", "256Mi"),
		},
		SecurityContext: &corev1.SecurityContext{
			RunAsNonRoot: pointer(true), RunAsUser: pointer[int64](65534),
			AllowPrivilegeEscalation: pointer(false), ReadOnlyRootFilesystem: pointer(true),
			Capabilities:   &corev1.Capabilities{Drop: []corev1.Capability{"ALL"}},
			SeccompProfile: &corev1.SeccompProfile{Type: corev1.SeccompProfileTypeRuntimeDefault},
		},
	}
	if path := t.executableOn(n); path != entrypoint {
		container.Command = []string{path}
	}

	return &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{
			Name: name,
			// Stay out of service meshes, whose proxies would take the probes' connections.
			Labels: map[string]string{
				testLabel: name, "sidecar.istio.io/inject": "false", "istio.io/dataplane-mode": "none",
			},
			Annotations: map[string]string{"linkerd.io/inject": "disabled"},
		},
		Spec: corev1.PodSpec{
			NodeName: n.Name, Containers: []corev1.Container{container}, RestartPolicy: corev1.RestartPolicyNever,
			Tolerations:        []corev1.Toleration{{Operator: corev1.TolerationOpExists}},
			ServiceAccountName: testName, AutomountServiceAccountToken: pointer(false), EnableServiceLinks: pointer(false),
			TerminationGracePeriodSeconds: pointer[int64](1),
		},
	}
}

func (t *testbed) executableOn(n *node) string {
	if t.image != "" {
		return entrypoint
	}
	return n.executable()
}

// newService returns a Service with a single backend, so that a failure points to one path.
func newService(pod *corev1.Pod) *corev1.Service {
	return &corev1.Service{
		ObjectMeta: metav1.ObjectMeta{Name: pod.Name},
		Spec: corev1.ServiceSpec{
			Selector: map[string]string{testLabel: pod.Name}, Ports: []corev1.ServicePort{{Port: mainPort}},
			IPFamilyPolicy: pointer(corev1.IPFamilyPolicyPreferDualStack),
		},
	}
}

// createPolicy denies ingress except to controlPort. It names no peers, so agents need not watch other nodes' pods.
func (t *testbed) createPolicy(ctx context.Context) error {
	open := []networkingv1.NetworkPolicyPort{{Port: pointer(intstr.FromInt32(controlPort))}}
	policy := &networkingv1.NetworkPolicy{
		ObjectMeta: metav1.ObjectMeta{Name: testName},
		Spec:       networkingv1.NetworkPolicySpec{Ingress: []networkingv1.NetworkPolicyIngressRule{{Ports: open}}},
	}
	return send(ctx, t.post(t.testNS.Name, "networkpolicies").AbsPath(networkingAPI), policy)
}

// settlePods waits until each pod is ready or has failed, and updates the sites' copies.
func (t *testbed) settlePods(ctx context.Context) (err error) {
	starting := func(pod corev1.Pod) bool { return pod.Status.Phase != corev1.PodFailed && !podReady(&pod) }
	var pods []corev1.Pod
	poll(ctx, 2*t.timeout, func() bool {
		pods, err = list[corev1.Pod](ctx, &t.api, t.testNS.Name, "pods", "", "")
		return err != nil || !slices.ContainsFunc(pods, starting)
	})
	if err != nil {
		return err
	}

	current := map[string]corev1.PodStatus{}
	for _, pod := range pods {
		current[pod.Name] = pod.Status
	}
	for _, s := range t.sites {
		s.client.Status, s.server.Status = current[s.client.Name], current[s.server.Name]
	}
	return nil
}

// awaitPods waits for the pods, and drops the sites where they do not start.
func (t *testbed) awaitPods(ctx context.Context) error {
	if err := t.settlePods(ctx); err != nil {
		return err
	}

	replaced := false
	for _, s := range t.sites {
		for _, pod := range []*corev1.Pod{s.client, s.server} {
			if t.shrinkPod(ctx, s.node, pod) {
				replaced = true
			}
		}
	}
	if replaced {
		if err := t.settlePods(ctx); err != nil {
			return err
		}
	}

	idle := filter(t.sites, func(s *site) bool { return s.unreadyPod() != nil })
	if len(idle) == 0 {
		return nil
	}

	t.report.miss("pods on %s, which did not start: %s", abbreviate(names(idle)), podTrouble(idle[0].unreadyPod()))
	if len(idle[0].pod.Spec.ImagePullSecrets) > 0 && !t.copyPullSecrets {
		t.report.skip("the agents' pull secrets; if the image cannot be pulled, add --copy-pull-secrets")
	}
	t.sites = filter(t.sites, func(s *site) bool { return s.unreadyPod() == nil })
	return t.findStuckPods(ctx, t.report, t.testNS.Name)
}

func (s *site) unreadyPod() *corev1.Pod {
	switch {
	case !podReady(s.client):
		return s.client
	case !podReady(s.server):
		return s.server
	}
	return nil
}

// poll calls done at least once, until it returns true or the limit passes. The caller must check which happened.
func poll(ctx context.Context, limit time.Duration, done func() bool) {
	condition := func(context.Context) (bool, error) { return done(), nil }
	_ = wait.PollUntilContextTimeout(ctx, pollInterval, limit, true, condition)
}

func pointer[T any](value T) *T { return &value }
