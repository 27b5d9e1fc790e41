package status

import (
	"errors"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/reconcile"
)

// Probes answer the kubelet. They take no lock of the agent, so that they answer while a round hangs.
//
// There are two kinds of readiness. The node's is lenient, because Kubernetes evicts the pods of a Node that is not
// ready. The agent's is strict, because it is all that keeps a broken upgrade from the next node.
type Probes struct {
	Reporter *Reporter
	Calls    *Calls
	Engine   *reconcile.Engine
	Mounts   host.Mounts // with the agent's files, as they were at its start
	Fail     func(error) // stops the agent

	logReplaced sync.Once
	wasReady    atomic.Bool // Ready has passed
}

// Health fails if a restart would help.
func (p *Probes) Health() error {
	if err := p.Mounts.Replaced(); err != nil {
		p.logReplaced.Do(func() {
			p.Reporter.Log.Error("the liveness probe fails", "reason", err, "code", codes.DirectoryReplaced)
		})
		return err
	}
	if err := p.Calls.Health(); err != nil {
		return err
	}
	return Health(p.Engine.Status())
}

// Ready fails unless pods can be attached, and this agent has reconciled the node.
func (p *Probes) Ready() error {
	err := p.checkReady()
	if err == nil {
		p.wasReady.Store(true)
	}

	// The kubelet sends no liveness probe until this one has passed as the startup probe.
	if !p.wasReady.Load() {
		if replaced := p.Mounts.Replaced(); replaced != nil {
			p.Fail(replaced)
		}
	}
	return err
}

func (p *Probes) checkReady() error {
	switch r, _ := p.Reporter.Last(); {
	case !r.Ready:
		return errors.New(r.Reason)
	case r.Inherited:
		const reason = "pods can still be attached, but this agent has not reconciled the node yet"
		return errors.New(strings.Join(append([]string{reason}, r.Blockers...), "; "))
	case p.Reporter.Path != "": // ADD reads the file, which lags behind the report
		return errors.Join(p.Health(), Ready(p.Reporter.Path))
	}
	return p.Health()
}
