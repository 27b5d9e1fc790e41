package nodeagent

import (
	"context"
	"errors"
	"flag"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/overlay/kube"
	"github.com/cnikit/cnikit/overlay/metrics"
	"github.com/cnikit/cnikit/overlay/policy"
	policykube "github.com/cnikit/cnikit/overlay/policy/kube"
)

// These are the times for which an ADD waits for the rules of its pod.
const (
	policyPatience = 20 * time.Second
	openPatience   = 300 * time.Millisecond // in a namespace without policies; then the pod starts all the same
)

func policyFeature() feature {
	var on, ownNode bool
	var routers namespaces
	return feature{
		flags: func(f *flag.FlagSet) {
			f.BoolVar(&on, "network-policy", false, "source kube: enforce NetworkPolicies, from the first packet of a pod; needs the rights list and watch on pods, namespaces and networkpolicies")
			f.BoolVar(&ownNode, "network-policy-own-node", false, "with -network-policy: policies for egress also hold for connections from a pod to its own node")
			f.Var(&routers, "network-policy-routers", "`namespaces`, with commas, whose pods route for others: they may send from any address, and so bypass all policies (default: none)")
		},
		complete: func(o *options) error {
			if on && o.source == sourceFile {
				return errors.New("-network-policy: policies come from the Kubernetes API; use -source kube, or leave it out")
			}
			if on {
				o.serve = append(o.serve, serveGate)
			}
			return nil
		},
		start: func(a *agent) (hooks, error) {
			if !on {
				return hooks{name: "policies", run: a.removeOldPolicies}, nil
			}
			return startPolicies(a, ownNode, routers)
		},
		check: func(context.Context, options) []error {
			if !on {
				return nil
			}
			return flatten(errors.Join(policy.CheckKernel(), policy.CheckBridges()))
		},
		uninstall: removePolicies,
	}
}

func removePolicies(ctx context.Context, o options) error {
	return errors.Join(policy.Cleanup(ctx, policy.Config{Network: o.network, Bridge: o.bridge}), removeGate(o))
}

// removeOldPolicies removes the rules of an earlier agent, which would isolate the next pods with the same addresses.
func (a *agent) removeOldPolicies(ctx context.Context) error {
	if err := removePolicies(ctx, a.opts); err != nil {
		a.log.Warn("rules of an earlier agent with -network-policy may remain", "error", err)
	}
	return nil
}

// policies enforces NetworkPolicies. Its faults are warnings: the rules in the kernel continue to work.
type policies struct {
	agent    *agent
	enforcer *policy.Enforcer
	gate     *gate
	trouble  error // of the source; guarded by agent.updating
	peers    policyPeers
}

func startPolicies(a *agent, ownNode bool, routers namespaces) (_ hooks, err error) {
	p := &policies{agent: a}
	config := policy.Config{Node: a.opts.node, Network: a.opts.network, Bridge: a.opts.bridge, OwnNode: ownNode, Log: a.log}
	if p.enforcer, err = policy.New(config); err != nil {
		return hooks{}, err
	}
	p.gate = newGate(a, p.enforcer, routers)
	return hooks{
		optional: func() bool { return a.opts.gated() && p.gate.idle() }, files: p.gate.files(), reported: func(report) { nudge(p.gate.reported) },
		name: "policies", targets: p.enforcer.Targets(), run: p.run, plan: p.plan, podAdded: p.podAdded, podRemoved: p.podRemoved, warnings: p.warnings,
		collectors: []metrics.Collector{
			metrics.Func("cnikit_policy_listed", "Whether the lists of Pods, Namespaces and NetworkPolicies that the rules need are complete.",
				func(add metrics.Add) { add.If(p.enforcer.Rules() != nil && !p.peers.missing.Load()) }),
		},
	}, nil
}

// follow runs the source.
func (p *policies) follow(ctx context.Context, sink policy.Sink, onError func(error), peers *policyPeers) error {
	config, err := kube.Config(p.agent.opts.kubeconfig)
	if err != nil {
		return err
	}
	source, err := policykube.New(config, p.agent.policyOptions(onError, peers))
	if err != nil {
		return err
	}
	return source.Run(ctx, sink)
}

// run starts the source after the recorded pods are attached. Otherwise the first update could release a pod whose address is not in
// the API yet.
func (p *policies) run(ctx context.Context) error {
	select {
	case <-p.agent.restored:
	case <-ctx.Done():
		return nil
	}
	p.gate.start(ctx)
	ctx, cancel := context.WithCancel(ctx)
	watched := make(chan error)
	watch := func(run func(context.Context) error) {
		err := run(ctx)
		cancel()
		watched <- err
	}
	go watch(func(ctx context.Context) error { return p.enforcer.Watch(ctx, p.agent.engine.Trigger) })
	go watch(p.gate.run)
	go watch(func(ctx context.Context) error {
		p.enforcer.WatchProblems(ctx, p.agent.refresh)
		return nil
	})
	err := p.follow(ctx, p.gate.sink(), p.agent.warnOf(&p.trouble), &p.peers)
	cancel()
	return errors.Join(err, <-watched, <-watched, <-watched)
}

// plan returns when the source has delivered all objects, or has failed.
func (p *policies) plan(ctx context.Context) error {
	if err := p.gate.attach(ctx); err != nil {
		return err
	}
	var following sync.WaitGroup
	defer following.Wait()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	following.Go(func() { fail(p.follow(ctx, p.enforcer.Sink(), fail, nil)) })
	for p.enforcer.Rules() == nil {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(lookInterval):
		}
	}
	return nil
}

func policyAttachment(pod server.Attachment) policy.Attachment {
	a := policy.Attachment{ID: pod.ContainerID + "/" + pod.IfName, Namespace: pod.PodNamespace, Name: pod.PodName, UID: pod.PodUID}
	for _, p := range pod.Addresses {
		a.Addresses = append(a.Addresses, p.Addr())
	}
	return a
}

func (p *policies) podAdded(ctx context.Context, pod server.Attachment) error {
	select {
	case <-p.agent.restored:
	default:
		return nil // the pod runs already, under the rules of the earlier agent
	}
	if err := p.gate.admit(ctx, pod.Link); err != nil {
		return cni.Errorf(cni.CodeTryAgain, "%v", err)
	}
	if p.agent.opts.gated() && p.gate.isOpen(pod.PodNamespace) {
		return p.release(ctx, policyAttachment(pod))
	}
	p.agent.updating.Lock()
	trouble := p.trouble
	p.agent.updating.Unlock()
	if trouble != nil {
		return cni.Errorf(cni.CodeTryAgain, "the NetworkPolicies of the pod may have changed: %v", trouble)
	}
	wait, cancel := context.WithTimeout(ctx, policyPatience)
	defer cancel()
	if err := p.enforcer.Wait(wait, policyAttachment(pod)); err != nil {
		return cni.Errorf(cni.CodeTryAgain, "%v; see the warnings of the agent", err)
	}
	return p.gate.admit(ctx, pod.Link) // the first list of policies may have come meanwhile
}

// release frees the addresses of a pod without policies from the rules for their earlier owner.
func (p *policies) release(ctx context.Context, pod policy.Attachment) error {
	ctx, cancel := context.WithTimeout(ctx, openPatience)
	defer cancel()
	if p.enforcer.Rules() != nil && p.enforcer.Wait(ctx, pod) == nil {
		return nil
	}
	return p.gate.release(pod)
}

func (p *policies) podRemoved(context.Context, server.Attachment) error {
	p.gate.trigger()
	return nil
}

func (p *policies) warnings() (found []string) {
	faults := append(flatten(p.trouble), flatten(p.peers.trouble)...)
	for _, t := range p.agent.engine.Status().Targets {
		if t.Name == p.enforcer.Targets()[0].Name() && len(t.Failing) > 0 {
			faults = append(faults, t.Failing[0].Err)
		}
	}
	for _, err := range faults {
		found = append(found, "the rules for NetworkPolicies are not up to date: "+err.Error())
	}
	if _, err := net.InterfaceByName("kube-ipvs0"); err == nil {
		found = append(found, "connections through Services bypass the NetworkPolicies of this node, because kube-proxy uses IPVS; use its mode nftables or iptables")
	}
	return slices.Concat(found, p.gate.warnings(), texts(p.enforcer.Problems()))
}
