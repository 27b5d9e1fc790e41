package nodeagent

import (
	"context"
	"errors"
	"flag"
	"slices"

	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/metrics"
	"github.com/cnikit/cnikit/reconcile"
)

// features returns the optional parts of the agent, each with new variables for its flags.
func features() []feature {
	return []feature{
		probeFeature(), gcFeature(), checkFeature(),
		policyFeature(), publishFeature(),
		kubeFeature(), extensionsFeature(), serveFeature(), // the last removes the directory with the link of extensions
		loopbackFeature(), hostPortsFeature(), firewallFeature(),
	}
}

// A feature is an optional part of the agent. Any function may be nil.
type feature struct {
	flags    func(*flag.FlagSet)  // of run, and of the commands that inherit its flags
	complete func(*options) error // validates the flags, and may set options that the feature needs

	// start must not change the host: plan calls it too, and run calls it before it has the lock. The
	// agent has its source and backend then, but neither tracker nor engine.
	start func(*agent) (hooks, error)

	check func(context.Context, options) []error // returns faults of this host, each with its way out

	uninstallFlags func(*flag.FlagSet)
	uninstall      func(context.Context, options) error // runs after the last pod, even if the feature was off
}

// hooks connect a feature to the agent. A feature that is off returns the zero value.
type hooks struct {
	name       string // for errors
	targets    []reconcile.Target
	collectors []metrics.Collector
	files      map[string]func() // by path: called after a change

	run  func(context.Context) error // until the context ends; an error is a warning, and it runs again
	plan func(context.Context) error // replaces run in the command plan: it only fills the targets

	podAdded, podRemoved, podCheck func(context.Context, server.Attachment) error // see [server.Notices]

	optional func() bool // reports whether pods may start without podAdded; nil: they may not

	problems func() []overlay.Problem // with other nodes; called from any goroutine

	// These run with agent.updating held, so they must not block. agent.refresh causes a call.
	warnings func() []string
	details  func() any   // for the status file, under the name; a returned value must not change later
	reported func(report) // receives each report, also an unchanged one
}

func (o *options) featureFlags(f *flag.FlagSet) {
	o.features = features()
	for _, ft := range o.features {
		if ft.flags != nil {
			ft.flags(f)
		}
	}
}

func (o *options) completeFeatures() error {
	for _, ft := range o.features {
		if ft.complete != nil {
			if err := ft.complete(o); err != nil {
				return err
			}
		}
	}
	return nil
}

func (o *options) uninstallFeatureFlags(f *flag.FlagSet) {
	for _, ft := range features() {
		if ft.uninstallFlags != nil {
			ft.uninstallFlags(f)
		}
		if ft.uninstall != nil {
			o.removals = append(o.removals, ft.uninstall)
		}
	}
}

func (o options) removeFeatures(ctx context.Context) (err error) {
	for _, remove := range o.removals {
		err = errors.Join(err, remove(ctx, o))
	}
	return err
}

func (a *agent) startFeatures() error {
	for _, ft := range a.opts.features {
		if ft.start != nil {
			h, err := ft.start(a)
			if err != nil {
				return err
			}
			a.hooks = append(a.hooks, h)
		}
	}
	return nil
}

func (a *agent) featureWarnings() []string {
	found := a.stalledWarnings()
	for _, h := range a.hooks {
		if h.warnings != nil {
			found = append(found, h.warnings()...)
		}
	}
	return found
}

func (a *agent) featureProblems() (found []overlay.Problem) {
	for _, h := range a.hooks {
		if h.problems != nil {
			found = append(found, h.problems()...)
		}
	}
	return found
}

// shareReport adds the details of the features to a report, and passes it to them.
func (a *agent) shareReport(r *report) {
	r.Problems = append(r.Problems, shorten(a.featureProblems(), &r.Omitted)...)
	r.Features = map[string]any{}
	for _, h := range a.hooks {
		if h.details != nil {
			r.Features[h.name] = h.details()
		}
	}
	for _, h := range a.hooks {
		if h.reported != nil {
			h.reported(*r)
		}
	}
}

// podAdded runs before the first packet of a pod, and for each running pod at the start of the agent.
func (a *agent) podAdded(ctx context.Context, pod server.Attachment) (err error) {
	for _, h := range a.hooks {
		if h.podAdded != nil {
			err = errors.Join(err, h.podAdded(ctx, pod))
		}
	}
	if err == nil {
		a.log.Info("pod attached", "namespace", pod.PodNamespace, "pod", pod.PodName, "container", pod.ContainerID, "link", pod.Link, "addresses", pod.Addresses)
	}
	return err
}

// podRemoved runs after the last packet of a pod.
func (a *agent) podRemoved(ctx context.Context, pod server.Attachment) (err error) {
	for _, h := range slices.Backward(a.hooks) {
		if h.podRemoved != nil {
			err = errors.Join(err, h.podRemoved(ctx, pod))
		}
	}
	if err == nil {
		a.log.Info("pod detached", "namespace", pod.PodNamespace, "pod", pod.PodName, "container", pod.ContainerID, "link", pod.Link)
	}
	return err
}

func (a *agent) podCheck(ctx context.Context, pod server.Attachment) (err error) {
	for _, h := range a.hooks {
		if h.podCheck != nil {
			err = errors.Join(err, h.podCheck(ctx, pod))
		}
	}
	return err
}
