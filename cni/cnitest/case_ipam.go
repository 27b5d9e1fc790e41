package cnitest

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
)

// firstRange has five addresses besides the gateway's.
const firstRange = "10.89.1.0/29"

// smallPool configures a pool that a case can exhaust quickly. subnets applies only if the configuration uses
// host-local's keys.
func (p *caseEnv) smallPool(subnets ...string) *pool {
	if !p.hostLocal() {
		return p.distinctPool()
	}
	p.setRanges(subnets...)
	return &pool{finite: true, prefixes: []netip.Prefix{netip.MustParsePrefix(subnets[0])}}
}

// ipamDistinct exhausts the pool, because an allocator may wrap around at its end.
func ipamDistinct(p *caseEnv) {
	var pool *pool
	if p.hostLocal() {
		pool = p.smallPool(firstRange)
	} else {
		pool = p.usePool()
	}

	all := []*attachment{p.attached(), p.attached()}
	more, _ := p.fillPool(pool.rounds(), all...)
	all = append(all, more...)

	p.expectDistinct(all)
	if addrs := addrsOutside(pool.prefixes, all); len(pool.prefixes) > 0 && len(addrs) > 0 {
		p.fault("%s is not in %v", addrs[0], pool.prefixes)
	}
}

// addressRequests returns the ways to request a specific IP. The first leaves the request unchanged.
func addressRequests() []func(*request, netip.Prefix) {
	return []func(*request, netip.Prefix){
		func(*request, netip.Prefix) {},
		func(r *request, address netip.Prefix) {
			otherArgs := strings.TrimPrefix(strings.TrimPrefix(r.env["CNI_ARGS"], "IgnoreUnknown=1"), ";")
			r.env["CNI_ARGS"] = strings.TrimSuffix("IgnoreUnknown=1;IP="+address.Addr().String()+";"+otherArgs, ";")
		},
		func(r *request, address netip.Prefix) {
			r.config["runtimeConfig"] = map[string]any{"ips": []any{address.String()}}
		},
		func(r *request, address netip.Prefix) {
			r.config["args"] = map[string]any{"cni": map[string]any{"ips": []any{address.Addr().String()}}}
		},
	}
}

// ipamSecondAdd uses two ranges, so that a request for an address can succeed in one and fail in the other.
func ipamSecondAdd(p *caseEnv) {
	pool := p.smallPool(firstRange, "10.89.2.0/29")
	a := p.attached()
	if len(a.parsed.IPs) == 0 {
		p.blocked("needs a result with an address", "results/abbreviated")
	}

	has := a.parsed.IPs[0].Address
	p.expectKeepsAddresses(pool, a, func() string {
		for _, ask := range addressRequests() {
			r := p.request(cni.CommandAdd, a)
			ask(r, netip.PrefixFrom(has.Addr().Next(), has.Bits()))
			p.needAnswer(p.do(r))
		}
		return "further ADDs of the attachment, with and without a request for " + has.Addr().Next().String()
	})
}

// ipamFailureLeavesNothing checks that an ADD that fails on a full second range keeps no IP from the first.
func ipamFailureLeavesNothing(p *caseEnv) {
	if !p.hostLocal() {
		poolFailureLeavesNothing(p)
		return
	}

	p.setRanges(smallSubnet)
	p.attached()

	p.setRanges(firstRange, smallSubnet)
	a := p.container()
	got := p.add(a)
	if got.exit == 0 {
		p.skip("needs an ADD that fails because one of two ranges is full: %s", got)
	}
	if left := p.filesRecording(a); left != "" {
		p.broken("all addresses of %s are taken, and ADD fails; files still name the container: %s", smallSubnet, left)
	}

	p.setRanges(firstRange)
	for given := range 5 { // .2 to .6
		p.mustSucceed(p.add(p.container()),
			"all addresses of %s are taken, and ADD fails; afterward %s has only %d of its 5 addresses free",
			smallSubnet, firstRange, given)
	}
}

func ipamDelFrees(p *caseEnv) {
	a := p.exhaust()
	p.needSuccess(p.delGone(a), "del/no-namespace")
	p.expectSuccess("ADD after a DEL without CNI_NETNS should have freed "+p.exhaustedAddress(),
		p.newAddRequest())
}

func ipamDelOwn(p *caseEnv) {
	pool := p.smallPool(firstRange)
	a := p.attached()
	second := p.secondInterface(a)
	p.mayRefuse(p.add(second), "a second interface in the same container") // add/second-interface reports it

	p.expectKeepsAddresses(pool, a, func() string {
		p.needSuccess(p.del(second))
		return "DEL of " + second.String()
	})
}

func ipamHandsOff(p *caseEnv) {
	a := p.container()
	before := p.snapshot(a)
	p.needAdd(a)
	p.mustNotDiffer(linesWith(before.Diff(p.snapshot(a)), "file", dropMatches), "ADD changes")
}

// rounds returns how many ADDs it should take until a wrongly freed address is assigned again.
func (p *pool) rounds() int {
	if p.finite || p.repeats {
		return largestPool
	}
	return concurrentPods
}

// expectKeepsAddresses reports an attachment whose addresses are freed by step, which returns its own description. An
// allocator may reuse a freed address last, so if the pool cannot be exhausted, CHECK has to notice the loss.
func (p *caseEnv) expectKeepsAddresses(pool *pool, a *attachment, step func() string) {
	checks := !pool.finite && p.version >= "0.4.0" && p.check(a).succeeded()
	what := step()
	if checks {
		p.mustSucceed(p.check(a), "after %s, CHECK of %s", what, a)
	}

	others, _ := p.fillPool(pool.rounds(), a)
	if i := slices.IndexFunc(others, func(other *attachment) bool { return shareAddress(a, other) }); i >= 0 {
		p.skipIfReported(abort{reason: "needs a distinct address for each container"}, "ipam/distinct")
		p.broken("after %s, another container gets %v while %s has %v", what, others[i].addresses(), a, a.addresses())
	}
}

// poolFailureLeavesNothing is the case for a plugin without the keys of host-local. It counts the addresses that remain
// in the other pools when the last one is exhausted, with and without further ADDs that fail. With a single pool it can
// only look at the files.
func poolFailureLeavesNothing(p *caseEnv) {
	const failures = 3
	remaining := func(q *caseEnv, failures int) int {
		q.exhaust()
		for range failures {
			a := q.newFiller()
			if got := q.needAnswer(q.add(a)); got.succeeded() {
				q.skip("needs an ADD that fails because the pool is exhausted: %s", got)
			}
			if left := q.filesRecording(a); left != "" {
				q.broken("all addresses are taken, and ADD fails; files still name the container: %s", left)
			}
		}

		q.config = q.known.pool.wide
		if q.config == nil {
			q.config = q.known.pool.config
		}
		more, _ := q.fillPool(largestPool)
		return len(more)
	}

	usual := 0
	if p.distinctPool().wide != nil {
		p.onNewNode("usual", func(q *caseEnv) { usual = remaining(q, 0) })
	}
	if left := remaining(p, failures); left < usual {
		p.broken("all addresses of the last pool are taken, and %d ADDs fail; the other pools then have %d free addresses "+
			"instead of %d", failures, left, usual)
	}
}
