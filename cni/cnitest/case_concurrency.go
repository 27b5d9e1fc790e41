package cnitest

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/cni"
)

// concurrentPods is the number of containers that are served at once.
const concurrentPods = 12

func (p *caseEnv) runAtOnce(requests []*request) []reply {
	replies := make([]reply, len(requests))
	errs := make([]error, len(requests))
	var wait sync.WaitGroup
	for i, r := range requests {
		wait.Go(func() { replies[i], errs[i] = p.call(r) })
	}
	wait.Wait()

	p.must(cmp.Or(errs...))
	return replies
}

func (p *caseEnv) manyContainers() (all []*attachment) {
	for range concurrentPods {
		all = append(all, p.container())
	}
	return all
}

func (p *caseEnv) requestsFor(command cni.Command, all []*attachment) (requests []*request) {
	for _, a := range all {
		requests = append(requests, p.request(command, a))
	}
	return requests
}

// allSucceeded reports failed calls. It first calls diagnose, which may skip the case if the plugin also fails without
// concurrency.
func (p *caseEnv) allSucceeded(what string, replies []reply, diagnose func()) {
	failed := slices.DeleteFunc(slices.Clone(replies), reply.succeeded)
	if len(failed) > 0 {
		diagnose()
		p.claimFailure(failed[0])
		p.fault("%d of %d concurrent %s fail; first failure: %s", len(failed), len(replies), what, failed[0])
	}
}

func concurrencyAdd(p *caseEnv) {
	all := p.manyContainers()
	replies := p.runAtOnce(p.requestsFor(cni.CommandAdd, all))
	p.allSucceeded("ADDs", replies, func() {
		p.onNewNode("single", func(q *caseEnv) {
			q.attached()
			if !q.add(q.container()).succeeded() {
				p.note(
					"the ADD of a second container fails; if the network supports only one, examine it with -single (Target.Single)")
			}
		})
	})

	for i, a := range all {
		p.storeResult(a, replies[i])
	}
	p.expectDistinct(all)
}

// expectDistinct reports addresses that several containers have. The case is skipped if the configuration
// or the runtime sets the same address for all.
func (p *caseEnv) expectDistinct(all []*attachment) {
	owners := map[netip.Addr][]string{}
	for _, a := range all {
		if a.parsed != nil {
			for _, addr := range a.addresses() {
				owners[addr] = append(owners[addr], a.String())
			}
		}
	}

	for _, addr := range slices.SortedFunc(maps.Keys(owners), netip.Addr.Compare) {
		switch given := owners[addr]; {
		case len(given) == 1:
		case len(given) == len(all) && !p.hostLocal() && p.isConfigured(addr):
			p.skip("the configuration assigns %s to all containers, so duplicate IPs cannot be detected", addr)
		default:
			p.fault("%s was given to %s", addr, strings.Join(given, " and to "))
		}
	}
}

// isConfigured reports whether addr appears in CNI_ARGS, the capabilities, or the configuration of this or an earlier
// plugin.
func (p *caseEnv) isConfigured(addr netip.Addr) bool {
	given := []string{p.target.Args.String(), string(document(p.target.Capabilities).encode()), string(p.config.encode())}
	for _, plugin := range p.net.plugins[:p.net.index] {
		given = append(given, string(plugin.encode()))
	}

	words := strings.FieldsFunc(strings.Join(given, " "), func(r rune) bool { return strings.ContainsRune(` "'/,;=`, r) })
	return slices.ContainsFunc(words, func(word string) bool {
		named, err := netip.ParseAddr(word)
		return err == nil && named == addr
	})
}

func concurrencyDel(p *caseEnv) {
	bystander := p.attached()
	all := p.manyContainers()
	requests := p.requestsFor(cni.CommandAdd, all)
	before := p.snapshot(bystander)

	for i, r := range requests {
		got := p.do(r)
		p.needSuccess(got)
		p.storeResult(all[i], got)
	}

	p.allSucceeded("DELs", p.runAtOnce(p.requestsFor(cni.CommandDel, all)), func() {})
	p.nothingLeftByDEL(fmt.Sprintf("after %d ADDs and DELs", concurrentPods), before, all[0], bystander)
}

// runStorm takes many containers through ADD, CHECK and DEL at once. Every call must succeed, and nothing may be left
// behind. CHECK is omitted if it is unsupported or fails even on its own.
func runStorm(p *caseEnv) {
	bystander := p.attached()
	if p.target.Single {
		p.attached() // skips the case, which the goroutines below cannot do
	}

	commands := []cni.Command{cni.CommandAdd, cni.CommandCheck, cni.CommandDel}
	if p.unmet("0.4.0") != "" || !p.check(bystander).succeeded() {
		commands = []cni.Command{cni.CommandAdd, cni.CommandDel}
	}
	p.must(p.skipIfHanging(reply{plugin: p.target.Plugin, command: string(cni.CommandDel)}))

	all := p.manyContainers()
	p.requestsFor(cni.CommandAdd, all) // only to run the earlier plugins of the chain
	before := p.snapshot(bystander)

	last := make([]reply, concurrentPods)
	errs := make([]error, concurrentPods)
	var wait sync.WaitGroup
	for i, a := range all {
		wait.Go(func() { last[i], errs[i] = p.runLifecycle(a, commands) })
	}
	wait.Wait()

	p.must(cmp.Or(errs...))
	if failed := slices.DeleteFunc(last, reply.succeeded); len(failed) > 0 {
		p.claimFailure(failed[0])
		p.fault("%d containers at once: %s: %s", concurrentPods, failed[0].command, failed[0])
	}
	p.nothingLeftByDEL(fmt.Sprintf("after ADD and DEL of %d containers at once", concurrentPods),
		before, all[0], bystander)
}

// runLifecycle runs the commands for one container, concurrently with other containers, and returns the
// first failure, or else the last reply.
func (p *caseEnv) runLifecycle(a *attachment, commands []cni.Command) (got reply, err error) {
	for _, command := range commands {
		got, err = p.call(p.request(command, a))
		if err != nil || !got.succeeded() {
			return got, err
		}
		if command == cni.CommandAdd {
			p.storeResult(a, got)
		}
	}
	return got, nil
}

func concurrencyDelOfOne(p *caseEnv) {
	bystander := p.bystander()
	a := p.container()
	p.prepare(a)
	before := p.snapshot(bystander)
	p.needAdd(a)

	p.allSucceeded("DELs of one attachment",
		p.runAtOnce(p.requestsFor(cni.CommandDel, []*attachment{a, a, a, a})), p.needRepeatedDEL)
	p.nothingLeftByDEL("after concurrent DELs of one attachment", before, a, bystander)
}
