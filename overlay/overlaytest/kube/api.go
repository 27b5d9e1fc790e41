package kube

import (
	"encoding/pem"
	"fmt"
	"net"
	"path"
	"sync"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

// newAPIServer answers forbidden requests too, so that one run names all missing rules without waiting for a timeout.
func newAPIServer(t testing.TB, m manifest) *fakeapi.Server {
	api := fakeapi.New(t)
	api.Behave(fakeapi.Behavior{NoStream: true}) // like older servers, for which the agent also needs "list"

	var reported sync.Map
	api.Intercept(func(r fakeapi.Request) *fakeapi.Reply {
		if m.allows(r) {
			return nil
		}
		rule := fmt.Sprintf("{apiGroups: [%q], resources: [%s], verbs: [%s]}",
			r.Group, path.Join(r.Resource, r.Subresource), r.Verb)
		if _, again := reported.LoadOrStore(rule, true); !again {
			t.Errorf("RBAC forbids a request of the agent; bind the rule %s to the ServiceAccount %s/%s",
				rule, namespaceOf(m.set), m.account())
		}
		return nil
	})
	return api
}

// connect serves the API on a node's loopback interface, and returns the port.
func (c *Cluster) connect(n *overlaytest.Node) string {
	c.t.Helper()
	endpoint := c.api.ListenTLS(n.Namespace.Do)
	c.endpoints = append(c.endpoints, endpoint)

	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: endpoint.Certificate().Raw})
	rig.Must(c.t, writeFiles(n.Path(accountDir), map[string]string{"ca.crt": string(ca), "token": "test"}))

	_, port, err := net.SplitHostPort(endpoint.Address)
	rig.Must(c.t, err)
	return port
}

// StopAPIServer closes the agents' connections, and refuses new ones until you call start. [Cluster.Apply] and
// [Cluster.Delete] still work, like the writes of a client that reaches the server first.
func (c *Cluster) StopAPIServer() (start func()) {
	for _, endpoint := range c.endpoints {
		endpoint.Down()
	}

	return sync.OnceFunc(func() {
		for _, endpoint := range c.endpoints {
			endpoint.Up()
		}
	})
}

// Apply creates or replaces the objects in YAML documents. The agents see them a moment later.
//
// If the agent needs a CustomResourceDefinition that is not in its manifest, apply it before its objects. The cluster
// already has the one of Multus. Each new custom resource is a second younger than the one before, unless it has a
// creationTimestamp.
func (c *Cluster) Apply(documents string) {
	c.t.Helper()
	objects, err := decode(documents)
	rig.Must(c.t, err)
	c.put(objects)
}

func (c *Cluster) put(objects []fakeapi.Object) {
	c.t.Helper()
	for _, o := range objects {
		_, isCustom := o.(*unstructured.Unstructured)
		if isCustom && o.GetCreationTimestamp().Time.IsZero() {
			o.SetCreationTimestamp(c.creationOf(o))
		}

		content, err := runtime.DefaultUnstructuredConverter.ToUnstructured(o)
		rig.Must(c.t, err)
		c.api.Put(&unstructured.Unstructured{Object: content})
	}
}

// creationOf returns an object's creationTimestamp. It has whole seconds, so the clock alone would order no objects.
func (c *Cluster) creationOf(o fakeapi.Object) metav1.Time {
	resource := c.api.ResourceOf(o.GetObjectKind().GroupVersionKind().Kind)
	if old := c.api.Get(resource, path.Join(o.GetNamespace(), o.GetName())); old != nil {
		return old.GetCreationTimestamp()
	}

	c.created = c.created.Add(time.Second)
	return metav1.NewTime(c.created)
}

// Delete deletes the object of a kind, such as "Pod", with a name like "shop/web", or "node2" if the kind has no
// namespaces. It fails the test if there is none. Deleting a CustomResourceDefinition also deletes its objects.
func (c *Cluster) Delete(kind, name string) {
	c.t.Helper()
	resource := c.api.ResourceOf(kind)
	if c.api.Get(resource, name) == nil {
		c.t.Fatalf("delete %s %s: does not exist; name the kind as in YAML, and the object as NAMESPACE/NAME", kind, name)
	}
	c.api.Delete(resource, name)
}
