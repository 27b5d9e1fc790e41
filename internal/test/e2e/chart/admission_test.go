package chart

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/stretchr/testify/require"
	authenticationv1 "k8s.io/api/authentication/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	typed "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
)

func (s tools) createNode(name string) {
	_, err := s.core.Nodes().Create(s.Context(), &corev1.Node{
		ObjectMeta: metav1.ObjectMeta{Name: name, Labels: map[string]string{"zone": "a"}},
		Status: corev1.NodeStatus{
			Addresses:  []corev1.NodeAddress{{Type: corev1.NodeInternalIP, Address: "192.0.2.1"}},
			Conditions: []corev1.NodeCondition{{Type: corev1.NodeReady, Status: corev1.ConditionTrue}},
		},
	}, metav1.CreateOptions{})
	require.NoError(s, err)
}

// createPod creates a pod of a ServiceAccount, whose name is also the pod's label.
func (s tools) createPod(namespace, account, node string) *corev1.Pod {
	pod, err := s.core.Pods(namespace).Create(s.Context(), &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{
			GenerateName: account + "-", Labels: map[string]string{"app.kubernetes.io/name": account},
		},
		Spec: corev1.PodSpec{
			NodeName: node, ServiceAccountName: account, Containers: []corev1.Container{{Name: "c", Image: "c"}},
		},
	}, metav1.CreateOptions{})
	require.NoError(s, err)
	return pod
}

// token returns a token of a ServiceAccount. With a pod it is the token that the kubelet would mount.
func (s tools) token(namespace, account string, pod *corev1.Pod) string {
	request := &authenticationv1.TokenRequest{}
	if pod != nil {
		request.Spec.BoundObjectRef = &authenticationv1.BoundObjectReference{Kind: "Pod", APIVersion: "v1", Name: pod.Name}
	}
	answer, err := s.core.ServiceAccounts(namespace).CreateToken(s.Context(), account, request, metav1.CreateOptions{})
	require.NoError(s, err)
	return answer.Status.Token
}

func (s tools) as(token string) typed.CoreV1Interface {
	config := rest.AnonymousClientConfig(s.cluster.Config())
	config.BearerToken, config.Dial, config.QPS = token, s.cluster.Config().Dial, -1
	return typed.NewForConfigOrDie(config)
}

// awaitRefusal waits until the API server has loaded the role and the policy for a write.
func (s tools) awaitRefusal(message string, write func() error) {
	s.Helper()
	s.await(func() error {
		if err := write(); err == nil || !strings.Contains(err.Error(), message) {
			return errors.Join(fmt.Errorf("the write is not refused with %q", message), err)
		}
		return nil
	})
}

// testAdmission installs with kustomize into a namespace and under other names, where the policies must hold as well.
func (s tools) testAdmission(namespace, prefix, suffix string) {
	s.apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: " + namespace + "}")
	fields := fmt.Sprintf("namespace: %s\nnamePrefix: %q\nnameSuffix: %q", namespace, prefix, suffix)
	s.kubectl(s.kustomize(fields, s.components()...), "apply", "-f", "-")
	defer s.reset()

	account := prefix + "cnikit" + suffix
	ownPod := s.createPod(namespace, account, "own")
	defer s.deletePods(namespace)
	agent, unbound := s.as(s.token(namespace, account, ownPod)), s.as(s.token(namespace, account, nil))

	s.run("Nodes", func(s tools) { s.testNodes(agent, unbound) })
	s.run("Events", func(s tools) { s.testEvents(agent, unbound) })
	s.run("extensions", func(s tools) { s.testExtensions(agent, unbound) })
	s.run("Pods", func(s tools) { s.testPods(ownPod, "cnikit.io") })
}

// testGeneratedAdmission applies the manifest of a new project, as it is and with a renamed ServiceAccount.
func (s tools) testGeneratedAdmission() {
	dir := filepath.Join(s.TempDir(), "mynet")
	s.output(exec.CommandContext(s.Context(), "go", "run", "-C", s.root, "./examples/cnikit-init",
		"network", "example.com/mynet", dir))
	manifest, err := os.ReadFile(filepath.Join(dir, "mynet.yaml"))
	require.NoError(s, err)

	for _, account := range []string{"mynet", "renamed"} {
		s.run(account, func(s tools) {
			renamed := strings.ReplaceAll(string(manifest), "name: mynet, namespace:", "name: "+account+", namespace:")
			s.kubectl(renamed, "apply", "-f", "-")
			defer s.kubectl(renamed, "delete", "-f", "-")
			defer s.deletePods(system)

			s.testPods(s.createPod(system, account, "own"), "mynet")
		})
	}
}

// deletePods deletes pods that would count as running agents, for which a later cleanup would wait.
func (s tools) deletePods(namespace string) {
	now := *metav1.NewDeleteOptions(0)
	require.NoError(s, s.core.Pods(namespace).DeleteCollection(s.Context(), now, metav1.ListOptions{}))
}

// testPods writes with the token of an agent's pod, whose network has a prefix. Package agent has more cases.
func (s tools) testPods(own *corev1.Pod, prefix string) {
	namespace, account := own.Namespace, own.Spec.ServiceAccountName
	agent, far := s.as(s.token(namespace, account, own)), s.createPod(namespace, account, "far")
	write := func(client typed.CoreV1Interface, pod *corev1.Pod, patch string) error {
		_, err := client.Pods(namespace).Patch(s.Context(), pod.Name, types.StrategicMergePatchType,
			[]byte(patch), metav1.PatchOptions{}, "status")
		return err
	}

	published := strings.Replace(publishedAddresses, "cnikit.io", prefix, 1)
	s.awaitRefusal("only the Pods of the node", func() error { return write(agent, far, published) })
	s.await(func() error { return write(agent, own, published) })

	const ready = `{"status":{"conditions":[{"type":"Ready","status":"True"}]}}`
	for _, patch := range []string{
		ready, `{"metadata":{"labels":{"role":"admin"}}}`, `{"status":{"podIP":"10.0.0.9","podIPs":[{"ip":"10.0.0.9"}]}}`,
	} {
		require.ErrorContains(s, write(agent, own, patch), "may change only the condition", patch)
	}

	// The policy must not apply to other accounts, whether they have only this verb or all of them.
	for name, verb := range map[string]string{"controller": "patch", "administrator": "*"} {
		objects := fmt.Sprintf(otherAccount, name, namespace, verb)
		s.apply(objects)
		other := s.as(s.token(namespace, name, nil))
		s.await(func() error { return write(other, far, ready) })
		s.kubectl(objects, "delete", "-f", "-")
	}
}

// otherAccount takes a name, a namespace and the account's verb on pods/status.
const otherAccount = `---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: %[1]s, namespace: %[2]s}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: %[1]s}
rules: [{apiGroups: [""], resources: [pods/status], verbs: [%[3]q]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: %[1]s}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: %[1]s}
subjects: [{kind: ServiceAccount, name: %[1]s, namespace: %[2]s}]
`

const (
	publishedAddresses = `{"status":{"conditions":[{"type":"cnikit.io/Addresses","status":"True"}]}}`
	advertisement      = `{"metadata":{"annotations":{"cnikit.io/tunnel":"vni=1",` +
		`"cnikit.io/underlay-address":"192.0.2.1","cnikit.io/public-address":"none","data.cnikit.io/key":"k"}}}`
	networkReady = `{"status":{"conditions":[{"type":"NetworkUnavailable","status":"False","reason":"PodNetworkReady"}]}}`
)

func (s tools) patchNode(client typed.CoreV1Interface, node, patch string) error {
	_, err := client.Nodes().Patch(s.Context(), node, types.StrategicMergePatchType, []byte(patch),
		metav1.PatchOptions{}, "status")
	return err
}

func (s tools) testNodes(agent, unbound typed.CoreV1Interface) {
	const otherNode, otherField = "only the Node that its token names", "only its annotations and the condition"
	require.NoError(s, s.patchNode(s.core, "own", `{"metadata":{"annotations":null}}`))
	s.awaitRefusal(otherNode, func() error { return s.patchNode(agent, "far", advertisement) })
	require.ErrorContains(s, s.patchNode(agent, "far", networkReady), otherNode)
	require.ErrorContains(s, s.patchNode(unbound, "own", advertisement), otherNode)

	require.NoError(s, s.patchNode(agent, "own", advertisement), "the first annotations")
	require.NoError(s, s.patchNode(s.core, "own", `{"metadata":{"annotations":{"other":"a"}}}`), "another user")
	for _, patch := range []string{
		networkReady,
		`{"status":{"conditions":[{"type":"NetworkUnavailable","status":"True"}]}}`,
		`{"metadata":{"annotations":{"cnikit.io/tunnel":"vni=2","data.cnikit.io/key":null,"data.cnikit.io/new":""}}}`,
	} {
		require.NoError(s, s.patchNode(agent, "own", patch), patch)
	}
	for _, patch := range []string{
		`{"metadata":{"annotations":{"other":"b"}}}`,
		`{"metadata":{"annotations":{"other":null}}}`,
		`{"metadata":{"annotations":{"new":""}}}`,
		`{"metadata":{"annotations":null}}`,
		`{"metadata":{"labels":{"zone":"b"}}}`,
		`{"metadata":{"labels":null}}`,
		`{"metadata":{"finalizers":["example.com/stay"]}}`,
		`{"status":{"addresses":[{"type":"InternalIP","address":"192.0.2.2"}]}}`,
		`{"status":{"addresses":null}}`,
		`{"status":{"capacity":{"cpu":"64"}}}`,
		`{"status":{"conditions":[{"type":"Ready","status":"False"}]}}`,
		`{"status":{"conditions":[{"type":"Ready","$patch":"delete"}]}}`,
	} {
		require.ErrorContains(s, s.patchNode(agent, "own", patch), otherField, patch)
	}
}

// testCleanupIsConfined tries other writes with the token of the cleanup Job. The Job's own show what is allowed.
func (s tools) testCleanupIsConfined(pod *corev1.Pod) {
	const refusal = "the cleanup may only remove"
	job := s.as(s.token(system, "cnikit-cleanup", nil))

	// A dry run changes nothing while the API server has yet to load the policy.
	patchPod := func(patch string) error {
		_, err := job.Pods(system).Patch(s.Context(), pod.Name, types.StrategicMergePatchType, []byte(patch),
			metav1.PatchOptions{DryRun: []string{metav1.DryRunAll}}, "status")
		return err
	}
	s.awaitRefusal(refusal, func() error { return patchPod(`{"metadata":{"labels":{"role":"admin"}}}`) })
	for _, patch := range []string{
		`{"status":{"podIP":"10.0.0.9","podIPs":[{"ip":"10.0.0.9"}]}}`,
		`{"status":{"conditions":[{"type":"cnikit.io/Addresses","message":"10.0.0.9"}]}}`,
	} {
		require.ErrorContains(s, patchPod(patch), refusal, patch)
	}

	for _, patch := range []string{
		`{"metadata":{"annotations":{"other":null}}}`,
		`{"metadata":{"annotations":{"other":"b"}}}`,
		`{"metadata":{"annotations":{"data.cnikit.io/publicKey":"k"}}}`,
		`{"metadata":{"labels":null}}`,
		`{"status":{"addresses":null}}`,
		`{"status":{"conditions":[{"type":"Ready","$patch":"delete"}]}}`,
		`{"status":{"conditions":[{"type":"NetworkUnavailable","status":"True"}]}}`,
	} {
		require.ErrorContains(s, s.patchNode(job, "own", patch), refusal, patch)
	}
}

func (s tools) testEvents(agent, unbound typed.CoreV1Interface) {
	record := func(client typed.CoreV1Interface, namespace string, about corev1.ObjectReference) error {
		_, err := client.Events(namespace).Create(s.Context(),
			&corev1.Event{ObjectMeta: metav1.ObjectMeta{GenerateName: "event-"}, InvolvedObject: about},
			metav1.CreateOptions{})
		return err
	}
	const refusal = "only Events of the Node"
	own := corev1.ObjectReference{Kind: "Node", Name: "own"}
	s.awaitRefusal(refusal, func() error {
		return record(agent, "default", corev1.ObjectReference{Kind: "Node", Name: "far"})
	})
	require.NoError(s, record(agent, "default", own))
	require.ErrorContains(s, record(unbound, "default", own), refusal)
	require.ErrorContains(s,
		record(agent, "default", corev1.ObjectReference{Kind: "Pod", Name: "own", Namespace: "default"}), refusal)
	own.Namespace = "kube-system"
	require.ErrorContains(s, record(agent, "kube-system", own), refusal)
}

func (s tools) testExtensions(agent, unbound typed.CoreV1Interface) {
	const path, refusal = "/apis/cnikit.io/v1alpha1/datapathextensions", "only for the node"
	s.await(func() error { // until the API server serves the resource
		return s.core.RESTClient().Post().AbsPath(path).SetHeader("Content-Type", "application/json").Body([]byte(
			`{"apiVersion":"cnikit.io/v1alpha1","kind":"DatapathExtension","metadata":{"name":"x"},` +
				`"spec":{"attachmentPolicy":"Always"}}`)).Do(s.Context()).Error()
	})
	report := func(client typed.CoreV1Interface, nodes string) error {
		return client.RESTClient().Patch(types.MergePatchType).AbsPath(path, "x/status").
			Body([]byte(`{"status":{"nodes":` + nodes + `}}`)).Do(s.Context()).Error()
	}
	require.NoError(s, report(agent, `{"own":{"ready":true}}`), "the first entry")
	s.awaitRefusal(refusal, func() error {
		require.NoError(s, report(s.core, `{"far":{"ready":true}}`))
		return report(agent, `{"far":{"ready":false}}`)
	})
	for _, nodes := range []string{`{"far":null}`, `{"new":{"ready":true}}`, `null`} {
		require.ErrorContains(s, report(agent, nodes), refusal, nodes)
	}
	require.ErrorContains(s, report(unbound, `{"own":{"ready":false}}`), refusal)
	require.NoError(s, report(agent, `{"own":{"ready":false}}`))
	require.NoError(s, report(agent, `{"own":null}`))
	require.NoError(s, report(s.core, `null`))
	require.NoError(s, report(agent, `{"own":{"ready":true}}`), "the first entry, with the policy in force")
}
