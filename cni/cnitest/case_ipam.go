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

func ipamDistinct(p *probe) {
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

// givenAway adds containers until the range is full, and returns an address that was assigned twice, or
// "".
func (p *probe) givenAway(has []netip.Addr) string {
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

func ipamSecondAdd(p *probe) {
	for i, ask := range []struct {
		how    string
		change func(r *request, address string)
	}{
		{"no request for ", func(*request, string) {}},
		{"CNI_ARGS=IP=", func(r *request, address string) { r.env["CNI_ARGS"] = "IgnoreUnknown=1;IP=" + address }},
		{"runtimeConfig.ips ", func(r *request, address string) {
			r.config["runtimeConfig"] = map[string]any{"ips": []any{address + "/29"}}
		}},
		{"args.cni.ips ", func(r *request, address string) {
			r.config["args"] = map[string]any{"cni": map[string]any{"ips": []any{address}}}
		}},
	} {
		p.ranges(fmt.Sprintf("10.89.%d.0/29", 10+2*i), fmt.Sprintf("10.89.%d.0/29", 11+2*i))
		a := p.attached()
		has := a.addresses()
		address := fmt.Sprintf("10.89.%d.6", 10+2*i) // the last address of the first range
		r := p.request(cni.CommandAdd, a)
		ask.change(r, address)
		got := p.do(r)
		if given := p.givenAway(has); given != "" {
			p.broken("after a second ADD of the attachment (with %s%s: %s), "+
				"%s is given to another container while the first one has it", ask.how, address, got, given)
		}
	}
}

func ipamFailureLeavesNothing(p *probe) {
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
		if got := p.add(p.container()); !got.succeeded() {
			p.broken("all addresses of %s are taken, and ADD fails; then %s, which has 5 addresses, gives %d: %s",
				smallSubnet, firstRange, given, got)
		}
	}
}

func ipamDelFrees(p *probe) {
	a := p.exhaust()
	p.needed(p.delGone(a))
	p.serves("after a DEL without namespace of the container that had the only address of "+smallSubnet+", ADD", p.fresh())
}

func ipamDelOwn(p *probe) {
	p.ranges(firstRange)
	a := p.attached()
	second := p.second(a)
	p.needAdd(second)
	p.needed(p.del(second))
	if address := p.givenAway(a.addresses()); address != "" {
		p.broken("after DEL of %s, %s of %s, which is still there, is given to another container", second, address, a)
	}
}

func ipamHandsOff(p *probe) {
	a := p.container()
	before := p.look(a)
	p.needAdd(a)
	if changes := linesWith(before.Diff(p.look(a)), "file", false); changes != "" {
		p.broken("ADD changes:\n%s", excerpt(changes))
	}
}
