package cnitest

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
)

// wrapDelegate replaces the first delegate with a script that runs the real one and, after a successful ADD, the shell
// commands in after. The case is skipped if the plugin does not run the script.
func (p *caseEnv) wrapDelegate(after string) {
	delegate := p.delegates()[0]
	executable, err := findExecutable(delegate, p.target.Path)
	if err != nil {
		p.skip("needs the delegate as an executable: %v", err)
	}
	if strings.Contains(executable+p.caseDir, "'") {
		p.skip("needs paths without a quote, not %s and %s", executable, p.caseDir)
	}

	dir, mark := p.directory("wrapped"), filepath.Join(p.caseDir, "wrapped-ran")
	wrap := func(after string) {
		text := "#!/bin/sh\n[ \"$CNI_COMMAND\" = ADD ] || exec '" + executable + "'\n" +
			": >'" + mark + "'\nout=$('" + executable + "') || { echo \"$out\"; exit 1; }\n" + after + "\n"
		p.must(os.WriteFile(filepath.Join(dir, delegate), []byte(text), 0o755)) //nolint:gosec // an executable
	}

	// Try a pass-through wrapper first, to see whether the plugin runs it.
	wrap(`echo "$out"`)
	p.path = append([]string{dir}, p.target.Path...)
	p.apart(func(q *caseEnv) { q.needSuccess(q.del(q.attached())) })
	if _, err := os.Stat(mark); err != nil {
		p.skip("needs a plugin that executes %s from CNI_PATH; this one does not", delegate)
	}

	wrap(after)
}

// runUntil runs ADD and kills the plugin when file appears. A killed call is marked as timed out.
func (p *caseEnv) runUntil(a *attachment, file string) (got reply) {
	ctx, cancel := context.WithTimeout(p.ctx, p.options.Timeout)
	defer cancel()

	watched := make(chan struct{})
	go func() {
		defer close(watched)
		for ctx.Err() == nil {
			if _, err := os.Stat(file); err == nil {
				cancel()
			}
			time.Sleep(5 * time.Millisecond)
		}
	}()

	p.must(p.execute(ctx, p.request(cni.CommandAdd, a), &got))
	got.timedOut = ctx.Err() != nil

	cancel()
	<-watched
	return got
}

func delegateMissing(p *caseEnv) {
	bystander := p.bystander()
	p.emptyPath()
	a := p.container()
	before := p.snapshot(bystander, a)

	got := p.add(a)
	if !got.wellFormed() {
		p.fault("ADD when the delegate is missing: %s", got)
	} else if name := p.delegates()[0]; !strings.Contains(got.errorText(), name) {
		p.fault("the delegate is missing, and the error of ADD does not name %s: %s", name, got)
	}

	p.path = p.target.Path
	p.nothingLeft("the delegate is missing, and ADD failed", before, a, bystander, a)
}

func delegateSlow(p *caseEnv) {
	p.needDelegate(nil)
	p.scriptDelegate(map[cni.Command]Reply{cni.CommandAdd: {
		Stdout: delegateResult(p.version, nil, delegateAddress), Delay: 2 * time.Second,
	}})

	got := p.add(p.container())
	mustList := p.target.Profile != ProfileChained // a chained plugin may use the delegate's result in any way
	listed := func() bool { return strings.Contains(string(got.stdout), strings.SplitN(delegateAddress, "/", 2)[0]) }
	if !got.succeeded() || (mustList && !listed()) {
		p.broken("ADD when the delegate takes two seconds: %s", got)
	}
}

// delegateNoisy checks that a log line on the delegate's stdout does not corrupt the plugin's own output.
func delegateNoisy(p *caseEnv) {
	const noise = "this is a log line"
	p.needDelegate(nil)
	p.scriptDelegate(map[cni.Command]Reply{
		cni.CommandAdd: {Stdout: noise + "\n" + delegateResult(p.version, nil, delegateAddress)},
		cni.CommandDel: {Stdout: noise + "\n"},
	})

	a := p.container()
	got := p.add(a)
	if got.document() == nil || (got.exit != 0 && !got.wellFormed()) {
		p.fault("ADD when the delegate prints a line before its result: %s", got)
	}
	if got := p.del(a); len(got.stdout) > 0 && got.document() == nil {
		p.fault("DEL when the delegate prints a line: %s", got)
	}
}

// delegateEnds returns a case in which the real delegate completes ADD and then fails through the shell command how.
func delegateEnds(what, how string) func(*caseEnv) {
	return func(p *caseEnv) {
		bystander := p.bystander()
		p.wrapDelegate(how)
		a := p.container()
		before := p.snapshot(bystander, a)

		got := p.add(a)
		if got.exit == 0 {
			p.broken("ADD when the delegate %s: %s", what, got)
		}
		p.expectWellFormed("ADD when the delegate "+what, got)
		p.nothingLeft("the delegate "+what+", and ADD failed", before, a, bystander, a)
	}
}

func delegateHangs(p *caseEnv) {
	bystander := p.bystander()
	hanging := filepath.Join(p.caseDir, "hanging")
	p.wrapDelegate(": >'" + hanging + "'; exec sleep 30")
	a := p.container()
	before := p.snapshot(bystander, a)

	if got := p.runUntil(a, hanging); !got.timedOut {
		p.skip("needs a plugin that waits for its delegate: %s", got)
	}

	p.path = p.target.Path
	p.mustSucceed(p.del(a), "DEL after the plugin and its hung delegate were killed")
	p.nothingLeftByDEL("the delegate hung, both were killed, and DEL succeeded", before, a, bystander, a)
}
