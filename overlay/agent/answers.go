package agent

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/names"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
)

// answers returns the answers of all features.
func (a *agent) answers() (all []server.Answer) {
	for _, h := range a.hooks {
		all = append(all, h.Answers...)
	}
	return all
}

// checkAnswers refuses the answers of a starting feature that the server would refuse at each of its retries.
func (a *agent) checkAnswers(feature string, answers []server.Answer) error {
	owners := map[string]string{}
	for _, h := range a.hooks {
		for _, answer := range h.Answers {
			owners[answer.Query] = h.node.name
		}
	}

	for i, answer := range answers {
		if answer.Reply == nil {
			return fmt.Errorf("%s: Hooks.Answers[%d] has no function; create it with server.Answering", feature, i)
		}
		if owner, taken := owners[answer.Query]; taken {
			return fmt.Errorf("%s: Hooks.Answers[%d]: the feature %s already answers the query %q; "+
				"give one of the queries another name", feature, i, owner, answer.Query)
		}
		owners[answer.Query] = feature
	}
	return nil
}

// watchAnswers returns answers whose calls are recorded, and which name themselves to a plugin whose time they use up.
// Only the pods that ask depend on an answer, so its role lets a hang restart the agent, but leaves the node ready.
func (n *Node) watchAnswers(answers []server.Answer) []server.Answer {
	watched := slices.Clone(answers)
	for i, answer := range answers {
		hook := status.Hook{Feature: n.name, Name: fmt.Sprintf("Answers[%q]", answer.Query), Role: status.ForAgent}
		watched[i].Reply = func(ctx context.Context, question []byte) ([]byte, error) {
			call := n.agent.calls.Begin(ctx, hook)
			defer func() { call.End(ctx.Err() == nil) }() // A refusal in time also shows that the hook works.
			defer wait.BeginStep(ctx, hook.String())()

			out, err := answer.Reply(ctx, question)
			if err != nil && ctx.Err() != nil {
				return nil, fmt.Errorf("%v: %w", hook, err)
			}
			return out, err
		}
	}
	return watched
}

// linkSocket tells remote.For where the socket is, because a plugin with questions may have no conflist from the agent.
func (a *agent) linkSocket() error {
	if len(a.answers()) == 0 || a.opts.StatusFile == "" {
		return nil
	}

	link := names.SocketLink(a.opts.StatusFile)
	socket := conflist.Socket(a.opts.DataDir, a.opts.Network)
	if target, _ := os.Readlink(link); target == socket {
		return nil
	}

	if err := disk.MakeDir(filepath.Dir(link), 0o755); err != nil {
		return err
	}
	if err := disk.Remove(link); err != nil {
		return err
	}
	return os.Symlink(socket, link)
}
