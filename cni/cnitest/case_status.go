package cnitest

import (
	"fmt"

	"github.com/cnikit/cnikit/cni"
)

func statusIsReady(p *caseEnv) {
	first := p.recordAnswer(p.status()) // a runtime waits for it before the first ADD
	p.attached()
	p.mustSucceed(first, "STATUS on a fresh node whose first ADD then succeeds")
	p.mustSucceed(p.recordAnswer(p.status()), "STATUS after a successful ADD")
}

func statusSilent(p *caseEnv) { p.expectSilent(p.status()) }

func statusEnvironment(p *caseEnv) {
	p.needSuccess(p.status())
	p.expectOptional("CNI_PATH", p.request(cni.CommandStatus, nil))
}

func statusDelegateMissing(p *caseEnv) {
	p.needSuccess(p.status())
	p.emptyPath()
	p.expectFailure(fmt.Sprintf("STATUS while ADD fails because CNI_PATH has no plugin %q", p.delegates()[0]),
		p.request(cni.CommandStatus, nil))
}

// statusExhausted accepts both answers: the specification recommends an error, but
// Kubernetes then evicts the pods of the node.
func statusExhausted(p *caseEnv) {
	a := p.exhaust()
	got := p.needAnswer(p.status())
	if got.exit == 0 {
		p.note("STATUS succeeds while no address is left. The specification recommends an error; " +
			"under Kubernetes success is better, because the pods of a node whose STATUS fails are not restarted, " +
			"and are evicted after five minutes.")
		p.skip("STATUS does not fail when the range is full")
	}
	p.note("STATUS fails while no address is left, as the specification recommends. " +
		"Kubernetes then marks the node NotReady: no pod is restarted there, and after five minutes all are evicted. " +
		"To avoid that, offer an option that makes STATUS succeed and log a warning.")

	p.needSuccess(p.del(a))
	b := p.container()
	p.needAdd(b) // fails if freed addresses are quarantined
	p.needSuccess(p.del(b))
	if got := p.status(); got.exit != 0 {
		p.claimFailure(got)
		p.broken("STATUS once %s is free and ADD succeeds again: %s", p.exhaustedAddress(), got)
	}
}

// statusCode makes STATUS fail, by exhausting the IPs or else hiding the delegate, and checks the error code.
func statusCode(p *caseEnv) {
	got := reply{}
	if p.unmet("range") == "" {
		p.exhaust()
		got = p.status()
	}
	if got.exit == 0 && len(p.delegates()) > 0 {
		p.emptyPath()
		got = p.status()
	}
	if got.exit == 0 {
		p.skip("needs a STATUS that fails, and none could be provoked")
	}

	code, _, ok := got.failure()
	unavailable := code == 50 || code == 51 // not available, limited connectivity
	if !ok || !unavailable {
		p.claimFailure(got)
		p.broken("STATUS: %s", got)
	}
}

func statusNotBinding(p *caseEnv) {
	a := p.exhaust()
	if got := p.status(); got.exit == 0 {
		p.skip("needs a STATUS that fails; see status/exhausted")
	}

	p.mustSucceed(p.del(a), "DEL after a STATUS that failed")
	p.mustSucceed(p.add(p.container()), "ADD when there is an address again, after a STATUS that failed")
}
