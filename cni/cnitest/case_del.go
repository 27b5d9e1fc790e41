package cnitest

import (
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

func delSucceeds(p *caseEnv) {
	got := p.recordAnswer(p.del(p.attached()))
	p.mustSucceed(got, "DEL")
	if strings.TrimSpace(string(got.stdout)) != "" {
		p.fault("DEL prints: %s", got)
	}
}

// baseline is like [caseEnv.bystander], and returns the state after that. If the bystander took a link from the node,
// it is deleted even without Single, because a may need the same link.
func (p *caseEnv) baseline(a *attachment) (bystander *attachment, before State) {
	links := p.nodeLinks()
	bystander = p.attached()
	current := p.nodeLinks()
	moved := slices.DeleteFunc(links, func(line string) bool { return hasLink(current, line) })

	p.makeRoom(bystander)
	if len(moved) > 0 && !p.target.Single {
		p.needSuccess(p.del(bystander))
	}
	p.needReturned(moved)
	p.needReuse()

	p.prepare(a)
	return bystander, p.snapshot(bystander, a)
}

func (p *caseEnv) nodeLinks() (links State) {
	p.must(p.node.withConn(func(c *nl.Conn) (err error) {
		links, _, err = linkState(c)
		return err
	}))
	slices.Sort(links)
	return links
}

// hasLink reports whether links has a link with the same name as the one in the state line.
func hasLink(links State, line string) bool {
	name := strings.Fields(line)[1]
	return slices.ContainsFunc(links, func(other string) bool { return strings.Fields(other)[1] == name })
}

// needReturned ends the case unless the node has the moved links again, with their former names and attributes.
func (p *caseEnv) needReturned(moved State) {
	if len(moved) == 0 {
		return
	}

	diff := p.await(func() string {
		return moved.Diff(slices.DeleteFunc(p.nodeLinks(), func(line string) bool { return !hasLink(moved, line) }))
	})
	if diff == "" {
		return
	}

	if !slices.Contains(p.omitted, afterDelCase) {
		p.needReuse()
	}
	p.skipIfReported(abort{reason: "needs a DEL that returns the link that ADD has moved"}, "del/leaves-nothing")
	p.mustNotDiffer(diff, "ADD moves a link from the node, but DEL does not restore it (- before, + after)")
}

func delLeavesNothing(p *caseEnv) {
	a := p.container()
	bystander, before := p.baseline(a)
	p.needAdd(a)
	p.needSuccess(p.del(a))
	p.nothingLeft("after ADD and DEL", before, a, bystander, a)
}

func delRepeated(p *caseEnv) {
	a := p.attached()
	p.needSuccess(p.del(a))
	p.expectSuccess("the second DEL", p.request(cni.CommandDel, a))
}

func delNeverAdded(p *caseEnv) {
	p.expectSuccess("DEL without a prior ADD", p.withoutPrevious(p.container()))
}

func delNoPreviousResult(p *caseEnv) {
	p.expectSuccess("DEL without prevResult", p.withoutPrevious(p.attached()))
}

func (p *caseEnv) withoutPrevious(a *attachment) *request {
	r := p.request(cni.CommandDel, a)
	delete(r.config, "prevResult")
	return r
}

func delOneOfTwo(p *caseEnv) {
	p.oneDefaultRoute()
	first := p.attached()
	before := p.snapshot(first)

	second := p.secondInterface(first)
	p.mayRefuse(p.add(second), "a second interface in the same container")
	p.mustSucceed(p.del(second), "DEL of the second interface, while the first is there")
	p.mustNotDiffer(p.lostSince(before, first), "DEL of the second interface of a container removes state from the first")
}

// delGone removes the container's namespace, then runs DEL without CNI_NETNS.
func (p *caseEnv) delGone(a *attachment) reply {
	r := p.request(cni.CommandDel, a).with("CNI_NETNS")
	p.removeNetns(a)
	return p.do(r)
}

func delNoNamespace(p *caseEnv) { p.mustSucceed(p.delGone(p.attached()), "DEL without CNI_NETNS") }

func delNoNamespaceLeavesNothing(p *caseEnv) {
	delete(p.config, "ipMasq") // del/masquerade tests it
	a := p.container()
	bystander, before := p.baselineOutside(a)
	p.needAdd(a)

	r := p.request(cni.CommandDel, a).with("CNI_NETNS")
	p.removeNetns(a)
	p.needOutside(before, a, bystander)

	p.needSuccess(p.do(r), "del/no-namespace")
	p.nothingLeft("after ADD and a DEL without namespace", before, a, bystander)
}

// baselineOutside is like baseline, but leaves out a's namespace, which the case is about to remove.
func (p *caseEnv) baselineOutside(a *attachment) (bystander *attachment, before State) {
	bystander = p.bystander()
	a.early = p.snapshot(bystander)
	p.prepare(a)
	return bystander, p.snapshot(bystander)
}

// needOutside skips a case about leftovers outside of the namespace if the plugin has no objects
// there.
func (p *caseEnv) needOutside(before State, a *attachment, containers ...*attachment) {
	if len(p.describeLeftovers(before, a, p.snapshot(containers...))) == 0 {
		p.skip("ADD creates nothing that outlives the namespace")
	}
}

// delMasquerade checks that DEL removes the nftables rules of ipMasq even if the container's namespace is gone.
func delMasquerade(p *caseEnv) {
	p.config["ipMasq"] = true
	a := p.container()
	bystander, before := p.baselineOutside(a)

	p.mayRefuse(p.add(a), "ipMasq")
	if !strings.Contains(before.Diff(p.snapshot(bystander)), "+ node: nft ") {
		p.skip("ipMasq adds no nftables rule: the plugin ignores that key, or uses legacy iptables")
	}

	p.needSuccess(p.delGone(a), "del/no-namespace")
	left := p.await(func() string {
		current := p.snapshot(bystander)
		return linesWith(commonLines(before.Diff(current), a.early.Diff(current)), "nft", keepMatches)
	})
	p.mustNotDiffer(left, "after ADD with ipMasq and a DEL without namespace, these are left")
}

func delOptional(p *caseEnv) {
	if len(p.delegates()) > 0 {
		p.withoutDelegates()
	}
	for _, variable := range []string{"CNI_ARGS", "CNI_PATH"} {
		p.apart(func(q *caseEnv) { q.expectOptional(variable, q.request(cni.CommandDel, q.attached())) })
	}
}
