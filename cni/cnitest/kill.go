package cnitest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
)

const (
	// minKillBudget is the least time that one case may spend on kills. The moments are shuffled, so a run that is cut
	// short still samples the whole call.
	minKillBudget = 10 * time.Second
	// enoughKills is the size of a sample that supports a verdict even if it has less than half of the moments.
	enoughKills = 24
	// timedKills is the number of kills if tracing is not possible.
	timedKills = 24
	// tracedTimeout multiplies the timeout of a call that runs under ptrace.
	tracedTimeout = 3
)

// onNewNode runs part of a case on a fresh node with fresh directories, and adds its findings to p.
func (p *caseEnv) onNewNode(name string, part func(q *caseEnv)) {
	p.freeDevice()
	q, err := p.suite.newEnv(p.ctx, filepath.Base(p.caseDir)+"-"+name)
	p.must(err)
	defer q.close()
	defer func() {
		p.faults = append(p.faults, q.faults...)
		p.inherited = append(p.inherited, q.inherited...)
		p.breaksMust = p.breaksMust || q.breaksMust
		p.advice = cmp.Or(p.advice, q.advice)
	}()

	q.id = p.id
	q.path = p.path
	q.config = p.config
	q.random = p.random
	q.values = p.values

	part(q)
}

// killPlan lists the moments at which to kill a call, and the objects that remain after a normal ADD and DEL. A killed
// call may leave those behind, too. The moments are system calls, not times, because a leak can depend on a kill
// between two particular calls.
type killPlan struct {
	moments     []moment
	remains     map[string]bool // by objectKey
	canAddAgain bool            // a second ADD succeeds
}

// finding is the outcome of one kill. when describes the moment for the report, and what says how the plugin failed to
// recover; it is empty if the plugin recovered.
type finding struct {
	at         moment
	when, what string
}

// killEach returns a case that kills ADD or DEL at every moment, each time on a fresh node, and reports leftovers.
func killEach(command cni.Command) func(*caseEnv) {
	return func(p *caseEnv) {
		plan := p.dryRun(command)
		chosen := slices.Clone(plan.moments)
		p.random.Shuffle(len(chosen), func(i, k int) { chosen[i], chosen[k] = chosen[k], chosen[i] })
		if p.options.Kills > 0 {
			chosen = chosen[:min(p.options.Kills, len(chosen))]
		}

		p.killWithinBudget(command, plan, chosen)
	}
}

// killWithinBudget tries the chosen moments until the time is over. Too few of them cannot show that the rule is kept.
func (p *caseEnv) killWithinBudget(command cni.Command, plan killPlan, chosen []moment) {
	var wrong []finding
	began, tried := time.Now(), 0
	defer func() { p.reportKills(wrong, tried) }() // even if a later kill ends the case

	conclusive := func() bool { return len(wrong) > 0 || 2*tried >= len(chosen) || tried >= enoughKills }
	for ; tried < len(chosen) && p.ctx.Err() == nil; tried++ {
		limit := p.killLimit
		if conclusive() {
			limit = p.killBudget
		}
		if time.Since(began) >= limit {
			break
		}

		p.onNewNode(fmt.Sprint(tried), func(q *caseEnv) {
			if f := q.killAt(command, plan, chosen[tried]); f.what != "" {
				wrong = append(wrong, f)
			}
		})
	}

	coverage := fmt.Sprintf("%s was killed at %d of %d possible points", command, tried, len(plan.moments))
	if !conclusive() {
		p.must(context.Cause(p.ctx))
		p.must(fmt.Errorf("inconclusive: %s in %s; raise -timeout or Options.Timeout",
			coverage, p.killLimit))
	}
	if tried < len(chosen) {
		p.note("%s, chosen by the seed, before time ran out; raise -timeout or Options.Timeout to try more", coverage)
	}
}

// dryRun traces the call without killing it, and plans the kills.
func (p *caseEnv) dryRun(command cni.Command) (plan killPlan) {
	// Try without ptrace first: the tracer would not stop a plugin that prints forever.
	p.onNewNode("usual", func(q *caseEnv) { q.needSuccess(q.del(q.attached())) })

	p.onNewNode("rehearsal", func(q *caseEnv) {
		a := q.container()
		q.prepare(a)
		before := q.snapshot(a)
		if command == cni.CommandDel {
			q.needAdd(a)
		}

		done, err := q.trace(q.request(command, a), moment{})
		switch {
		case errors.Is(err, errors.ErrUnsupported):
			p.note("ptrace is not permitted here (%v): "+
				"plugins were killed at random times instead of at each change that they make", err)
			took := q.do(q.request(command, a)).took
			for range timedKills {
				plan.moments = append(plan.moments, moment{delay: 1 + time.Duration(p.random.Int64N(int64(took)+1))})
			}
		case errors.Is(err, context.DeadlineExceeded) && p.ctx.Err() == nil:
			p.skip("needs %s to work under ptrace, and it gave no answer within %s", command, tracedTimeout*p.options.Timeout)
		case err != nil:
			p.must(err)
		case done.exit != 0:
			p.skip("needs %s to work under ptrace, and it failed: exit status %d, stdout %s",
				command, done.exit, shortened(string(done.stdout)))
		case len(done.changes) == 0:
			p.skip("%s changes nothing, so there is no point at which to kill it", command)
		default:
			for i := range done.changes {
				plan.moments = append(plan.moments, moment{number: i + 1})
			}
			plan.moments = append(plan.moments, moment{number: len(done.changes), after: true})
			if command == cni.CommandAdd {
				q.storeResult(a, reply{stdout: done.stdout})
			}
		}

		q.del(a)
		plan.remains = q.remainingObjects(a, before)
		plan.canAddAgain = q.add(a).succeeded()
	})
	return plan
}

// remainingObjects returns the objects that did not exist before, after the kernel has had time to settle.
func (p *caseEnv) remainingObjects(a *attachment, before State) map[string]bool {
	current := p.snapshot(a)
	p.await(func() string {
		time.Sleep(20 * time.Millisecond)
		last := current
		current = p.snapshot(a)
		return last.Diff(current)
	})

	remains := map[string]bool{}
	for line := range strings.Lines(before.Diff(current)) {
		remains[p.objectKey(line)] = true
	}
	return remains
}

// killAt kills the command at one moment, and checks that the plugin recovers. If it does, finding.what is empty.
func (p *caseEnv) killAt(command cni.Command, plan killPlan, at moment) finding {
	a := p.container()
	p.prepare(a)
	before := p.snapshot(a)
	if command == cni.CommandDel {
		p.needAdd(a)
	}

	f := finding{at: at, when: p.kill(p.request(command, a), at, len(plan.moments)-1)}
	f.what = p.cleanUp(a, before, plan)
	if f.what != "" || command == cni.CommandDel {
		return f
	}

	if got := p.add(a); !got.succeeded() && plan.canAddAgain {
		f.what = fmt.Sprintf("another ADD fails after the DEL: %s", got)
		return f
	}

	f.what = p.cleanUp(a, before, plan)
	if f.what != "" {
		f.what = "another ADD, and then " + f.what
	}
	return f
}

// kill starts a call, kills it at the given moment, and describes that moment.
func (p *caseEnv) kill(r *request, at moment, changes int) string {
	if at.delay > 0 {
		ctx, cancel := context.WithTimeout(p.ctx, at.delay)
		defer cancel()
		p.must(p.execute(ctx, r, &reply{}))
		return fmt.Sprintf("killed %s after its start", at.delay.Round(10*time.Microsecond))
	}

	done, err := p.trace(r, at)
	p.must(err)
	if !done.killed {
		return "killed at its end"
	}

	side := map[bool]string{false: "before", true: "after"}[at.after]
	what := strings.ReplaceAll(done.changes[len(done.changes)-1].String(), p.stateDir(), Placeholder)
	return fmt.Sprintf("killed %s %s (change %d of %d)", side, what, at.number, max(changes, at.number))
}

func (p *caseEnv) trace(r *request, at moment) (*traced, error) {
	ctx, cancel := context.WithTimeout(p.ctx, tracedTimeout*p.options.Timeout)
	defer cancel()

	path, err := p.executable(r)
	if err != nil {
		return nil, err
	}
	return traceOn(ctx, p.inNode, command{path: path, env: p.environ(r), stdin: r.input()}, at)
}

// cleanUp calls DEL, then GC if objects remain, and returns the leftovers, or "".
func (p *caseEnv) cleanUp(a *attachment, before State, plan killPlan) string {
	if got := p.del(a); !got.succeeded() {
		p.claimFailure(got)
		return fmt.Sprintf("DEL fails: %s", got)
	}
	a.result, a.parsed = nil, nil

	left := func() string {
		lines := strings.Split(leftBehind(before, p.snapshot(a)), "\n")
		return strings.Join(slices.DeleteFunc(lines, func(line string) bool {
			return line == "" || plan.remains[p.objectKey(line)]
		}), "\n")
	}

	by := "DEL"
	rest := p.await(left)
	if rest != "" && p.version >= "1.1.0" {
		p.gc()
		by = "DEL and GC"
		rest = p.await(left)
	}

	if rest == "" {
		return ""
	}
	return fmt.Sprintf("after %s, the state differs (+ left behind, - removed):\n%s", by, excerpt(rest))
}

// generatedName matches the generated parts of names.
var generatedName = regexp.MustCompile("veth[0-9a-zA-Z]+|[0-9a-f]{8,}")

// objectKey reduces a diff line to a key that is the same on every node. Links and files are identified by name, and
// generated names, container IPs and MAC addresses are masked.
func (p *caseEnv) objectKey(line string) string {
	stable := strings.ReplaceAll(line, p.stateDir(), Placeholder)
	fields := strings.Fields(generatedName.ReplaceAllString(stable, "…"))
	if len(fields) > 3 && (fields[2] == "link" || fields[2] == "file") {
		return strings.Join(fields[:4], " ")
	}

	for i, field := range fields {
		address, _, _ := strings.Cut(field, "/")
		if _, err := netip.ParseAddr(address); err == nil && strings.Contains(line, " container-") {
			fields[i] = "ADDRESS"
		} else if _, err := net.ParseMAC(field); err == nil {
			fields[i] = "MAC"
		}
	}
	return strings.Join(fields, " ")
}

// reportKills reports findings in the order of their moments, without duplicates.
func (p *caseEnv) reportKills(wrong []finding, tried int) {
	const maxReported = 4
	slices.SortFunc(wrong, func(a, b finding) int { return cmp.Or(a.at.number-b.at.number, int(a.at.delay-b.at.delay)) })
	like := func(f finding) string { return generatedName.ReplaceAllString(f.what, "") }

	all := len(wrong)
	for reported := 0; len(wrong) > 0; reported++ {
		if reported == maxReported {
			p.fault("and more; cleanup failed after %d of %d kills", all, tried)
			return
		}

		first, count := wrong[0], len(wrong)
		wrong = slices.DeleteFunc(wrong, func(f finding) bool { return like(f) == like(first) })
		switch more := count - len(wrong) - 1; more {
		case 0:
		case 1:
			first.when += ", and likewise at 1 more kill point"
		default:
			first.when += fmt.Sprintf(", and likewise at %d more kill points", more)
		}
		p.fault("%s: %s", first.when, first.what)
	}
}

// command is a program to run under ptrace(2), which reports each change before the program makes it.
type command struct {
	path  string
	env   []string
	stdin []byte
}

// change is a system call that changes the network, files or mounts, not one that only reads.
type change struct {
	by   string // the name of the program
	what string // "new link eth0", "rename /dir/a /dir/b"
}

func (c change) String() string { return c.by + ": " + c.what }

// moment is a point in the run of a traced command, before or after a change. The changes of all its processes
// are counted together, from 1; the zero moment is never reached.
type moment struct {
	number int
	after  bool
	delay  time.Duration // the time since the start, used if tracing is not possible
}

// traced is the outcome of running a command under ptrace.
type traced struct {
	changes        []change // in order; a command killed before a change did not make the last one
	killed         bool     // at the requested moment
	exit           int      // the exit status; -1 when a signal ended the command
	stdout, stderr []byte
}
