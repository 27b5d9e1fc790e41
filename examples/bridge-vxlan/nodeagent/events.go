package nodeagent

import (
	"errors"
	"flag"
	"slices"

	"github.com/cnikit/cnikit/overlay/kube"
)

// The reasons of Events. The condition has the first two.
const (
	reasonReady    = "PodNetworkReady"
	reasonNotReady = "PodNetworkNotReady"
	reasonProblem  = "PodNetworkNodeProblem"
	reasonWarning  = "PodNetworkHostWarning"

	readyMessage = "pods can be attached"
)

type eventReason struct{ Reason, Type, Meaning string }

func eventReasons() []eventReason {
	return []eventReason{
		{reasonReady, "Normal", "Pods can be attached, for the first time since the boot or again."},
		{reasonNotReady, "Warning", "Pods cannot be attached; the message has the reason."},
		{reasonProblem, "Warning", "This Node, or one of its Pod CIDRs, is invalid or has lost a conflict with another Node."},
		{reasonWarning, "Warning", "This host has a fault that may cost packets, and that the agent cannot repair."},
	}
}

// kubeFeature reports the state of the node to the API server.
func kubeFeature() feature {
	k := &kubeReporter{}
	return feature{
		flags: func(f *flag.FlagSet) {
			f.BoolVar(&k.events, "events", false, "source kube: record Events of this Node, which needs the right create on events in the namespace default")
			f.BoolVar(&k.condition, "node-condition", false, "source kube: keep the condition NetworkUnavailable of this Node, which needs the right patch on nodes/status")
		},
		complete: func(o *options) error {
			if (k.events || k.condition) && o.source != sourceKube {
				return errors.New("-events and -node-condition: write to Kubernetes; give -source kube as well, or leave them out")
			}
			return nil
		},
		start: func(a *agent) (hooks, error) {
			if !k.events && !k.condition {
				return hooks{}, nil
			}
			k.agent, k.source = a, a.source.(*kube.Source)
			return hooks{name: "kube", reported: k.reported, warnings: k.warnings}, nil
		},
	}
}

// kubeReporter turns reports into Events and the condition. agent.updating guards it.
type kubeReporter struct {
	events, condition bool

	agent  *agent
	source *kube.Source
	last   []kube.Event // of the last report; nil before the first
}

func (k *kubeReporter) warnings() []string {
	return texts(flatten(errors.Join(k.agent.eventError, k.agent.conditionError)))
}

func (k *kubeReporter) reported(r report) {
	now := k.eventsOf(r)
	if k.condition {
		k.source.SetCondition(kube.Condition{Node: r.Node, Unavailable: !r.Ready, Reason: now[0].Reason, Message: now[0].Message})
	}
	if k.last == nil && k.agent.before != nil { // a restart does not repeat Events
		k.last = k.eventsOf(*k.agent.before)
	}
	for _, e := range now {
		if k.events && !slices.Contains(k.last, e) {
			k.source.Record(e)
		}
	}
	k.last = now
}

// eventsOf returns an Event for each statement of a report, the readiness first. It omits the
// problems of other nodes and of the API server, which every agent of the cluster would record.
func (k *kubeReporter) eventsOf(r report) (events []kube.Event) {
	add := func(reason string, messages ...string) {
		reasons := eventReasons()
		kind := reasons[slices.IndexFunc(reasons, func(e eventReason) bool { return e.Reason == reason })].Type
		for _, text := range messages {
			events = append(events, kube.Event{Node: r.Node, Warning: kind == "Warning", Reason: reason, Message: text})
		}
	}
	if r.Ready {
		add(reasonReady, readyMessage)
	} else {
		add(reasonNotReady, r.Reason)
	}
	for _, p := range r.Problems {
		if p.Node == r.Node && !r.Stale {
			add(reasonProblem, p.Message)
		}
	}
	own := k.warnings() // an outage would add an Event for each failed write
	add(reasonWarning, slices.DeleteFunc(slices.Clone(r.Warnings), func(text string) bool { return slices.Contains(own, text) })...)
	return events
}
