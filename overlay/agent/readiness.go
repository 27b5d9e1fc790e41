package agent

import (
	"errors"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// There are two kinds of readiness. The node's is lenient, because Kubernetes evicts the pods of a Node that is not
// ready. The agent's is strict, because it is all that keeps a broken upgrade from the next node. The probes take no
// lock of the agent, so that they answer while a round hangs.

func (a *agent) health() error { return status.Health(a.network.Engine.Status()) }

func (a *agent) readiness() error {
	switch r := a.lastReport(); {
	case !r.Ready:
		return errors.New(r.Reason)
	case r.Inherited:
		const reason = "pods can still be attached, but this agent has not reconciled the node yet"
		return errors.New(strings.Join(append([]string{reason}, r.Blockers...), "; "))
	case a.opts.StatusFile != "": // ADD goes by the file, which follows the report
		return errors.Join(a.health(), status.Ready(a.opts.StatusFile))
	}
	return a.health()
}

func (a *agent) strictReadiness() error {
	if err := a.readiness(); err != nil {
		return err
	}
	if blockers := a.lastReport().Blockers; len(blockers) > 0 {
		return errors.New(strings.Join(blockers, "; "))
	}
	return nil
}

func (a *agent) lastReport() status.Report {
	r, _ := a.reporter.Last()
	return r
}

// blockers returns the reasons why the strict probe fails on a ready node.
func (a *agent) blockers(r *status.Report) reconcile.Findings {
	switch {
	case !r.Ready:
		return nil
	case r.Inherited && a.summary().Self == nil:
		if reasons := a.known().MissingNodeReasons(); len(reasons) > 0 { // empty during a normal start
			return reasons
		}
	case r.Stale: // ends for good with the first list of nodes
		const reason = "this agent has not received the nodes yet"
		return text.Lines(codeNodesNotReceived, "", strings.Join(append([]string{reason}, r.Source...), ": "))
	}
	found := slices.Clone(a.hostBlockers)
	for _, h := range a.hooks {
		found = append(found, h.lines(codeRolloutBlocked, h.Blockers)...)
	}
	return found
}

// findHostBlockers returns the faults that fail an ADD, or that would on a node without the files of an earlier agent.
func (a *agent) findHostBlockers(known status.Facts, links []netif.Link) reconcile.Findings {
	found := append(a.files.Blockers(), known.Failures()...)
	if a.needsNotices() {
		found = append(found, a.faults.Of(servePart)...)
	}
	if link, ok := host.Named(links, a.files.UsedBridge()); ok && !strings.HasPrefix(link.Alias, bridge.Mark) {
		found = append(found, a.bridgeFindings(a.pods.Obstacles())...)
	}
	return found
}
