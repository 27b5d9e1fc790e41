package cnitest

import (
	"fmt"
	"strings"

	"github.com/cnikit/cnikit/cni"
)

// A networkFault is a finding behind one network. It counts unless a simpler case has a finding too.
type networkFault struct {
	text    string
	simpler []string
}

// A networkTrial runs a chained plugin behind one network.
type networkTrial struct {
	*caseEnv
	network podNetwork
	found   []networkFault
}

// chainingNetworks runs ADD, CHECK and DEL behind each of the podNetworks.
func chainingNetworks(p *caseEnv) {
	if p.net.index > 0 {
		p.skip("the plugin may depend on the earlier ones in its list; test it alone to put it behind other networks")
	}

	var found []networkFault
	accepted := false
	for _, network := range podNetworks() {
		trial := networkTrial{caseEnv: p, network: network}
		accepted = trial.run() || accepted
		found = append(found, trial.found...)
	}

	for _, f := range found {
		if !p.hasFinding(f.simpler...) {
			p.fault("%s", f.text)
		}
	}

	switch {
	case len(p.faults) > 0:
	case len(found) > 0:
		p.skipIfReported(abort{reason: found[0].text}, found[0].simpler...)
	case !accepted:
		p.needUsualAdd()
		p.skip("the plugin refuses all of these networks")
	}
}

// run reports whether the plugin accepts the network.
func (t *networkTrial) run() (accepted bool) {
	a, before := t.cycle()
	if a == nil {
		return false
	}

	if len(t.found) == 0 && a.version >= "0.4.0" { // other cases judge what a DEL without prevResult leaves
		t.judgeLeftovers(a, before)
	}
	return true
}

// judgeLeftovers reports a leak, unless the plugin leaks behind any network.
func (t *networkTrial) judgeLeftovers(a *attachment, before State) {
	if len(t.describeLeftovers(before, a, t.snapshot(a))) == 0 || t.hasFinding("del/leaves-nothing") {
		return
	}

	// The first pod may leave objects that all pods share, such as a table for its IP family.
	a, before = t.cycle()
	if a != nil {
		for _, left := range t.leftovers(before, a, a) {
			t.report("after ADD and DEL, " + left)
		}
	}
}

// cycle adds, checks and deletes a new container. It returns the container and the state before its ADD, or nil if
// ADD did not succeed.
func (t *networkTrial) cycle() (*attachment, State) {
	a := t.container()
	if v := t.network.version; v != "" && t.unsupportedVersion(v) == "" {
		a.version = v
	}
	if err := t.attachTo(t.network, a); err != nil { // as without IPv6
		t.noteUntested("the plugin is not tested behind %s, which this machine cannot imitate: %v", t.network.name, err)
		return nil, nil
	}
	before := t.snapshot(a)

	got := t.needAnswer(t.add(a))
	if !got.succeeded() {
		t.judgeRefusal(a, got)
		return nil, nil
	}
	t.judgeResult(a, got)

	if a.version < "0.4.0" { // it has no CHECK, and runtimes keep no result for DEL
		t.mustWork(t.withoutPrevious(a), "del/no-previous-result", "results/"+a.version)
	} else {
		t.mustWork(t.request(cni.CommandCheck, a), "protocol/result")
		t.mustWork(t.request(cni.CommandDel, a))
	}
	return a, before
}

// judgeRefusal accepts any error that is not a crash, also from the DEL that a runtime sends afterward.
func (t *networkTrial) judgeRefusal(a *attachment, add reply) {
	if add.crashed() {
		t.report("ADD crashes: "+add.String(), "protocol/result", "protocol/error", "results/"+a.version)
	} else {
		t.noteUntested("the plugin refuses to run behind %s: %s", t.network.name, shortened(add.errorText()))
	}

	if del := t.needAnswer(t.do(t.withoutPrevious(a))); del.crashed() {
		t.report("DEL after the failed ADD crashes: "+del.String(), "del/never-added")
	}
}

// noteUntested is silent about macvlan. A sound plugin may need the node's end, and authors' tests fail on any note.
func (t *networkTrial) noteUntested(format string, args ...any) {
	if !t.network.macvlan {
		t.note(format, args...)
	}
}

func (t *networkTrial) judgeResult(a *attachment, add reply) {
	if a.parsed == nil {
		t.report(fmt.Sprintf("the result is invalid: %v: %s", a.parseErr, add), "protocol/result", "results/"+a.version)
	} else if lost := t.lostFromPrevious(a); lost != "" {
		t.report(lost, "chaining/keeps-previous", "results/"+a.version)
	}
}

func (t *networkTrial) mustWork(r *request, simpler ...string) {
	if got := t.needAnswer(t.do(r)); !got.succeeded() {
		t.report(got.command+" fails after a successful ADD: "+got.String(), append(simpler, basicCase(got.command))...)
	}
}

func (t *networkTrial) report(text string, simpler ...string) {
	t.found = append(t.found, networkFault{"behind " + t.network.name + ": " + text, simpler})
}

// crashed includes a panic that the plugin has turned into an error. CNI has no error code for that.
func (r reply) crashed() bool {
	return !r.wellFormed() || strings.Contains(r.errorText(), "panic: ")
}
