package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

// These limits count from the last progress, so a rollout may take any time in total.
const (
	stallLimit = 2 * time.Minute
	pullLimit  = 15 * time.Minute // while a pod waits for its image without an error
	quietTime  = 20 * time.Second // before the pods are listed, which is expensive in a large cluster
)

// rollout follows one of the chart's DaemonSets. Helm's --wait returns while up to maxUnavailable pods are still not
// ready, and "kubectl rollout status" has only a total timeout and rejects the OnDelete strategy.
type rollout struct {
	job     *job
	context string
	name    string // of the DaemonSet; also the label of its pods
}

// daemonSet and the other API types in this file have only the fields that we read from kubectl's JSON.
type daemonSet struct {
	Metadata struct{ Generation int }
	Spec     struct{ UpdateStrategy struct{ Type string } }
	Status   daemonSetStatus
}

type daemonSetStatus struct {
	Generation int `json:"observedGeneration"`
	Desired    int `json:"desiredNumberScheduled"`
	Scheduled  int `json:"currentNumberScheduled"`
	Updated    int `json:"updatedNumberScheduled"`
	Available  int `json:"numberAvailable"`
}

// await waits for the rollout and reports whether all pods are updated; the OnDelete strategy leaves that to the user.
// If the rollout stalls, the error says why.
func (r rollout) await(ctx context.Context) (updated bool, err error) {
	seen := map[daemonSetStatus]bool{} // a pod that flaps makes no progress
	progressed, active := time.Now(), time.Now()
	for {
		var ds daemonSet
		err := r.get(ctx, &ds, "daemonset", r.name) // retried, because the API server may restart
		if err == nil && ds.Status.Generation >= ds.Metadata.Generation && !seen[ds.Status] {
			seen[ds.Status] = true
			progressed, active = time.Now(), time.Now()
			done := r.report(ds)
			if done {
				return ds.Status.Updated >= ds.Status.Desired, nil
			}
		}

		pause := time.Second
		if time.Since(progressed) >= quietTime {
			pause = 10 * time.Second
			pods, listErr := r.unready(ctx)
			if slices.ContainsFunc(pods, pod.starting) {
				active = time.Now()
			}
			if time.Since(active) >= stallLimit || time.Since(progressed) >= pullLimit {
				stalled := fmt.Errorf("the rollout of %s has made no progress for %v:\n%s",
					r.name, time.Since(progressed).Round(time.Second), r.causes(ctx, pods))
				return false, errors.Join(stalled, err, listErr)
			}
		}

		select {
		case <-ctx.Done():
			return false, ctx.Err()
		case <-time.After(pause):
		}
	}
}

// report prints the progress, and reports whether there is nothing left to wait for.
func (r rollout) report(ds daemonSet) bool {
	s := ds.Status
	fmt.Fprintf(r.job.stdout, "%s: %d of %d nodes updated, %d ready\n", r.name, s.Updated, s.Desired, s.Available)

	if ds.Spec.UpdateStrategy.Type == "OnDelete" && s.Updated < s.Scheduled {
		fmt.Fprintln(r.job.stdout, "updateStrategy is OnDelete: delete the agent's pod on each node to update it, "+
			"then run \"kubectl cnikit test\"")
		return true
	}
	return s.Updated >= s.Desired && s.Available >= s.Desired
}

type pod struct {
	Metadata struct{ Name, DeletionTimestamp string }
	Spec     struct{ NodeName string }
	Status   struct {
		Conditions                               []condition
		InitContainerStatuses, ContainerStatuses []containerStatus
	}
}

type condition struct{ Type, Status string }

type containerStatus struct {
	Name             string
	Ready            bool
	State, LastState struct {
		Running             *struct{}
		Waiting, Terminated struct{ Reason, Message string }
	}
}

// blocker returns the first container that is not ready, or the zero value.
func (p pod) blocker() containerStatus {
	for _, c := range slices.Concat(p.Status.InitContainerStatuses, p.Status.ContainerStatuses) {
		if !c.Ready {
			return c
		}
	}
	return containerStatus{}
}

// starting reports whether the kubelet is preparing a container, which includes the pull of its image.
func (p pod) starting() bool {
	reason := p.blocker().State.Waiting.Reason
	return p.Metadata.DeletionTimestamp == "" && (reason == "PodInitializing" || reason == "ContainerCreating")
}

func (r rollout) unready(ctx context.Context) ([]pod, error) {
	var list struct{ Items []pod }
	err := r.get(ctx, &list, "pods", "--selector=app.kubernetes.io/name="+r.name)
	return slices.DeleteFunc(list.Items, func(p pod) bool {
		return p.Metadata.DeletionTimestamp == "" && slices.Contains(p.Status.Conditions, condition{"Ready", "True"})
	}), err
}

// causes explains the first few unready pods. If there are none, the controller may have failed to create them.
func (r rollout) causes(ctx context.Context, pods []pod) string {
	if len(pods) == 0 {
		return r.show(ctx, "events", "--for=daemonset/"+r.name)
	}

	const maxPods = 3
	var lines []string
	for _, p := range pods[:min(len(pods), maxPods)] {
		lines = append(lines, fmt.Sprintf("pod %s on node %q:", p.Metadata.Name, p.Spec.NodeName))
		for line := range strings.FieldsFuncSeq(r.cause(ctx, p), func(c rune) bool { return c == '\n' }) {
			lines = append(lines, "  "+line)
		}
	}
	if len(pods) > maxPods {
		lines = append(lines, fmt.Sprintf("and %d more", len(pods)-maxPods))
	}
	return strings.Join(lines, "\n")
}

// cause explains why a pod is not ready.
func (r rollout) cause(ctx context.Context, p pod) string {
	name := p.Metadata.Name
	c := p.blocker()
	switch {
	case p.Metadata.DeletionTimestamp != "":
		return "it is still terminating; check that the node is up"
	case c.Name == "" || p.starting():
		return "it is not running; check that the node is up\n" + r.show(ctx, "events", "--for=pod/"+name)
	case c.State.Terminated.Reason != "": // the chart makes the end of the log the termination message
		return c.State.Terminated.Reason + "\n" + c.State.Terminated.Message
	case c.State.Running == nil:
		crash := c.LastState.Terminated
		return strings.Join([]string{c.State.Waiting.Reason, c.State.Waiting.Message, crash.Reason, crash.Message}, "\n")
	}

	// The container is running, so ask the agent what blocks it.
	var status struct{ Blockers []string }
	cmd := r.job.command(ctx, "kubectl", r.args("exec", name, "-c", c.Name, "--", "cnikit-agent", "status", "-json")...)
	cmd.Stdout, cmd.Stderr = nil, nil
	out, _ := cmd.Output() // status also fails if the node is not ready

	err := json.Unmarshal(out, &status)
	if err != nil || len(status.Blockers) == 0 {
		return r.show(ctx, "logs", name, "-c", c.Name, "--tail=15")
	}
	return strings.Join(status.Blockers, "\n")
}

// args returns the arguments of kubectl.
func (r rollout) args(args ...string) []string {
	return append([]string{"--context", r.context, "--namespace", r.job.namespace, "--request-timeout=1m"}, args...)
}

func (r rollout) get(ctx context.Context, into any, kind, which string) error {
	out, err := r.job.output(ctx, "kubectl", r.args("get", kind, which, "--output=json")...)
	if err != nil {
		return err
	}
	return json.Unmarshal([]byte(out), into)
}

// show returns the output of kubectl, or its error.
func (r rollout) show(ctx context.Context, args ...string) string {
	out, err := r.job.output(ctx, "kubectl", r.args(args...)...)
	if err != nil {
		return err.Error()
	}
	return out
}
