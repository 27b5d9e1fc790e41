package kube

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"runtime"
	"slices"
	"strings"
	"testing"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/labels"
	kruntime "k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/apimachinery/pkg/util/validation"
	kyaml "k8s.io/apimachinery/pkg/util/yaml"
	"sigs.k8s.io/yaml"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/rig"
)

// DaemonSet returns the DaemonSet of a manifest file. It fails the test if Kubernetes would refuse the manifest, or
// could not start the pods on each Linux node. It needs neither root nor Linux.
func DaemonSet(t testing.TB, file string) *appsv1.DaemonSet {
	t.Helper()
	return readManifest(t, file).set
}

// A manifest has the objects of a file.
type manifest struct {
	objects []fakeapi.Object
	set     *appsv1.DaemonSet
}

func readManifest(t testing.TB, file string) manifest {
	t.Helper()
	text, err := os.ReadFile(file)
	rig.Must(t, err)
	m, err := parseManifest(string(text))
	if err != nil {
		t.Fatalf("%s: %v", file, err)
	}
	return m
}

func parseManifest(text string) (m manifest, err error) {
	if m.objects, err = decode(text); err != nil {
		return m, err
	}

	sets := objectsOf[*appsv1.DaemonSet](m)
	if len(sets) != 1 || len(sets[0].Spec.Template.Spec.Containers) == 0 {
		return m, fmt.Errorf("has %d DaemonSets; write one, with a container", len(sets))
	}
	m.set = sets[0]
	return m, m.check()
}

// decode reads YAML documents.
func decode(text string) (objects []fakeapi.Object, _ error) {
	scheme := kruntime.NewScheme()
	groups := kruntime.SchemeBuilder{corev1.AddToScheme, appsv1.AddToScheme, rbacv1.AddToScheme, networkingv1.AddToScheme}
	if err := groups.AddToScheme(scheme); err != nil {
		return nil, err
	}

	documents := kyaml.NewYAMLReader(bufio.NewReader(strings.NewReader(text)))
	for {
		document, err := documents.Read()
		if errors.Is(err, io.EOF) {
			return objects, nil
		}
		if err != nil {
			return nil, err
		}

		object, err := decodeObject(scheme, document)
		if err != nil {
			return nil, fmt.Errorf("object %d: %w", len(objects)+1, err)
		}
		if object != nil {
			objects = append(objects, object)
		}
	}
}

// decodeObject is strict for the API groups of the scheme. It returns nil for an empty document.
func decodeObject(scheme *kruntime.Scheme, document []byte) (fakeapi.Object, error) {
	text, err := yaml.YAMLToJSONStrict(document)
	if err != nil || string(text) == "null" {
		return nil, err
	}

	loose := &unstructured.Unstructured{}
	if err := loose.UnmarshalJSON(text); err != nil {
		return nil, err
	}
	if !scheme.IsGroupRegistered(loose.GroupVersionKind().Group) {
		return loose, nil
	}

	typed, _, err := serializer.NewCodecFactory(scheme, serializer.EnableStrict).UniversalDeserializer().
		Decode(text, nil, nil)
	object, named := typed.(fakeapi.Object)
	if err == nil && !named {
		err = fmt.Errorf("kind=%s: is not supported; write each object as a document", loose.GetKind())
	}
	return object, err
}

func objectsOf[T fakeapi.Object](m manifest) (all []T) {
	for _, o := range m.objects {
		if typed, ok := o.(T); ok {
			all = append(all, typed)
		}
	}
	return all
}

// find returns an object, or nil. The namespace is empty for the kinds that have none.
func (m manifest) find(kind, namespace, name string) fakeapi.Object {
	for _, o := range m.objects {
		inScope := namespace == "" || namespace == namespaceOf(o)
		if o.GetObjectKind().GroupVersionKind().Kind == kind && o.GetName() == name && inScope {
			return o
		}
	}
	return nil
}

func namespaceOf(o metav1.Object) string { return cmp.Or(o.GetNamespace(), metav1.NamespaceDefault) }

func (m manifest) pod() *corev1.PodSpec { return &m.set.Spec.Template.Spec }

func (m manifest) account() string { return cmp.Or(m.pod().ServiceAccountName, "default") }

// volume returns the pod's volume of that name, or nil.
func (m manifest) volume(name string) *corev1.Volume {
	for _, v := range m.pod().Volumes {
		if v.Name == name {
			return &v
		}
	}
	return nil
}

// faults collects the mistakes in a manifest.
type faults []error

func (f *faults) addIf(bad bool, field string, value any, reason string) {
	if bad {
		*f = append(*f, fmt.Errorf("%s=%v: %s", field, value, reason))
	}
}

// check returns the mistakes that would break any DaemonSet.
func (m manifest) check() error {
	var f faults
	pod, namespace := m.pod(), namespaceOf(m.set)
	selector, err := metav1.LabelSelectorAsSelector(m.set.Spec.Selector)
	f.addIf(err != nil || selector.Empty() || !selector.Matches(labels.Set(m.set.Spec.Template.Labels)),
		"selector", selector, "does not select the template's labels; make them equal")
	f.addIf(namespace != "default" && namespace != "kube-system" && m.find("Namespace", "", namespace) == nil,
		"namespace", namespace, "does not exist; add it, or use kube-system")
	f.addIf(m.account() != "default" && m.find("ServiceAccount", namespace, m.account()) == nil,
		"serviceAccountName", m.account(), "does not exist in the namespace "+namespace+"; add it there")
	f.addIf(pod.RestartPolicy != "" && pod.RestartPolicy != corev1.RestartPolicyAlways,
		"restartPolicy", pod.RestartPolicy, "is not allowed in a DaemonSet; omit it")

	builtIn := slices.Contains([]string{"", "system-node-critical", "system-cluster-critical"}, pod.PriorityClassName)
	f.addIf(!builtIn && m.find("PriorityClass", "", pod.PriorityClassName) == nil,
		"priorityClassName", pod.PriorityClassName, "does not exist; use system-node-critical")
	f.addIf(!labels.SelectorFromSet(pod.NodeSelector).Matches(nodeLabels()),
		"nodeSelector", pod.NodeSelector, "misses Linux nodes; use kubernetes.io/os: linux")

	surge, unavailable := m.rollout()
	f.addIf(surge == unavailable,
		"updateStrategy", "rollingUpdate", "exactly one of maxSurge and maxUnavailable must be 0")

	taken := map[string]bool{}
	for _, c := range slices.Concat(pod.InitContainers, pod.Containers) {
		f.addIf(taken[c.Name], "name", c.Name, "is used by two containers; rename one")
		taken[c.Name] = true
		m.checkContainer(&f, c)
		checkResources(&f, c.Resources)
	}
	return errors.Join(f...)
}

func nodeLabels() labels.Set {
	return labels.Set{corev1.LabelOSStable: "linux", corev1.LabelArchStable: runtime.GOARCH}
}

// rollout reports whether maxSurge and maxUnavailable are above zero.
func (m manifest) rollout() (surge, unavailable bool) {
	positive := func(v *intstr.IntOrString) bool { return strings.TrimSuffix(v.String(), "%") != "0" }
	update := valueOf(m.set.Spec.UpdateStrategy.RollingUpdate)
	surge = update.MaxSurge != nil && positive(update.MaxSurge)
	unavailable = update.MaxUnavailable == nil || positive(update.MaxUnavailable)
	return surge, unavailable
}

func (m manifest) checkContainer(f *faults, c corev1.Container) {
	f.addIf(len(validation.IsDNS1123Label(c.Name)) > 0, "name", c.Name, "use lowercase letters, digits and hyphens")
	f.addIf(c.ImagePullPolicy == corev1.PullAlways && strings.HasPrefix(c.Image, "localhost/"),
		"imagePullPolicy", c.ImagePullPolicy, "no registry has "+c.Image+"; omit the policy")

	taken := map[string]bool{}
	for _, mount := range c.VolumeMounts {
		f.addIf(m.volume(mount.Name) == nil, "volumeMounts.name", mount.Name, "is not a volume; add it to volumes")
		f.addIf(taken[mount.MountPath], "mountPath", mount.MountPath, "is used twice; remove one mount")
		taken[mount.MountPath] = true
	}

	security := m.security(c)
	noEscalation := security.AllowPrivilegeEscalation != nil && !*security.AllowPrivilegeEscalation
	f.addIf(valueOf(security.Privileged) && noEscalation,
		"privileged", true, "contradicts allowPrivilegeEscalation; remove one")
	f.addIf(valueOf(security.RunAsNonRoot) && valueOf(security.RunAsUser) == 0,
		"runAsNonRoot", true, "the container runs as root; omit the field")
	for _, name := range valueOf(security.Capabilities).Add {
		f.addIf(capabilityBits(name) == 0, "capabilities.add", name, "is unknown; write it like NET_ADMIN")
	}
}

// checkResources finds wrong units, such as "cpu: 20" and "memory: 32m".
func checkResources(f *faults, r corev1.ResourceRequirements) {
	smallNode := corev1.ResourceList{"cpu": resource.MustParse("4"), "memory": resource.MustParse("8Gi")}
	for name, request := range r.Requests {
		field := "requests." + string(name)
		limit, limited := r.Limits[name]
		f.addIf(limited && request.Cmp(limit) > 0, field, &request, "exceeds its limit; raise the limit")
		capacity, known := smallNode[name]
		f.addIf(known && request.Cmp(capacity) > 0, field, &request, "does not fit a small node; check the unit")
	}

	memory := r.Limits.Memory()
	f.addIf(!memory.IsZero() && memory.Value() < 16<<20, "limits.memory", memory, "is too small; use at least 16Mi")
}

// checkAgent returns the mistakes that break a pod network, but would not show when the agent runs here.
func (m manifest) checkAgent() error {
	var f faults
	pod, agent := m.pod(), m.pod().Containers[0]
	f.addIf(!pod.HostNetwork, "hostNetwork", false, "the agent's pod would wait for its own network; set it to true")
	for _, taint := range []string{corev1.TaintNodeNotReady, "node-role.kubernetes.io/control-plane"} {
		f.addIf(!m.tolerates(taint), "taint", taint, "keeps the agent off nodes; add {operator: Exists} to tolerations")
	}
	surge, _ := m.rollout()
	f.addIf(surge, "updateStrategy", "maxSurge", "two agents cannot share a node; use maxUnavailable")

	f.addIf(agent.ReadinessProbe == nil, "readinessProbe", nil, "a broken version would reach all nodes; add the probe")
	readiness := valueOf(valueOf(agent.ReadinessProbe).HTTPGet).Path
	f.addIf(readiness == "/healthz", "readinessProbe", readiness, "passes without a network; use /readyz/strict")
	liveness := valueOf(valueOf(agent.LivenessProbe).HTTPGet).Path
	f.addIf(strings.HasPrefix(liveness, "/readyz"), "livenessProbe", liveness, "restarts a waiting agent; use /healthz")

	for _, name := range []corev1.Capability{"NET_ADMIN", "NET_RAW"} {
		f.addIf(capabilities(m.security(agent))&capabilityBits(name) == 0, "capabilities", name, "is missing; add it")
	}
	const locks = "/run/cnikit"
	f.addIf(!m.shares(agent, locks), "volumeMounts", locks, "the agent needs the plugins' locks; mount that hostPath")
	return errors.Join(f...)
}

func (m manifest) tolerates(taint string) bool {
	return slices.ContainsFunc(m.pod().Tolerations, func(t corev1.Toleration) bool {
		anyKey := t.Key == "" && t.Operator == corev1.TolerationOpExists
		return (anyKey || t.Key == taint) && (t.Effect == "" || t.Effect == corev1.TaintEffectNoSchedule)
	})
}

// shares reports whether a container can write to a directory of the node under the same path.
func (m manifest) shares(c corev1.Container, dir string) bool {
	return slices.ContainsFunc(c.VolumeMounts, func(mount corev1.VolumeMount) bool {
		at := path.Clean(mount.MountPath)
		samePath := onNode(valueOf(m.volume(mount.Name).HostPath).Path) == at
		return samePath && !mount.ReadOnly && strings.HasPrefix(dir+"/", at+"/")
	})
}

// valueOf returns the zero value for nil.
func valueOf[T any](p *T) T { return *cmp.Or(p, new(T)) }
