package policies

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/policy"
	policykube "github.com/cnikit/cnikit/overlay/policy/kube"
	"github.com/cnikit/cnikit/reconcile"
)

// These timeouts limit how long an ADD waits for its pod's rules.
const (
	policyTimeout  = 20 * time.Second
	sourceTimeout  = 6 * time.Second        // the part of policyTimeout in which a failed source may recover
	releaseTimeout = 300 * time.Millisecond // in a namespace without policies; then the pod starts anyway
)

// pollInterval is how often a caller that waits for the source checks it.
const pollInterval = 50 * time.Millisecond

// policies connects the policy source, the enforcer and the gate.
type policies struct {
	node      *agent.Node
	cluster   *kube.Cluster
	enforcer  *policy.Enforcer
	gate      *gate
	publisher *policykube.Publisher // nil without Options.Publish

	topologyChanged chan struct{}
	podCIDRs        *podCIDRs
	shares          []*kubewatch.Share // The source also serves the program's watches of these resources.

	// The source's last errors. peersErr concerns other nodes' Pods, and awaitSource ignores it.
	sourceErr, peersErr atomic.Pointer[error]
	peersMissing        atomic.Bool
	waiting             atomic.Int32 // the number of ADDs in awaitSource

	allPodsReason atomic.Pointer[string] // why the source watches all Pods

	listedAt   time.Time // when blockers first saw all lists; zero before
	unfiltered bool      // at the last refresh, the pods were on a bridge without br_netfilter
}

// startEnforcing builds the enforcer, the gate and the optional publisher, and returns the hooks that run them.
func (s *settings) startEnforcing(n *agent.Node) (_ agent.Hooks, err error) {
	cluster, o := s.cluster, s.Options
	c := n.Config()
	p := &policies{node: n, cluster: cluster, topologyChanged: make(chan struct{}, 1), podCIDRs: newPodCIDRs()}
	p.shares = []*kubewatch.Share{
		kubewatch.Host(cluster, corev1.SchemeGroupVersion.WithResource("namespaces")),
		kubewatch.Host(cluster, networkingv1.SchemeGroupVersion.WithResource("networkpolicies")),
	}

	p.enforcer, err = policy.New(o.withDenials(policy.Config{
		Node: c.Node, Network: c.Network, Bridge: c.Conflist.Bridge, SkipOwnNode: !s.ownNode, Log: c.Log,
		ClusterPolicies: s.clusterPolicies, PodCIDRs: true,
	}))
	if err != nil {
		return agent.Hooks{}, err
	}
	s.enforcer = p.enforcer
	p.enforcer.SetPodLookup(newPodNames(p).nameOf)

	if o.Publish {
		api, err := cluster.API()
		if err != nil {
			return agent.Hooks{}, err
		}
		if p.publisher, err = policykube.NewPublisher(api.Config); err != nil {
			return agent.Hooks{}, err
		}
	}
	p.gate = newGate(n, p.enforcer, p.publisher, o)
	p.gate.tiersRequested = s.flags != nil && cli.Given(s.flags, "network-policy-cluster")
	p.enforcer.SetCatchUp(p.gate.catchUp)

	blockers := &status.Poll{Read: p.blockers, Changed: n.Refresh}
	return agent.Hooks{
		Targets: p.enforcer.Targets(), Run: p.run, Plan: p.plan,
		Files:    map[string]func(){remote.GatePath(p.gate.socket): p.gate.trigger},
		PodAdded: p.podAdded, PodRemoved: p.podRemoved,
		Findings: func() reconcile.Findings {
			return slices.Concat(p.faults(), blockers.Findings(), o.auditNotes(), p.watchNotes())
		},
		PrivatePages: explainPages(p), Tables: p.isolatedPods,
		Optional: func() bool { return p.gated() && p.gate.idle() },
		OnStatus: func(agent.Status, *agent.Status) {
			blockers.Check()
			wait.Notify(p.gate.reported)
		},
		OnChange: func(change overlay.Change) {
			p.podCIDRs.record(change, n.Summary())
			wait.Notify(p.topologyChanged)
		},
		Metrics: append(denialMetrics(p.enforcer, o), agent.Metric{
			Name: "cnikit_policy_listed", Read: p.readListed,
			Help: "Whether the agent has received all Pods, Namespaces and NetworkPolicies that its rules need.",
		}),
	}, nil
}

func (p *policies) readListed(add func(float64, ...string)) {
	if p.enforcer.Rules() == nil || p.peersMissing.Load() {
		add(0)
		return
	}
	add(1)
}

func (p *policies) gated() bool { return conflist.Services(p.node.Config().Serve).Gated() }

// errorRecorder returns a callback that stores the source's error in field and refreshes the agent's status.
func (p *policies) errorRecorder(field *atomic.Pointer[error]) func(error) {
	return func(err error) {
		err = withFlagFixes(err)
		field.Store(&err)
		p.node.Refresh()
	}
}

func loadError(field *atomic.Pointer[error]) error { return *cmp.Or(field.Load(), new(error)) }

// runSource feeds sink from the API server.
func (p *policies) runSource(ctx context.Context, sink policy.Sink, o policykube.Options) error {
	api, err := p.cluster.API()
	if err != nil {
		return err
	}

	o.Node = p.node.Config().Node
	o.PodCIDRs = p.podCIDRsOf
	o.Publisher = p.publisher
	o.AnnotationPrefix = p.cluster.AnnotationPrefix
	o.Informers = policykube.Informers{
		Pods: api.Pods, NodePods: api.NodePods, Namespaces: api.Namespaces, NetworkPolicies: api.NetworkPolicies,
	}

	source, err := policykube.New(api.Config, o)
	if err != nil {
		return err
	}

	for _, share := range p.shares {
		ctx = share.Offer(ctx)
	}
	return source.Run(ctx, sink)
}

// podCIDRsOf returns a node's Pod CIDRs, or nil if the node is unknown or unusable.
func (p *policies) podCIDRsOf(node string) []netip.Prefix {
	if self := p.node.Self(); self != nil && self.Name == node {
		return self.PodCIDRs
	}
	return peerOf(p.node.Topology(), node).PodCIDRs
}

// run enforces policies until ctx ends. It attaches the recorded pods before it starts the source. Otherwise the first
// update could lift the isolation of a pod whose IP is not in the API yet.
func (p *policies) run(ctx context.Context) error {
	select {
	case <-p.node.Restored():
	case <-ctx.Done():
		return nil
	}

	p.gate.start(ctx)

	source := policykube.Options{
		OnError: func(err error) {
			p.gate.setUnreadTiers(errors.Is(err, policykube.ErrClusterPoliciesUnread))
			p.gate.setSourceError(err)
			p.errorRecorder(&p.sourceErr)(err)
		},
		Waiting:   func() bool { return p.waiting.Load() > 0 },
		OnAllPods: p.noteAllPods,
		OnPeers: func(missing bool, err error) {
			p.peersMissing.Store(missing)
			p.errorRecorder(&p.peersErr)(err)
		},
	}
	return wait.Together(ctx, p.gate.run, p.publish, p.followPodCIDRs,
		func(ctx context.Context) error { return p.runSource(ctx, p.gate.sink(), source) },
		func(ctx context.Context) error { return p.enforcer.Watch(ctx, p.node.Trigger) },
		func(ctx context.Context) error {
			p.enforcer.WatchProblems(ctx, p.node.Refresh)
			return nil
		})
}

// publish announces the IPs of starting pods to the agents on other nodes. Its errors never fail an ADD.
func (p *policies) publish(ctx context.Context) error {
	if p.publisher != nil {
		warn := func(err error) { p.node.Warn("publisher", withCode(codes.PodIPNotPublished, err)) }
		status.Retry(ctx, "publisher", status.SlowRetry, warn, func(ctx context.Context) error {
			return p.publisher.Run(ctx, func(err error) { p.node.Warn("publish", withCode(codes.PodIPNotPublished, err)) })
		})
	}
	<-ctx.Done()
	return nil
}

// plan computes the desired rules once. It returns when the source has delivered all objects, or has failed.
func (p *policies) plan(ctx context.Context) error {
	if err := p.gate.attach(ctx); err != nil {
		return err
	}
	deliverTopology(p.enforcer.Sink().PodCIDRs, p.node.Topology())

	var following sync.WaitGroup
	defer following.Wait()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)

	onError := func(err error) { fail(withFlagFixes(err)) }
	following.Go(func() { fail(p.runSource(ctx, p.enforcer.Sink(), policykube.Options{OnError: onError})) })

	for p.enforcer.Rules() == nil {
		if !wait.Sleep(ctx, pollInterval) {
			return context.Cause(ctx)
		}
	}
	return nil
}

func attachmentOf(pod server.Attachment) policy.Attachment {
	a := policy.Attachment{
		ID: pod.ContainerID + "/" + pod.IfName, Namespace: pod.PodNamespace, Name: pod.PodName, UID: pod.PodUID,
	}
	for _, p := range pod.Addresses {
		a.Addresses = append(a.Addresses, p.Addr())
	}
	return a
}

// podAdded blocks until the pod's rules are in force.
func (p *policies) podAdded(ctx context.Context, pod server.Attachment) error {
	select {
	case <-p.node.Restored():
	default:
		return nil // the pod is already running, under the previous agent's rules
	}

	if err := p.gate.admit(pod); err != nil {
		return cni.Errorf(cni.CodeTryAgain, "%v", err)
	}

	if open, _ := p.gate.stateOf(pod.PodNamespace); open && p.gated() {
		return p.release(ctx, attachmentOf(pod))
	}

	limited, cancel := context.WithTimeout(ctx, policyTimeout)
	defer cancel()
	if err := p.awaitPolicies(limited, pod.PodNamespace); err != nil {
		return cni.Errorf(cni.CodeTryAgain, "cannot confirm that the pod's NetworkPolicies are up to date: %v", err)
	}
	if err := p.enforcer.Wait(limited, attachmentOf(pod)); err != nil {
		return cni.Errorf(cni.CodeTryAgain, "%v; see the agent's warnings", err)
	}
	return nil
}

// awaitPolicies returns nil once the source works and has delivered the policies of a namespace.
//
// A watch that is cut off looks healthy for a while, so an unknown namespace may be new and have policies. It may also
// not exist, as for a static pod. Only the API server can tell, so we ask it.
func (p *policies) awaitPolicies(ctx context.Context, namespace string) error {
	isUnknown := func() bool {
		_, unknown := p.gate.stateOf(namespace)
		return unknown
	}
	if err := p.awaitSource(ctx); err != nil || !isUnknown() {
		return err
	}

	var list networkingv1.NetworkPolicyList
	path := []string{"apis/networking.k8s.io/v1/namespaces", namespace, "networkpolicies"}
	if err := (&lookup{policies: p}).get(ctx, path, url.Values{"limit": {"1"}}, &list); err != nil {
		return fmt.Errorf("ask the API server about the unknown namespace %s: %w", namespace, err)
	}

	for len(list.Items) > 0 && isUnknown() {
		if !wait.Sleep(ctx, pollInterval) {
			return fmt.Errorf("the agent has not received the policies of the namespace %s yet", namespace)
		}
	}
	return nil
}

// awaitSource shortens the back-off of a failed source, and returns its error unless it recovers in time.
func (p *policies) awaitSource(ctx context.Context) error {
	p.waiting.Add(1)
	defer p.waiting.Add(-1)

	ctx, cancel := context.WithTimeout(ctx, sourceTimeout)
	defer cancel()
	for {
		err := loadError(&p.sourceErr)
		if err == nil || !wait.Sleep(ctx, pollInterval) {
			return err
		}
	}
}

// release keeps a pod without policies from inheriting the rules of its IPs' previous owner.
func (p *policies) release(ctx context.Context, pod policy.Attachment) error {
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	if p.enforcer.Rules() != nil && p.enforcer.Wait(ctx, pod) == nil {
		return nil
	}
	return p.gate.release(pod)
}

func (p *policies) podRemoved(context.Context, server.Attachment) error {
	wait.Notify(p.gate.podsChanged)
	return nil
}
