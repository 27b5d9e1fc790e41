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
	// defaultKillBudget is the time limit for the kills of one case. The moments are in random order, so that the
	// tested moments are spread over all.
	defaultKillBudget = 10 * time.Second
	// timedKills is the number of kills if tracing is not possible.
	timedKills = 24
	// tracedTimeout is the factor for the time limit of a call under ptrace.
	tracedTimeout = 3
)

// onNewNode runs a part of a case on a node and with directories of its own.
func (p *caseEnv) onNewNode(name string, part func(q *caseEnv)) {
	q, err := p.suite.newEnv(p.ctx, filepath.Base(p.caseDir)+"-"+name)
	p.must(err)
	defer q.close()
	defer func() { p.faults, p.advice = append(p.faults, q.faults...), cmp.Or(p.advice, q.advice) }()
	q.id, q.path, q.config, q.random, q.values = p.id, p.path, p.config, p.random, p.values
	part(q)
}

// killPlan has the moments of a call, and the remains of an attachment after an undisturbed life, which a
// killed call may leave, too.
type killPlan struct {
	moments []moment
	remains map[string]bool // by objectKey
	again   bool            // a second ADD succeeds
}

type finding struct {
	at         moment
	when, what string
}

// killEach kills ADD or DEL at each moment, on a fresh node each, and reports the remains.
func killEach(command cni.Command) func(*caseEnv) {
	return func(p *caseEnv) {
		plan := p.dryRun(command)
		chosen := slices.Clone(plan.moments)
		p.random.Shuffle(len(chosen), func(i, k int) { chosen[i], chosen[k] = chosen[k], chosen[i] })
		if p.o.Kills > 0 {
			chosen = chosen[:min(p.o.Kills, len(chosen))]
		}
		var wrong []finding
		deadline, tried := time.Now().Add(p.killBudget), 0
		for ; tried < len(chosen) && time.Now().Before(deadline) && p.ctx.Err() == nil; tried++ {
			p.onNewNode(fmt.Sprint(tried), func(q *caseEnv) {
				if f := q.killAt(command, plan, chosen[tried]); f.what != "" {
					wrong = append(wrong, f)
				}
			})
		}
		if tried < len(chosen) {
			p.note("%s was killed at %d of %d moments, chosen by the seed: the time for it was over",
				command, tried, len(plan.moments))
		}
		p.report(wrong, tried)
	}
}

// dryRun makes the call without killing it.
func (p *caseEnv) dryRun(command cni.Command) (plan killPlan) {
	// ptrace does not stop a plugin that prints for ever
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
			p.note("ptrace is refused here (%v): plugins were killed at times chosen by the seed, "+
				"not at each change that they make", err)
			took := q.do(q.request(command, a)).took
			for range timedKills {
				plan.moments = append(plan.moments, moment{delay: 1 + time.Duration(p.random.Int64N(int64(took)+1))})
			}
		case errors.Is(err, context.DeadlineExceeded) && p.ctx.Err() == nil:
			p.skip("needs %s to work under ptrace, and it gave no answer within %s", command, tracedTimeout*p.o.Timeout)
		case err != nil:
			p.must(err)
		case done.exit != 0:
			p.skip("needs %s to work under ptrace, and it failed: exit status %d, stdout %s",
				command, done.exit, shortened(string(done.stdout)))
		case len(done.changes) == 0:
			p.skip("%s makes no change to kill it at", command)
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
		plan.remains = q.remains(a, before)
		plan.again = q.add(a).succeeded()
	})
	return plan
}

// remains returns the objects that did not exist before, after the kernel has had time to settle.
func (p *caseEnv) remains(a *attachment, before State) map[string]bool {
	now := p.snapshot(a)
	p.await(func() string {
		time.Sleep(20 * time.Millisecond)
		last := now
		now = p.snapshot(a)
		return last.Diff(now)
	})
	remains := map[string]bool{}
	for line := range strings.Lines(before.Diff(now)) {
		remains[p.objectKey(line)] = true
	}
	return remains
}

func (p *caseEnv) killAt(command cni.Command, plan killPlan, at moment) finding {
	a := p.container()
	p.prepare(a)
	before := p.snapshot(a)
	if command == cni.CommandDel {
		p.needAdd(a)
	}
	f := finding{at: at, when: p.kill(p.request(command, a), at, len(plan.moments)-1)}
	f.what = p.cleansUp(a, before, plan)
	if f.what != "" || command == cni.CommandDel {
		return f
	}
	if got := p.add(a); !got.succeeded() && plan.again {
		f.what = fmt.Sprintf("another ADD fails after the DEL: %s", got)
		return f
	}
	f.what = p.cleansUp(a, before, plan)
	if f.what != "" {
		f.what = "another ADD, and then " + f.what
	}
	return f
}

// kill makes a call that is killed at the moment, and returns a description of the moment.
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
	ctx, cancel := context.WithTimeout(p.ctx, tracedTimeout*p.o.Timeout)
	defer cancel()
	path, err := p.executable(r)
	if err != nil {
		return nil, err
	}
	return traceOn(ctx, p.inNode, command{path: path, env: p.environ(r), stdin: r.input()}, at)
}

// cleansUp calls DEL, then GC if objects remain, and returns the leftovers, or "".
func (p *caseEnv) cleansUp(a *attachment, before State, plan killPlan) string {
	if got := p.del(a); !got.succeeded() {
		return fmt.Sprintf("DEL fails: %s", got)
	}
	a.result, a.parsed = nil, nil
	left := func() string {
		lines := strings.Split(leftBehind(before, p.snapshot(a)), "\n")
		return strings.Join(slices.DeleteFunc(lines, func(line string) bool {
			return line == "" || plan.remains[p.objectKey(line)]
		}), "\n")
	}
	by, rest := "DEL", p.await(left)
	if rest != "" && p.version >= "1.1.0" {
		p.gc()
		by, rest = "DEL and GC", p.await(left)
	}
	if rest == "" {
		return ""
	}
	return fmt.Sprintf("after %s there is left (+), or is gone (-):\n%s", by, excerpt(rest))
}

// generatedName matches the generated parts of names.
var generatedName = regexp.MustCompile("veth[0-9a-zA-Z]+|[0-9a-f]{8,}")

// objectKey identifies the object of a line in the same way on all nodes: links and files by name, and never by
// address.
func (p *caseEnv) objectKey(line string) string {
	fields := strings.Fields(generatedName.ReplaceAllString(strings.ReplaceAll(line, p.stateDir(), Placeholder), "…"))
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

// report reports findings in the order of their moments, without duplicates.
func (p *caseEnv) report(wrong []finding, tried int) {
	const most = 4
	slices.SortFunc(wrong, func(a, b finding) int { return cmp.Or(a.at.number-b.at.number, int(a.at.delay-b.at.delay)) })
	like := func(f finding) string { return generatedName.ReplaceAllString(f.what, "") }
	all := len(wrong)
	for reported := 0; len(wrong) > 0; reported++ {
		if reported == most {
			p.fault("and more; %d of %d kills were not cleaned up after", all, tried)
			return
		}
		first, count := wrong[0], len(wrong)
		wrong = slices.DeleteFunc(wrong, func(f finding) bool { return like(f) == like(first) })
		switch more := count - len(wrong) - 1; more {
		case 0:
		case 1:
			first.when += ", and likewise at 1 more moment"
		default:
			first.when += fmt.Sprintf(", and likewise at %d more moments", more)
		}
		p.fault("%s: %s", first.when, first.what)
	}
}

// Under ptrace(2) each change by a command is reported before it is made.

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

type traced struct {
	changes        []change // in order; a command killed before a change did not make the last one
	killed         bool     // at the requested moment
	exit           int      // the exit status; -1 when a signal ended the command
	stdout, stderr []byte
}
