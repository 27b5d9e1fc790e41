package kube

import (
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/tools/cache"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

func TestConformance(t *testing.T) {
	runKit(t, func(*testing.T, *apiServer) Options { return Options{} })
}

func TestConformanceWithAnInformer(t *testing.T) {
	runKit(t, func(t *testing.T, server *apiServer) Options {
		return Options{Informer: startedByHandler{server.informer(), t}}
	})
}

// startedByHandler starts an informer with the source, because the kit expects the nodes that it has published by then.
type startedByHandler struct {
	cache.SharedInformer
	t *testing.T
}

func (s startedByHandler) AddEventHandler(h cache.ResourceEventHandler,
) (cache.ResourceEventHandlerRegistration, error) {
	go s.RunWithContext(s.t.Context())
	return s.SharedInformer.AddEventHandler(h)
}

func runKit(t *testing.T, options func(*testing.T, *apiServer) Options) {
	overlaytest.Source(t, func(t *testing.T) (overlay.Source, func([]overlay.Node)) {
		server := newAPIServer(t, behavior{})
		source, err := New(server.config(), options(t, server))
		require.NoError(t, err)
		var last []overlay.Node
		return source, func(nodes []overlay.Node) {
			listed := map[string]bool{}
			for _, n := range nodes {
				listed[n.Name] = true
				server.Put(asAPINode(n))
			}
			for _, n := range last {
				if !listed[n.Name] {
					server.Delete("nodes", n.Name)
				}
			}
			last = nodes
		}
	})
}

// asAPINode returns the Node from which the source reads n.
func asAPINode(n overlay.Node) *corev1.Node {
	node := &corev1.Node{Spec: corev1.NodeSpec{PodCIDRs: n.PodCIDRs}}
	node.Name, node.UID, node.CreationTimestamp = n.Name, types.UID(n.UID), metav1.NewTime(n.Created)
	internal := n.Addresses
	if n.Private != nil {
		internal = n.Private
		metav1.SetMetaDataAnnotation(&node.ObjectMeta, PublicAddressAnnotation, n.Addresses[0])
		metav1.SetMetaDataLabel(&node.ObjectMeta, SiteLabel, n.Site)
	}
	for _, a := range internal {
		address := corev1.NodeAddress{Type: corev1.NodeInternalIP, Address: a}
		node.Status.Addresses = append(node.Status.Addresses, address)
	}
	if n.Tunnel != "" {
		metav1.SetMetaDataAnnotation(&node.ObjectMeta, TunnelAnnotation, n.Tunnel)
	}
	for key, value := range n.Data {
		metav1.SetMetaDataAnnotation(&node.ObjectMeta, DataAnnotationPrefix+key, value)
	}
	return node
}
