package agent

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/reconcile"
)

// watchHooks returns hooks whose calls are recorded, so that the agent can name a feature that hangs. Pages are left
// out, because a page may stream for as long as its client likes.
func (n *Node) watchHooks(ctx context.Context, h Hooks) Hooks {
	watch := func(name string, role status.Role) watcher {
		return func(do func()) {
			defer n.agent.calls.Begin(ctx, status.Hook{Feature: n.name, Name: name, Role: role}).End(true)
			do()
		}
	}
	inAgent := func(name string) watcher { return watch(name, status.ForAgent) }

	h.PodAdded = n.watchPodHook("PodAdded", status.ForNewPod, h.PodAdded)
	h.PodRemoved = n.watchPodHook("PodRemoved", status.ForRequest, h.PodRemoved)
	h.PodCheck = n.watchPodHook("PodCheck", status.ForRequest, h.PodCheck)
	h.Answers = n.watchAnswers(h.Answers)
	h.Run = watchTask(watch("Run", status.Endless), h.Run)

	h.Optional = watchGetter(inAgent("Optional"), h.Optional)
	h.Findings = watchGetter(inAgent("Findings"), h.Findings)
	h.Details = watchGetter(inAgent("Details"), h.Details)
	h.Problems = watchGetter(inAgent("Problems"), h.Problems)
	h.Tables = watchGetter(watch("Tables", status.ForRequest), h.Tables)

	h.Advertise = watchCallback(inAgent("Advertise"), h.Advertise)
	h.OnRound = watchCallback(inAgent("OnRound"), h.OnRound)
	h.OnChange = watchCallback(inAgent("OnChange"), h.OnChange)
	h.OnStatus = watchCallback2(inAgent("OnStatus"), h.OnStatus)
	h.OnSource = watchCallback2(inAgent("OnSource"), h.OnSource)

	h.Files = watchFiles(inAgent("Files"), h.Files)
	h.Metrics = slices.Clone(h.Metrics)
	for i, m := range h.Metrics {
		h.Metrics[i].Read = watchCallback(watch("Metrics", status.ForRequest), m.Read)
	}
	return h
}

// A watcher records a call of one hook.
type watcher func(call func())

func watchGetter[T any](watch watcher, hook func() T) func() T {
	if hook == nil {
		return nil
	}
	return func() (result T) {
		watch(func() { result = hook() })
		return result
	}
}

func watchTask(watch watcher, hook func(context.Context) error) func(context.Context) error {
	if hook == nil {
		return nil
	}
	return func(ctx context.Context) (err error) {
		watch(func() { err = hook(ctx) })
		return err
	}
}

func watchCallback[A any](watch watcher, hook func(A)) func(A) {
	if hook == nil {
		return nil
	}
	return func(a A) { watch(func() { hook(a) }) }
}

func watchCallback2[A, B any](watch watcher, hook func(A, B)) func(A, B) {
	if hook == nil {
		return nil
	}
	return func(a A, b B) { watch(func() { hook(a, b) }) }
}

func watchFiles(watch watcher, hooks map[string]func()) map[string]func() {
	watched := make(map[string]func(), len(hooks))
	for path, hook := range hooks {
		watched[path] = func() { watch(hook) }
	}
	return watched
}

type podHook = func(context.Context, server.Attachment) error

// watchPodHook also names the feature to the plugin, if the hook uses up the plugin's time.
func (n *Node) watchPodHook(name string, role status.Role, hook podHook) podHook {
	if hook == nil {
		return nil
	}

	step := status.Hook{Feature: n.name, Name: name}.String()
	return func(ctx context.Context, pod server.Attachment) error {
		called := status.Hook{Feature: n.name, Name: name, Role: role}
		if n.agent.restoring.Load() {
			called.Role = status.ForRestore
		}

		succeeded := false
		call := n.agent.calls.Begin(ctx, called)
		defer func() { call.End(succeeded) }()
		defer wait.BeginStep(ctx, step)()

		err := hook(ctx, pod)
		succeeded = err == nil
		if err != nil && ctx.Err() != nil {
			return fmt.Errorf("%s: %w", step, err)
		}
		return err
	}
}

// stuckForAllPods returns the hanging hooks that keep every new pod from starting. With a gate, some pods pass.
func (a *agent) stuckForAllPods() reconcile.Findings {
	switch serve := a.opts.Serve; {
	case serve.Notices:
		return a.calls.StopsPods(status.ForNewPod, status.ForRestore)
	case serve.IPAM:
		return a.calls.StopsPods(status.ForRestore)
	}
	return nil
}

// stuckHooks returns a warning for each slow hook, and a blocker if pods at the gate wait for it in vain.
func (a *agent) stuckHooks() reconcile.Findings {
	found := a.calls.Slow()
	if a.opts.Serve.Gate {
		atGate := a.calls.StopsPods(status.ForNewPod, status.ForRestore)
		found = append(found, status.WithLevel(reconcile.Blocker, atGate...)...)
	}
	return found
}

// checkRestored fails while the plugins wait for the replay of the running pods. A hook that hangs there is reported
// only after a while, and a rollout must not move on meanwhile.
func (a *agent) checkRestored() error {
	if !a.servesNewPods() || !a.restoring.Load() {
		return nil
	}

	const reason = "this agent is still replaying the running pods"
	for _, h := range a.calls.Running() {
		if h.Role == status.ForRestore {
			return fmt.Errorf("%s, in %v", reason, h)
		}
	}
	return errors.New(reason)
}
