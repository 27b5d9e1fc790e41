package cnitest

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
)

// A failure may skip a case only if another case reports it, so that one fault gives one finding, and never none.

// basicCase returns the ID of the case that tests a command under normal conditions.
func basicCase(command string) string {
	return map[cni.Command]string{
		cni.CommandAdd: "protocol/result", cni.CommandDel: "del/succeeds", cni.CommandCheck: "check/after-add",
		cni.CommandStatus: "status/ready", cni.CommandGC: "gc/succeeds", cni.CommandVersion: "version/answer",
	}[cni.Command(command)]
}

// waiting is a context key that marks a case as waiting for another's outcome. It keeps cases from running each other
// in a cycle.
type waiting string

// skipIfReported ends the case if one of the other cases has a finding; it runs them if necessary. If Options.Run
// leaves that case out, the report would not show the finding, so this case fails to run.
func (p *caseEnv) skipIfReported(end abort, others ...string) {
	ctx := context.WithValue(p.ctx, waiting(p.id), true)
	omitted := ""
	for _, c := range allCases() {
		if !slices.Contains(others, c.ID()) || !c.suits(p.target.Profile) || ctx.Value(waiting(c.ID())) != nil {
			continue
		}
		if o := p.outcomeOf(ctx, c); o.Verdict == Kept || o.Verdict == Skipped || o.Inherited {
			continue
		}

		if !slices.Contains(p.omitted, c.ID()) {
			panic(abort{verdict: Skipped, reason: end.reason + "; see " + c.ID(), call: end.call})
		}
		omitted = cmp.Or(omitted, c.ID())
	}

	if omitted != "" {
		reason := end.reason + "; see " + omitted + ", which this run skips"
		panic(abort{verdict: FailedToRun, reason: reason, call: end.call})
	}
}

// outcomeOf returns the outcome of another case; it runs that case if necessary.
func (p *caseEnv) outcomeOf(ctx context.Context, other suiteCase) Outcome {
	if _, known := p.outcomes.Load(other.ID()); !known {
		p.freeDevice()
	}
	return p.runCase(ctx, other)
}

// hasFinding reports whether one of the other cases has a finding; it runs them if necessary.
func (p *caseEnv) hasFinding(others ...string) bool {
	return catchAbort(func() { p.skipIfReported(abort{}, others...) }) != nil
}

// claimFailure must precede a finding about a failed call. It ends the case if a simpler one reports the same failure,
// because this case's rule and advice would then be beside the point.
func (p *caseEnv) claimFailure(got reply) {
	if got.succeeded() {
		return
	}

	simpler := []string{basicCase(got.command)}
	if got.command == string(cni.CommandDel) { // many cases pass through these situations
		simpler = append(simpler, "del/no-previous-result", "del/repeated", "del/never-added", "del/no-namespace")
	}

	for _, id := range simpler {
		if id == p.id {
			break
		}
		if p.failsAlike(id, got) {
			p.skipIfReported(neededCall(got), id)
		}
	}
	p.failures.LoadOrStore(p.id, got)
}

// failsAlike reports whether another case has a finding for the same failure; it runs that case if necessary.
func (p *caseEnv) failsAlike(id string, got reply) bool {
	other, basic := caseByID(id), id == basicCase(got.command)
	switch {
	case other.run == nil, !other.suits(p.target.Profile), p.ctx.Value(waiting(id)) != nil:
		return false
	case other.Strength != Must && caseByID(p.id).Strength == Must: // a warning cannot stand in for an error
		return false
	case !basic && slices.Contains(p.omitted, id):
		return false
	}

	p.outcomeOf(context.WithValue(p.ctx, waiting(p.id), true), other)
	stored, _ := p.failures.Load(id)
	first, _ := stored.(reply)
	if basic {
		return first.what() == got.what() && first.exit == got.exit
	}
	return first.signature() != "" && first.signature() == got.signature()
}

func caseByID(id string) suiteCase {
	for _, c := range allCases() {
		if c.ID() == id {
			return c
		}
	}
	return suiteCase{}
}

// signature returns the plugin's error without the words that have digits, such as IDs, paths and addresses.
func (r reply) signature() string {
	return strings.TrimSpace(regexp.MustCompile(`\S*\d\S*`).ReplaceAllString(r.errorText(), ""))
}

// neededCall returns the end of a case that cannot go on after a failed call.
func neededCall(r reply) abort {
	reason := fmt.Sprintf("needs %s to work, and it failed: %s", r.what(), r)
	return abort{verdict: FailedToRun, reason: reason, call: r.what()}
}

// blocked ends a case whose precondition has failed. Unless one of the other cases reports that, this case does.
func (p *caseEnv) blocked(reason string, others ...string) {
	p.skipIfReported(abort{reason: reason}, others...)
	p.advice = "This step works in simpler cases; remove the cause of its failure here."
	p.broken("%s", reason)
}

// needAnswer ends the case if a setup call timed out.
func (p *caseEnv) needAnswer(r reply) reply {
	if p.recordAnswer(r).timedOut {
		panic(p.hung(r))
	}
	return r
}

// needSuccess ends the case if a setup call failed. others names the cases that test this kind of call, in addition to
// the command's basic case.
func (p *caseEnv) needSuccess(r reply, others ...string) {
	if p.needAnswer(r).succeeded() {
		return
	}

	end := neededCall(r)
	if r.plugin != p.target.Plugin {
		panic(end)
	}

	add := r.command == string(cni.CommandAdd)
	if add && slices.ContainsFunc(p.attachments, func(a *attachment) bool { return a.parsed != nil }) {
		others = append(others, "concurrency/add") // it reports a network that has room for only one
	}
	p.skipIfReported(end, append(others, "protocol/result", basicCase(r.command))...)

	if add && p.reconfigured() {
		p.mayRefuse(r, "the configuration of this case")
	}
	p.claimFailure(r)

	if add && p.target.Single { // a record that one case has left may keep the device in use for all later ones
		first, _ := p.refusals.LoadOrStore(r.signature(), p.id)
		p.blocked(end.reason, fmt.Sprint(first))
	}
	p.blocked(end.reason)
}

// reconfigured reports whether the case has changed the configuration, the delegates or the pool.
func (p *caseEnv) reconfigured() bool {
	same := bytes.Equal(p.config.encode(), p.net.plugin().encode()) && slices.Equal(p.path, p.target.Path)
	return !same || p.deleteOnClose
}

// mayRefuse skips the case if ADD refuses something that a plugin need not support. A crash is not a refusal.
func (p *caseEnv) mayRefuse(got reply, what string) {
	if p.needAnswer(got).succeeded() {
		return
	}

	reason := fmt.Sprintf("needs an ADD that accepts %s: %s", what, got)
	if !got.wellFormed() {
		p.blocked(reason, "protocol/result", "protocol/error")
	}
	p.skip("%s", reason)
}

// needAdd runs ADD for a case that tests another command.
func (p *caseEnv) needAdd(a *attachment) {
	got := p.add(a)
	p.hintPrevResult(got)
	p.needSuccess(got)
	p.needResult(a)
}

func (p *caseEnv) needResult(a *attachment) {
	if a.parsed == nil {
		p.blocked(fmt.Sprintf("needs an ADD with a result that can be read: %v", a.parseErr),
			"protocol/result", "results/"+a.version)
	}
}

// needRepeatedDEL skips the case if the plugin fails on every repeated DEL. Other findings of the case still count.
func (p *caseEnv) needRepeatedDEL() {
	p.skipIfReported(abort{reason: "needs a second DEL of an attachment to work"}, "del/succeeds", "del/repeated")
}
