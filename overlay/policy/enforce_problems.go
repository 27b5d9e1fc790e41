package policy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

// A problem is a finding that keeps its cause for [errors.Is].
type problem struct {
	reconcile.Finding
	cause error
}

func newProblem(code, subject string, cause error, fix string) error {
	return problem{reconcile.Finding{Code: code, Subject: subject, Message: cause.Error(), Fix: fix}, cause}
}

func (p problem) Unwrap() []error { return []error{p.Finding, p.cause} }

// Problems returns the current problems, sorted: the errors of [Policy.Validate] and [ClusterPolicy.Validate] for all
// policies, an error for each policy that fails closed because it exceeds this node's budget, and any reason why denied
// packets are not counted or not logged, or why the requests that IPVS forwards are not checked.
// Each wraps a [reconcile.Finding].
func (e *Enforcer) Problems() (problems []error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.Clone(e.problems)
}

// WatchProblems calls changed when the result of [Enforcer.Problems] has changed, until ctx ends.
// The function may use the enforcer. Run at most one WatchProblems at a time.
func (e *Enforcer) WatchProblems(ctx context.Context, changed func()) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-e.problemsChanged:
			changed()
		}
	}
}

// noteProblems updates the problems after a change of the index.
func (e *Enforcer) noteProblems() {
	if !e.index.problemsStale {
		return
	}
	e.index.problemsStale = false

	problems := slices.Collect(maps.Values(e.index.invalid))
	problems = slices.AppendSeq(problems, maps.Values(e.index.faults))
	for _, r := range e.index.rules.refused {
		problems = append(problems, r.problem())
	}
	if err := e.reportingProblem(); err != nil {
		problems = append(problems, err)
	}
	if e.want.ipvs == ipvsUnchecked {
		problems = append(problems, uncheckedIPVSProblem())
	}

	byText := func(a, b error) int { return cmp.Compare(a.Error(), b.Error()) }
	slices.SortFunc(problems, byText)
	if slices.CompareFunc(problems, e.problems, byText) != 0 {
		e.problems = problems
		wait.Notify(e.problemsChanged)
	}
}

// reportingProblem returns the reason why denied packets are not counted or not logged, or nil.
func (e *Enforcer) reportingProblem() error {
	missing := func(code, what, modules string) error {
		cause := fmt.Errorf("denied packets are not %s: %w", what, errors.ErrUnsupported)
		return newProblem(code, "", cause, "load the modules "+modules+", and restart the agent")
	}

	switch e.want.lacks {
	case lacksCounters:
		return missing(codes.DenialsNotCounted, "counted or logged", "nft_objref and nft_counter")
	case lacksLog:
		return missing(codes.DenialsNotLogged, "logged", "nft_log, nft_limit and nfnetlink_log")
	default:
		return e.unlogged
	}
}
