package cnitest

import (
	"strings"

	"github.com/cnikit/cnikit/cni"
)

func gcSucceeds(p *caseEnv) {
	if got := p.recordAnswer(p.gc()); !got.succeeded() {
		p.claimFailure(got)
		p.fault("GC on a fresh node: %s", got)
	}
	p.expectSuccess("GC with the only attachment in the list", p.gcRequest(p.attached()))
	p.expectSuccess("GC with an attachment that is not in the list", p.gcRequest())
}

func gcSilent(p *caseEnv) {
	valid := p.bystander()
	p.attached() // a stale attachment for GC to remove
	p.expectSilent(p.gc(valid))
}

// gcKeepsValid checks that GC takes nothing from the attachments in its list, even when another one is stale.
func gcKeepsValid(p *caseEnv) {
	a := p.attached()
	alone := p.snapshot(a)
	if p.target.Single {
		p.needSuccess(p.gc(a))
		p.mustNotDiffer(p.settledDiff(alone, a), "GC changes the state although the attachment is valid (- removed)")
		return
	}

	b := p.attached()
	before := p.snapshot(a, b)

	p.needSuccess(p.gc(a, b))
	p.mustNotDiffer(p.settledDiff(before, a, b),
		"GC changes the state although all attachments are listed as valid (- removed)")

	p.needSuccess(p.gc(b)) // a is stale, b must not be affected
	gone := p.await(func() string {
		// Of the removed objects, count only those that b's ADD created.
		return commonLines(p.removedSince(before, a, b), strings.ReplaceAll(alone.Diff(before), "+ ", "- "))
	})
	p.mustNotDiffer(gone, "GC with one of two attachments listed as valid removes state from the valid one")
	if got := p.check(b); b.version >= "0.4.0" && !got.succeeded() && p.usualCheckWorks() {
		p.broken("after GC with one of two attachments in the list, CHECK of the listed one: %s", got)
	}

	if p.inventory(a.ns).links[a.ifname] == nil {
		p.note("GC deletes the interface of a container that is not in the list, and whose namespace exists. " +
			"The specification permits it; a runtime that leaves a running container out of the list disconnects it.")
	}
}

// gcOtherNetwork calls GC for a network with another name, which has no attachments.
func gcOtherNetwork(p *caseEnv) {
	a := p.attached()
	before := p.snapshot(a)

	r := p.gcRequest()
	r.config["name"] = "another-" + p.net.name
	p.needSuccess(p.do(r))
	p.mustNotDiffer(p.lostSince(before, a),
		"GC of the network %v with an empty list removes state from an attachment of the network %s",
		r.config["name"], p.net.name)
}

func gcTagKey(p *caseEnv) {
	a := p.attached()
	before := p.snapshot(a)

	for _, key := range []string{"cni.dev/valid-attachments", "cni.dev/attachments"} {
		r := p.request(cni.CommandGC, nil)
		r.config[key] = p.gcRequest(a).config[key]
		p.mustSucceed(p.do(r), "GC with %q alone", key)
		p.mustNotDiffer(p.settledDiff(before, a), "GC with %q alone, which lists the only attachment, removes", key)
	}
}

func gcRemovesStale(p *caseEnv) {
	a := p.container()
	bystander, before := p.baselineOutside(a)
	p.needAdd(a)
	p.removeNetns(a)
	p.needOutside(before, a, bystander)

	p.needSuccess(p.gc(bystander))
	p.nothingLeft("after ADD, deletion of the namespace, and GC", before, a, bystander)
}

// addAfterGC exhausts the pool, removes one container's namespace, runs GC with the valid attachments, and returns the
// reply to the next ADD.
func (p *caseEnv) addAfterGC(valid ...*attachment) reply {
	p.removeNetns(p.exhaust())
	p.needSuccess(p.gc(valid...))
	return p.add(p.container())
}

func gcFreesAddresses(p *caseEnv) {
	p.mustSucceed(p.addAfterGC(p.container()), // the list contains another container
		"ADD after a successful GC should have freed %s from a stale attachment",
		p.exhaustedAddress())
}

func gcEmptyList(p *caseEnv) {
	if p.addAfterGC().succeeded() {
		return
	}

	// Blame the empty list only if GC frees the address when the list is not empty.
	p.needSuccess(p.gc(p.container()))
	if got := p.add(p.container()); !got.succeeded() {
		p.blocked("needs a GC that frees addresses", "gc/frees-addresses")
	}
	p.broken(`GC with "cni.dev/valid-attachments": [] frees nothing, although it does with a non-empty list`)
}
