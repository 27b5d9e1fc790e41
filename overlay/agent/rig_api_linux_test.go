package agent_test

import (
	"fmt"
	"net/http"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/kube"
)

// apiServer is a Kubernetes API server on the loopback of a host.
type apiServer struct {
	*fakeapi.Server
	endpoint *fakeapi.Endpoint
}

func newAPIServer(t testing.TB, h *host, nodes ...overlay.Node) *apiServer {
	s := &apiServer{Server: fakeapi.New(t)}
	for _, n := range nodes {
		s.put(n)
	}
	return s.alsoOn(h)
}

// newShopAPI serves node a and the namespace "shop" with the pods web and other, and a pod db that accepts only web.
// The server never has the IPs of the pods.
func newShopAPI(t testing.TB, h *host) *apiServer {
	s := newAPIServer(t, h, nodeA())
	s.putNamespaces("shop", "free", "vpn")
	s.putJSON("NetworkPolicy", `{"metadata":{"namespace":"shop","name":"db"},"spec":{
		"podSelector":{"matchLabels":{"app":"db"}},"ingress":[{"from":[{"podSelector":{"matchLabels":{"app":"web"}}}]}]}}`)
	s.putJSON("Pod", localPod("db"), localPod("web"), localPod("other"))
	return s
}

// shopPod returns a Pod whose label "app" is its name.
func shopPod(name, spec, status string) string {
	return fmt.Sprintf(`{"metadata":{"namespace":"shop","name":%q,"labels":{"app":%[1]q}},"spec":{%s},"status":{%s}}`,
		name, spec, status)
}

func localPod(name string) string { return shopPod(name, `"nodeName":"a"`, "") }

// alsoOn serves the same objects on another host.
func (s *apiServer) alsoOn(h *host) *apiServer { return &apiServer{s.Server, s.Listen(h.ns.Do)} }

func (s *apiServer) putJSON(kind string, objects ...string) {
	s.Put(fakeapi.Parse(kind, objects...)...)
}

func (s *apiServer) putNamespaces(names ...string) {
	for _, name := range names {
		s.putJSON("Namespace", fmt.Sprintf(`{"metadata":{"name":%q}}`, name))
	}
}

// put creates or replaces a Node. The addresses of a node with private ones are ExternalIPs.
func (s *apiServer) put(n overlay.Node) {
	old := s.Get("nodes", n.Name)
	if old != nil && string(old.GetUID()) != n.UID {
		s.Delete("nodes", n.Name)
	}
	node := &corev1.Node{
		ObjectMeta: metav1.ObjectMeta{
			Name: n.Name, UID: types.UID(n.UID), CreationTimestamp: metav1.NewTime(n.Created),
			Labels: map[string]string{kube.SiteLabel: n.Site}, Annotations: map[string]string{kube.TunnelAnnotation: n.Tunnel},
		},
		Spec: corev1.NodeSpec{PodCIDR: n.PodCIDRs[0], PodCIDRs: n.PodCIDRs},
	}
	add := func(kind corev1.NodeAddressType, addresses []string) {
		for _, a := range addresses {
			node.Status.Addresses = append(node.Status.Addresses, corev1.NodeAddress{Type: kind, Address: a})
		}
	}
	if len(n.Private) > 0 {
		add(corev1.NodeInternalIP, n.Private)
		add(corev1.NodeExternalIP, n.Addresses)
	} else {
		add(corev1.NodeInternalIP, n.Addresses)
	}
	s.Put(node)
}

// awaitAnnotation waits until an annotation of a Node has a value.
func (s *apiServer) awaitAnnotation(t testing.TB, node, key, value string) {
	t.Helper()
	rig.Await(t, key+" is "+value, func() bool { return s.Get("nodes", node).GetAnnotations()[key] == value })
}

// forbid answers the later requests that a function selects with 403. Open watches continue.
func (s *apiServer) forbid(selects func(fakeapi.Request) bool) {
	s.Intercept(func(r fakeapi.Request) *fakeapi.Reply {
		if selects(r) {
			return r.Refuse(http.StatusForbidden)
		}
		return nil
	})
}

// forbidPolicies leaves the agent the RBAC permissions for Nodes only.
func (s *apiServer) forbidPolicies() {
	s.forbid(func(r fakeapi.Request) bool { return r.Resource != "nodes" })
}

func (s *apiServer) permit() { s.Intercept(nil) }

// hang leaves requests unanswered, until resume.
func (s *apiServer) hang() { s.Behave(fakeapi.Behavior{Hangs: true}) }

func (s *apiServer) resume() { s.Behave(fakeapi.Behavior{}) }

func apiServerDown() finding { return finding{Code: codes.APIUnreachable, Subject: "nodes"} }

const clusterPolicyCRD = "clusternetworkpolicies.policy.networking.k8s.io"
