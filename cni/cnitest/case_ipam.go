package cnitest

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
)

// firstRange has five addresses besides the gateway's.
const firstRange = "10.89.1.0/29"

func ipamDistinct(p *caseEnv) {
	if !p.hostLocal() {
		poolDistinct(p)
		return
	}
	p.ranges(firstRange)
	all := []*attachment{p.attached(), p.attached(), p.attached(), p.attached()}
	p.distinct(all)
	for _, a := range all {
		for _, addr := range a.addresses() {
			if !netip.MustParsePrefix(firstRange).Contains(addr) {
				p.fault("%s is not in %s", addr, firstRange)
			}
		}
	}
}

// reassigned adds containers until the range is full, and returns an address that was assigned twice, or
// "".
func (p *caseEnv) reassigned(has []netip.Addr) string {
	for range 8 {
		a := p.container()
		if got := p.add(a); !got.succeeded() || a.parsed == nil {
			break
		}
		for _, addr := range a.addresses() {
			if slices.Contains(has, addr) {
				return addr.String()
			}
		}
	}
	return ""
}

// addressRequest is a way to ask for an address.
type addressRequest struct {
	how    string
	change func(r *request, address netip.Prefix)
}

func addressRequests() []addressRequest {
	return []addressRequest{
		{"no request for ", func(*request, netip.Prefix) {}},
		{"CNI_ARGS=IP=", func(r *request, address netip.Prefix) {
			r.env["CNI_ARGS"] = strings.TrimSuffix("IgnoreUnknown=1;IP="+address.Addr().String()+";"+
				strings.TrimPrefix(strings.TrimPrefix(r.env["CNI_ARGS"], "IgnoreUnknown=1"), ";"), ";")
		}},
		{"runtimeConfig.ips ", func(r *request, address netip.Prefix) {
			r.config["runtimeConfig"] = map[string]any{"ips": []any{address.String()}}
		}},
		{"args.cni.ips ", func(r *request, address netip.Prefix) {
			r.config["args"] = map[string]any{"cni": map[string]any{"ips": []any{address.Addr().String()}}}
		}},
	}
}

func ipamSecondAdd(p *caseEnv) {
	if !p.hostLocal() {
		poolSecondAdd(p)
		return
	}
	for i, ask := range addressRequests() {
		p.ranges(fmt.Sprintf("10.89.%d.0/29", 10+2*i), fmt.Sprintf("10.89.%d.0/29", 11+2*i))
		a := p.attached()
		has := a.addresses()
		address := fmt.Sprintf("10.89.%d.6", 10+2*i) // the last address of the first range
		r := p.request(cni.CommandAdd, a)
		ask.change(r, netip.MustParsePrefix(address+"/29"))
		got := p.do(r)
		if given := p.reassigned(has); given != "" {
			p.broken("after a second ADD of the attachment (with %s%s: %s), "+
				"%s is given to another container while the first one has it", ask.how, address, got, given)
		}
	}
}

func ipamFailureLeavesNothing(p *caseEnv) {
	if !p.hostLocal() {
		poolFailureLeavesNothing(p)
		return
	}
	p.ranges(smallSubnet)
	p.attached()
	p.ranges(firstRange, smallSubnet)
	a := p.container()
	got := p.add(a)
	if got.exit == 0 {
		p.skip("needs an ADD that fails because one of two ranges is full: %s", got)
	}
	if left := p.mentions(a); len(left) > 0 {
		p.broken("all addresses of %s are taken, and ADD fails; files still name the container: %s",
			smallSubnet, strings.Join(left, ", "))
	}
	p.ranges(firstRange)
	for given := range 5 { // .2 to .6
		p.mustSucceed(p.add(p.container()),
			"all addresses of %s are taken, and ADD fails; then %s, which has 5 addresses, gives %d",
			smallSubnet, firstRange, given)
	}
}

func ipamDelFrees(p *caseEnv) {
	a := p.exhaust()
	p.needSuccess(p.delGone(a))
	p.expectSuccess("after a DEL without namespace of the container that had "+p.exhaustedAddress()+", ADD",
		p.newAddRequest())
}

func ipamDelOwn(p *caseEnv) {
	if !p.hostLocal() {
		poolDelOwn(p)
		return
	}
	p.ranges(firstRange)
	a := p.attached()
	second := p.secondInterface(a)
	p.needAdd(second)
	p.needSuccess(p.del(second))
	if address := p.reassigned(a.addresses()); address != "" {
		p.broken("after DEL of %s, %s of %s, which is still there, is given to another container", second, address, a)
	}
}

func ipamHandsOff(p *caseEnv) {
	a := p.container()
	before := p.snapshot(a)
	p.needAdd(a)
	p.mustNotDiffer(linesWith(before.Diff(p.snapshot(a)), "file", false), "ADD changes")
}

// The following functions are the cases for a plugin without the keys of host-local.

func poolDistinct(p *caseEnv) {
	pool := p.usePool()
	first := p.attached()
	all, _ := p.fill(pool.rounds(), first)
	all = append(all, first)
	p.distinct(all)
	if addrs := outside(pool.prefixes, all); len(pool.prefixes) > 0 && len(addrs) > 0 {
		p.fault("%s is not in %v", addrs[0], pool.prefixes)
	}
}

// rounds returns the number of ADDs in which an address that is free by mistake should be assigned.
func (p *pool) rounds() int {
	if p.finite || p.repeats {
		return largestPool
	}
	return concurrentPods
}

// keeps reports an attachment that loses its addresses by a step. An allocator may assign a free address last, so in
// a pool that cannot be used up, CHECK has to notice the loss.
func (p *caseEnv) keeps(pool *pool, a *attachment, step func() string) {
	checks := !pool.finite && p.version >= "0.4.0" && p.check(a).succeeded()
	what := step()
	if checks {
		p.mustSucceed(p.check(a), "after %s, CHECK of %s", what, a)
	}
	others, _ := p.fill(pool.rounds(), a)
	if i := slices.IndexFunc(others, func(other *attachment) bool { return share(a, other) }); i >= 0 {
		p.broken("after %s, another container gets %v while %s has %v", what, others[i].addresses(), a, a.addresses())
	}
}

func poolSecondAdd(p *caseEnv) {
	pool := p.distinctPool()
	a := p.attached()
	if len(a.parsed.IPs) == 0 {
		p.skip("the result does not have an address")
	}
	has := a.parsed.IPs[0].Address
	p.keeps(pool, a, func() string {
		for _, ask := range addressRequests() {
			r := p.request(cni.CommandAdd, a)
			ask.change(r, netip.PrefixFrom(has.Addr().Next(), has.Bits()))
			p.needAnswer(p.do(r))
		}
		return "further ADDs of the attachment, with and without a request for " + has.Addr().Next().String()
	})
}

func poolDelOwn(p *caseEnv) {
	pool := p.distinctPool()
	a := p.attached()
	second := p.secondInterface(a)
	p.needAdd(second)
	p.keeps(pool, a, func() string {
		p.needSuccess(p.del(second))
		return "DEL of " + second.String()
	})
}

// poolFailureLeavesNothing counts the addresses that remain in the other pools when the last one is exhausted, with
// and without further ADDs that fail. With a single pool it can only look at the files.
func poolFailureLeavesNothing(p *caseEnv) {
	const failures = 3
	remaining := func(q *caseEnv, failures int) int {
		q.exhaust()
		for range failures {
			a := q.filler()
			if got := q.needAnswer(q.add(a)); got.succeeded() {
				q.skip("needs an ADD that fails because the pool is exhausted: %s", got)
			}
			if left := q.mentions(a); len(left) > 0 {
				q.broken("all addresses are taken, and ADD fails; files still name the container: %s", strings.Join(left, ", "))
			}
		}
		q.config = q.known.pool.wide
		if q.config == nil {
			q.config = q.known.pool.config
		}
		more, _ := q.fill(largestPool)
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
