// Package manifest reads Kubernetes objects from YAML and JSON files, for the explain command.
//
// It keeps the kinds that affect policies, and skips the others. It refuses a policy that the API server would refuse,
// because a verdict for it would not hold in any cluster.
package manifest

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	kjson "k8s.io/apimachinery/pkg/util/json"

	"github.com/cnikit/cnikit/overlay/policy"
)

// Objects are the content of manifests. Each list is sorted by namespace and name.
type Objects struct {
	Policies        []policy.Policy
	ClusterPolicies []policy.ClusterPolicy

	Namespaces []*corev1.Namespace
	Pods       []*corev1.Pod
	Workloads  []Workload
	Nodes      []*corev1.Node
	Services   []*corev1.Service

	Warnings []string // each with its file
}

// A Workload is an object that creates pods, such as a Deployment.
type Workload struct {
	Kind, Namespace, Name string
	Template              corev1.PodTemplateSpec

	Replicas     *int // nil: an autoscaler may set them
	FirstOrdinal int  // of a StatefulSet
}

// A header identifies an object.
type header struct{ group, kind, namespace, name string }

func (h header) String() string {
	if h.namespace == "" {
		return strings.TrimSpace(h.kind + " " + h.name)
	}
	return h.kind + " " + h.namespace + "/" + h.name
}

// A manifest is one object of a file.
type manifest struct {
	header
	source
	version string
	fields  map[string]any
}

// errorf returns an error at the line of a key, which may be empty.
func (m manifest) errorf(key, format string, args ...any) error {
	return fmt.Errorf("%s: %v: %w", m.at(key), m.header, fmt.Errorf(format, args...))
}

// A reader collects the objects, faults and warnings of all manifests.
type reader struct {
	namespace string // for objects without one
	objects   map[header]keptObject
	faults    []error
	warnings  []string
	files     int          // read so far
	size      int64        // of these files, in bytes
	expansion expandedSize // by aliases, so far
}

// A keptObject is a converted object and the file that it came from.
type keptObject struct {
	value any
	file  string
}

func newReader(namespace string) *reader {
	return &reader{namespace: namespace, objects: map[header]keptObject{}}
}

func (r *reader) fail(err error) {
	if err != nil {
		r.faults = append(r.faults, err)
	}
}

func (r *reader) warn(format string, args ...any) {
	r.warnings = append(r.warnings, fmt.Sprintf(format, args...))
}

// maxFaults limits the faults that are shown.
const maxFaults = 20

// finish returns the sorted objects, or the first faults if there are any.
func (r *reader) finish() (*Objects, error) {
	if more := len(r.faults) - maxFaults; more > 0 {
		r.faults = append(r.faults[:maxFaults], fmt.Errorf("and %d more", more))
	}
	if len(r.faults) > 0 {
		return nil, errors.Join(r.faults...)
	}

	o := &Objects{Warnings: r.warnings}
	byName := func(a, b header) int {
		return cmp.Or(cmp.Compare(a.namespace, b.namespace), cmp.Compare(a.name, b.name), cmp.Compare(a.kind, b.kind))
	}
	for _, h := range slices.SortedFunc(maps.Keys(r.objects), byName) {
		switch v := r.objects[h].value.(type) {
		case policy.Policy:
			o.Policies = append(o.Policies, v)
		case policy.ClusterPolicy:
			o.ClusterPolicies = append(o.ClusterPolicies, v)
		case *corev1.Namespace:
			o.Namespaces = append(o.Namespaces, v)
		case *corev1.Pod:
			o.Pods = append(o.Pods, v)
		case Workload:
			o.Workloads = append(o.Workloads, v)
		case *corev1.Node:
			o.Nodes = append(o.Nodes, v)
		case *corev1.Service:
			o.Services = append(o.Services, v)
		}
	}
	return o, nil
}

// add keeps an object, or the items of a list. The items of a list from the API server have the kind of the list.
func (r *reader) add(s source, value any, list manifest) {
	if items, ok := value.([]any); ok {
		for _, item := range items {
			r.add(s, item, list)
		}
		return
	}

	m := manifest{source: s}
	m.fields, _ = value.(map[string]any)
	text := func(fields map[string]any, key string) string {
		value, _ := fields[key].(string)
		return value
	}
	metadata, _ := m.fields["metadata"].(map[string]any)
	m.kind = cmp.Or(text(m.fields, "kind"), strings.TrimSuffix(list.kind, "List"))
	m.version = cmp.Or(text(m.fields, "apiVersion"), list.version)
	m.name, m.namespace = text(metadata, "name"), text(metadata, "namespace")
	if group, _, found := strings.Cut(m.version, "/"); found {
		m.group = group
	}

	if items, ok := m.fields["items"].([]any); ok && strings.HasSuffix(m.kind, "List") {
		r.add(s, items, m)
		return
	}

	if slices.Contains([]string{"Namespace", "Node", "ClusterNetworkPolicy"}, m.kind) {
		m.namespace = ""
	} else if m.name != "" {
		m.namespace = cmp.Or(m.namespace, r.namespace)
	}

	converted, err := r.convert(m)
	r.fail(err)
	if converted == nil || err != nil {
		return
	}

	if old, twice := r.objects[m.header]; twice && !reflect.DeepEqual(old.value, converted) {
		r.warn("%s: %v replaces the one in %s", m.at(""), m.header, old.file)
	}
	r.objects[m.header] = keptObject{value: converted, file: s.file}
}

// convert returns nil for an object that does not affect policies.
func (r *reader) convert(m manifest) (any, error) {
	if known, err := r.checkKind(m); !known {
		return nil, err
	}

	switch m.group + "/" + m.kind {
	case networkingGroup + "/NetworkPolicy":
		return r.networkPolicy(m)
	case clusterGroup + "/ClusterNetworkPolicy":
		return r.clusterPolicy(m)
	case "/Namespace":
		return decodeAs[corev1.Namespace](m)
	case "/Pod":
		pod, err := decodeAs[corev1.Pod](m)
		if p, ok := pod.(*corev1.Pod); ok {
			err = m.checkPorts(p.Spec)
		}
		return pod, err
	case "/Node":
		return decodeAs[corev1.Node](m)
	case "/Service":
		return decodeAs[corev1.Service](m)
	case "apps/Deployment", "apps/StatefulSet", "apps/DaemonSet", "apps/ReplicaSet", "/ReplicationController",
		"batch/Job", "batch/CronJob":
		return workloadOf(m)
	}
	return nil, nil
}

// decode ignores unknown fields.
func (m manifest) decode(into any) error {
	text, err := json.Marshal(m.fields)
	if err == nil {
		err = kjson.Unmarshal(text, into)
	}

	if wrong := new(json.UnmarshalTypeError); errors.As(err, &wrong) {
		want := cmp.Or(map[reflect.Kind]string{
			reflect.String: "a string; put it in quotes", reflect.Slice: "a list; start each item with a dash",
			reflect.Struct: "an object", reflect.Map: "an object", reflect.Bool: "true or false",
		}[wrong.Type.Kind()], "a whole number")
		return m.errorf(lastKey(wrong.Field), "%s: has a value of type %s, but needs %s", wrong.Field, wrong.Value, want)
	}
	if err != nil {
		return m.errorf("", "%w", err)
	}
	return nil
}

func lastKey(path string) string { return path[strings.LastIndex(path, ".")+1:] }

// decodeAs decodes an object of type O. It skips one that has only a generateName, because a query cannot name it.
func decodeAs[O any, P interface {
	*O
	metav1.Object
}](m manifest) (any, error) {
	object := P(new(O))
	if err := m.decode(object); err != nil || m.name == "" {
		return nil, err
	}
	if err := m.decodeStrict(&outline{}); err != nil {
		return nil, err
	}

	object.SetNamespace(m.namespace)
	object.SetManagedFields(nil)
	return object, nil
}

// workloadOf decodes a workload without the API types of apps and batch, which the agent does not link.
func workloadOf(m manifest) (any, error) {
	var object struct {
		Spec struct {
			Replicas *int `json:"replicas"`
			Ordinals struct {
				Start int `json:"start"`
			} `json:"ordinals"`
			Template    *corev1.PodTemplateSpec `json:"template"`
			JobTemplate struct {
				Spec struct {
					Template *corev1.PodTemplateSpec `json:"template"`
				} `json:"spec"`
			} `json:"jobTemplate"`
		} `json:"spec"`
	}
	err := m.decode(&object)
	template := cmp.Or(object.Spec.Template, object.Spec.JobTemplate.Spec.Template)
	if err != nil || template == nil || m.name == "" {
		return nil, err
	}

	path := []string{"spec", "template"}
	if object.Spec.Template == nil {
		path = []string{"spec", "jobTemplate", "spec", "template"}
	}
	inner := m
	inner.kind = "pod template of " + m.kind
	for _, key := range path {
		inner.fields, _ = inner.fields[key].(map[string]any)
	}
	err = errors.Join(m.decodeStrict(&outline{}), inner.decodeStrict(&outline{}), inner.checkPorts(template.Spec))
	if err != nil {
		return nil, err
	}

	return Workload{
		Kind: m.kind, Namespace: m.namespace, Name: m.name, Template: *template,
		Replicas: object.Spec.Replicas, FirstOrdinal: object.Spec.Ordinals.Start,
	}, nil
}

// An outline lets us decode only the metadata strictly, where a misspelled key would lose the labels or the namespace.
// The spec may have any field, because it may come from a newer Kubernetes.
type outline struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`
	Spec              map[string]any `json:"spec"`
}

// checkPorts returns an error for a port without a number, which a rule could not match by its name.
func (m manifest) checkPorts(spec corev1.PodSpec) error {
	for _, c := range slices.Concat(spec.InitContainers, spec.Containers) {
		if i := slices.IndexFunc(c.Ports, func(p corev1.ContainerPort) bool { return p.ContainerPort == 0 }); i >= 0 {
			return m.errorf("ports", "container %s: ports[%d] lacks containerPort; correct its spelling", c.Name, i)
		}
	}
	return nil
}
