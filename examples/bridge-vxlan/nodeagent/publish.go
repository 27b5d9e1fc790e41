package nodeagent

import (
	"context"
	"errors"
	"flag"

	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/overlay/kube"
	policykube "github.com/cnikit/cnikit/overlay/policy/kube"
)

// publishFeature announces the addresses of starting pods to the policies of other nodes.
func publishFeature() feature {
	var (
		on    bool
		flags *flag.FlagSet
	)
	return feature{
		flags: func(f *flag.FlagSet) {
			flags = f
			f.BoolVar(&on, "network-policy-publish", false, "with -network-policy: publish the addresses of a starting pod before the kubelet does; needs the right patch on pods/status")
		},
		complete: func(*options) error {
			if on && flags.Lookup("network-policy").Value.String() != "true" {
				return errors.New("-network-policy-publish: only policies need the addresses; give -network-policy as well, or leave it out")
			}
			return nil
		},
		start: func(a *agent) (hooks, error) {
			if !on {
				return hooks{}, nil
			}
			return startPublishing(a)
		},
	}
}

// publishing passes notices to the publisher. Its faults are warnings, and never fail an ADD.
type publishing struct {
	agent   *agent
	trouble error // guarded by agent.updating
}

func startPublishing(a *agent) (hooks, error) {
	config, err := kube.Config(a.opts.kubeconfig)
	if err != nil {
		return hooks{}, err
	}
	if a.publisher, err = policykube.NewPublisher(config); err != nil {
		return hooks{}, err
	}
	p := &publishing{agent: a}
	return hooks{name: "publisher", run: p.run, podAdded: p.podAdded, podRemoved: p.podRemoved, warnings: p.warnings}, nil
}

func (p *publishing) run(ctx context.Context) error {
	return p.agent.publisher.Run(ctx, p.agent.warnOf(&p.trouble))
}

func (p *publishing) podAdded(_ context.Context, pod server.Attachment) error {
	p.agent.publisher.Attach(policyAttachment(pod))
	return nil
}

func (p *publishing) podRemoved(_ context.Context, pod server.Attachment) error {
	p.agent.publisher.Detach(policyAttachment(pod).ID)
	return nil
}

func (p *publishing) warnings() []string { return texts(flatten(p.trouble)) }
