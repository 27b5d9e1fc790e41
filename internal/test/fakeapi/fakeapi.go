// Package fakeapi is a Kubernetes API server for tests. It serves any resource: get, list with selectors and pages,
// watch with bookmarks and streamed lists, create, patch and delete. Core and networking kinds are also served in
// protobuf. It does not validate or authorize.
//
// A kind's resource is its plural in lowercase, unless a CustomResourceDefinition names another one in spec.names.
// Such a definition makes the server know its kind. Its deletion deletes the kind's objects, and ends their watches.
//
// Clients reach a [Server] through sockets ([Server.Listen]), or without them ([Server.Config]), which also works in a
// synctest bubble. [Server.Behave], [Server.Intercept] and [Server.Hold] inject faults.
package fakeapi

import (
	"encoding/json"
	"maps"
	"path"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	utilruntime "k8s.io/apimachinery/pkg/util/runtime"
)

// An Object is a typed object of the core or networking group, or an unstructured one of any kind.
type Object interface {
	metav1.Object
	runtime.Object
}

// A Server is safe for concurrent use. Its resource version starts at 1, and each change adds 1.
type Server struct {
	t      testing.TB
	scheme *runtime.Scheme
	sent   atomic.Int64

	mu        sync.Mutex
	kinds     map[string]string // by resource
	objects   map[key]Object    // never modified
	version   int
	oldest    int // the version before the history
	history   []change
	changed   chan struct{} // closed to wake the requests that wait
	behavior  Behavior
	intercept func(Request) *Reply
	held      func(Request) bool
	requests  []Request
	watches   map[*call]bool
}

type key struct{ resource, name string } // the name begins with the namespace, if there is one

// A change without a resource is a bookmark.
type change struct {
	resource      string
	before, after Object
	deleted       bool
}

// New returns a server with objects. It knows their kinds, and those that the agent uses.
func New(t testing.TB, objects ...Object) *Server {
	s := &Server{
		t: t, scheme: runtime.NewScheme(), kinds: map[string]string{}, objects: map[key]Object{},
		version: 1, oldest: 1, changed: make(chan struct{}), watches: map[*call]bool{},
	}
	utilruntime.Must(corev1.AddToScheme(s.scheme))
	utilruntime.Must(networkingv1.AddToScheme(s.scheme))
	s.Define("Node", "Pod", "Namespace", "Event", "NetworkPolicy", "ClusterNetworkPolicy", "CustomResourceDefinition")
	s.Put(objects...)
	return s
}

// Define makes the server know kinds that have no objects yet.
func (s *Server) Define(kinds ...string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, kind := range kinds {
		s.kinds[s.resourceOf(kind)] = kind
	}
}

// Parse returns objects of a kind from JSON, which needs neither "kind" nor "apiVersion". It panics on invalid JSON.
func Parse(kind string, texts ...string) (objects []Object) {
	for _, text := range texts {
		o := &unstructured.Unstructured{}
		utilruntime.Must(json.Unmarshal([]byte(text), &o.Object))
		o.SetKind(kind)
		objects = append(objects, o)
	}
	return objects
}

// ResourceOf returns the resource under which the server keeps a kind.
func (s *Server) ResourceOf(kind string) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.resourceOf(kind)
}

func (s *Server) resourceOf(kind string) string {
	for resource, known := range s.kinds {
		if known == kind {
			return resource
		}
	}
	resource, _ := meta.UnsafeGuessKindToResource(schema.GroupVersionKind{Kind: kind})
	return resource.Resource
}

// Put creates or replaces objects. It stores copies.
func (s *Server) Put(objects ...Object) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, o := range objects {
		s.put(o)
	}
}

func (s *Server) put(o Object) Object {
	o = s.typed(o)
	kind := o.GetObjectKind().GroupVersionKind().Kind
	k := key{s.resourceOf(kind), path.Join(o.GetNamespace(), o.GetName())}
	s.kinds[k.resource] = kind
	s.record(change{resource: k.resource, before: s.objects[k], after: o})
	s.objects[k] = o
	if resource, kind := definedBy(o); resource != "" {
		s.kinds[resource] = kind
	}
	return o
}

// typed returns a copy that names its kind, and has the Go type of that kind if the server knows one.
func (s *Server) typed(o Object) Object {
	o = o.DeepCopyObject().(Object)
	if u, ok := o.(*unstructured.Unstructured); ok {
		for _, version := range []schema.GroupVersion{corev1.SchemeGroupVersion, networkingv1.SchemeGroupVersion} {
			if blank, err := s.scheme.New(version.WithKind(u.GetKind())); err == nil {
				utilruntime.Must(runtime.DefaultUnstructuredConverter.FromUnstructured(u.Object, blank))
				return s.typed(blank.(Object))
			}
		}
		return u
	}
	kinds, _, err := s.scheme.ObjectKinds(o)
	utilruntime.Must(err)
	o.GetObjectKind().SetGroupVersionKind(kinds[0])
	return o
}

// Get returns a copy of an object, or nil. The name is "NAME" or "NAMESPACE/NAME". The copy has the Go type of its
// kind, such as *corev1.Node, or else is unstructured.
func (s *Server) Get(resource, name string) Object {
	s.mu.Lock()
	defer s.mu.Unlock()
	if o := s.objects[key{resource, name}]; o != nil {
		return o.DeepCopyObject().(Object)
	}
	return nil
}

// Delete deletes objects, named as in [Server.Get], if they exist.
func (s *Server) Delete(resource string, names ...string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, name := range names {
		s.delete(key{resource, name})
	}
}

func (s *Server) delete(k key) {
	o := s.objects[k]
	if o == nil {
		return
	}

	if resource, _ := definedBy(o); resource != "" {
		s.undefine(resource)
	}
	s.record(change{resource: k.resource, before: o, after: o.DeepCopyObject().(Object), deleted: true})
	delete(s.objects, k)
}

// Bookmark advances the version, and sends it to all watches.
func (s *Server) Bookmark() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.record(change{})
}

func (s *Server) record(c change) {
	s.version++
	if c.after != nil {
		c.after.SetResourceVersion(strconv.Itoa(s.version))
	}
	s.history = append(s.history, c)
	s.wake()
}

func (s *Server) wake() {
	close(s.changed)
	s.changed = make(chan struct{})
}

// Version returns the current resource version.
func (s *Server) Version() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.version
}

// SetVersion sets the resource version and drops the history, so that watches from earlier versions expire.
func (s *Server) SetVersion(version int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.version, s.oldest, s.history = version, version, nil
}

// Compact drops the history.
func (s *Server) Compact() { s.SetVersion(s.Version()) }

// Backup returns a function that restores the present objects and version without events, like a restore of etcd.
func (s *Server) Backup() (restore func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	objects, version := maps.Clone(s.objects), s.version
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.objects, s.version, s.oldest, s.history = objects, version, version, nil
	}
}
