package nodeagent

import (
	"context"
	"errors"
	"flag"
	"net"
	"path/filepath"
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

// policyPatience is the time for which an ADD waits for the rules of its pod.
const policyPatience = 20 * time.Second

func policyFeature() feature {
	var on bool
	return feature{
		flags: func(f *flag.FlagSet) {
			f.BoolVar(&on, "network-policy", false, "source kube: enforce NetworkPolicies, with -serve=notices from the first packet of a pod; needs the rights list and watch on pods, namespaces and networkpolicies")
		},
		complete: func(o *options) error {
			if on && o.source == sourceFile {
				return errors.New("-network-policy: policies come from the Kubernetes API; use -source kube, or leave it out")
			}
			return nil
		},
		start: func(a *agent) (hooks, error) {
			if !on {
				return hooks{name: "policies", run: a.removeOldPolicies}, nil
			}
			return startPolicies(a)
		},
		check: func(context.Context, options) []error {
			if !on {
				return nil
			}
			return flatten(policy.CheckBridges())
		},
		uninstall: removePolicies,
	}
}

func removePolicies(ctx context.Context, o options) error {
	return policy.Cleanup(ctx, policy.Config{Network: o.network})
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
	trouble  error // of the source; guarded by agent.updating
}

func startPolicies(a *agent) (_ hooks, err error) {
	p := &policies{agent: a}
	if p.enforcer, err = policy.New(policy.Config{Node: a.opts.node, Network: a.opts.network, Bridge: a.opts.bridge, Log: a.log}); err != nil {
		return hooks{}, err
	}
	return hooks{
		name: "policies", targets: p.enforcer.Targets(), run: p.run, plan: p.plan, podAdded: p.podAdded, podRemoved: p.podRemoved, warnings: p.warnings,
		collectors: []metrics.Collector{
			metrics.Func("cnikit_policy_listed", "Whether the first lists of Pods, Namespaces and NetworkPolicies are complete.",
				func(add metrics.Add) { add.If(p.enforcer.Rules() != nil) }),
		},
	}, nil
}

// follow runs the source.
func (p *policies) follow(ctx context.Context, onError func(error)) error {
	config, err := kube.Config(p.agent.opts.kubeconfig)
	if err != nil {
		return err
	}
	source, err := policykube.New(config, policykube.Options{OnError: onError})
	if err != nil {
		return err
	}
	return source.Run(ctx, p.enforcer.Sink())
}

// run starts the source after the recorded pods are attached. Otherwise the first update could release a pod whose address is not in
// the API yet.
func (p *policies) run(ctx context.Context) error {
	select {
	case <-p.agent.restored:
	case <-ctx.Done():
		return nil
	}
	ctx, cancel := context.WithCancel(ctx)
	watched := make(chan error)
	go func() {
		err := p.enforcer.Watch(ctx, p.agent.engine.Trigger)
		cancel()
		watched <- err
	}()
	err := p.follow(ctx, p.agent.warnOf(&p.trouble))
	cancel()
	return errors.Join(err, <-watched)
}

// plan returns when the source has delivered all objects, or has failed.
func (p *policies) plan(ctx context.Context) error {
	records := server.Notices{Dir: filepath.Join(p.agent.opts.remoteDir(), "attachments")}
	pods, _ := records.Attachments() // run omits unreadable records, too
	for _, pod := range slices.DeleteFunc(pods, lostLink) {
		p.attach(pod)
	}
	var following sync.WaitGroup
	defer following.Wait()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	following.Go(func() { fail(p.follow(ctx, fail)) })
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

// attach ignores records from an earlier agent with notices: without the DEL, they would outlast their pods.
func (p *policies) attach(pod server.Attachment) {
	if slices.Contains(p.agent.opts.serve, serveNotices) {
		p.enforcer.Attach(policyAttachment(pod))
	}
}

func (p *policies) podAdded(ctx context.Context, pod server.Attachment) error {
	p.attach(pod)
	select {
	case <-p.agent.restored:
	default:
		return nil // the pod runs already, under the rules of the earlier agent
	}
	p.agent.updating.Lock()
	trouble := p.trouble
	p.agent.updating.Unlock()
	if trouble != nil {
		return cni.Errorf(cni.CodeTryAgain, "the NetworkPolicies of the pod may have changed: %v", trouble)
	}
	ctx, cancel := context.WithTimeout(ctx, policyPatience)
	defer cancel()
	if err := p.enforcer.Wait(ctx, policyAttachment(pod)); err != nil {
		return cni.Errorf(cni.CodeTryAgain, "%v; see the warnings of the agent", err)
	}
	return nil
}

func (p *policies) podRemoved(_ context.Context, pod server.Attachment) error {
	p.enforcer.Detach(policyAttachment(pod).ID)
	return nil
}

func (p *policies) warnings() (found []string) {
	faults := flatten(p.trouble)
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
	return append(found, texts(p.enforcer.Problems())...)
}
