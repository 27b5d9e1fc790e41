package policies

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/util/cache"
	"k8s.io/client-go/util/flowcontrol"

	"github.com/cnikit/cnikit/internal/wait"
	policykube "github.com/cnikit/cnikit/overlay/policy/kube"
)

const (
	// Any pod can send denied packets to every node, so the lookups are limited.
	lookupsPerSecond, lookupBurst = 0.5, 30

	maxNames    = 1024
	nameTTL     = time.Minute // short, because IPs are reused
	missTTL     = 5 * time.Second
	reportDelay = 3 * time.Second // for the kubelet to report the IP of a pod that has just started
)

// podNames names the pods in the log of denied packets. A denied peer is usually in no watch, because the source reads
// only the Pods that the policies select.
type podNames struct {
	nodeOf  func(netip.Addr) string
	list    func(context.Context, fields.Set) []corev1.Pod
	limiter flowcontrol.PassiveRateLimiter

	mu    sync.Mutex
	names *cache.LRUExpireCache // from an IP to a function that waits for its lookup
}

func newPodNames(p *policies) *podNames {
	return &podNames{
		nodeOf: func(a netip.Addr) string {
			nodes := (&lookup{policies: p, topology: p.node.Topology()}).findNodes()
			return nodes[1:].find(func(s nodeInfo) bool { return s.hasPodAt(a) }).name
		},
		list: func(ctx context.Context, selector fields.Set) []corev1.Pod {
			return (&lookup{policies: p}).listPods(ctx, "", selector)
		},
		limiter: flowcontrol.NewTokenBucketPassiveRateLimiter(lookupsPerSecond, lookupBurst),
		names:   cache.NewLRUExpireCache(maxNames),
	}
}

// nameOf returns "namespace/name" of the pod with an IP on another node, or "".
func (n *podNames) nameOf(ctx context.Context, a netip.Addr) string { return n.lookupOf(ctx, a)() }

// lookupOf returns the lookup that all lines with this IP share.
func (n *podNames) lookupOf(ctx context.Context, a netip.Addr) (result func() string) {
	n.mu.Lock()
	defer n.mu.Unlock()

	if known, ok := n.names.Get(a); ok {
		return known.(func() string)
	}
	if !n.limiter.TryAccept() {
		return func() string { return "" }
	}

	result = sync.OnceValue(func() string {
		name := n.ask(ctx, a)
		if name == "" {
			n.names.Add(a, result, missTTL)
		}
		return name
	})
	n.names.Add(a, result, nameTTL)
	return result
}

// ask asks the API server, which has an index of Pods by node.
func (n *podNames) ask(ctx context.Context, a netip.Addr) string {
	node := n.nodeOf(a)
	if node == "" {
		return ""
	}

	name := ownerOf(a, n.list(ctx, fields.Set{"spec.nodeName": node, "status.podIP": a.String()}))
	if name != "" || !wait.Sleep(ctx, reportDelay) {
		return name
	}
	return ownerOf(a, n.list(ctx, fields.Set{"spec.nodeName": node})) // status.podIP lacks a pod's second IP
}

// ownerOf names the Pod that has an IP. A finished Pod still lists its IPs, so it counts only if it has just ended.
func ownerOf(a netip.Addr, pods []corev1.Pod) (name string) {
	justEnded := func(s corev1.ContainerStatus) bool {
		return s.State.Terminated != nil && time.Since(s.State.Terminated.FinishedAt.Time) < nameTTL
	}

	for _, p := range pods {
		switch pod, running := policykube.ConvertPod(&p); {
		case !slices.Contains(pod.Addresses, a):
		case running && !pod.Terminating:
			return p.Namespace + "/" + p.Name
		case running || slices.ContainsFunc(p.Status.ContainerStatuses, justEnded):
			name = p.Namespace + "/" + p.Name
		}
	}
	return name
}
