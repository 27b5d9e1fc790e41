package cnitest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// DefaultTimeout is the time limit for one call of a plugin. Runtimes allow minutes, and on
// a busy machine one of a dozen simultaneous calls can need ten seconds.
const DefaultTimeout = 30 * time.Second

// Options are options for [Run] and [Examine]. The zero value runs all cases that apply to
// the target.
type Options struct {
	Run, Skip string        // regular expressions over "group/case"; "": all, none
	Seed      uint64        // seeds the random choices; 0: a random seed, included in the report; see also [Run]
	Timeout   time.Duration // limits one call of the plugin; default [DefaultTimeout]
	Budget    time.Duration // no case starts after this much time; 0: no limit
	Progress  io.Writer     // gets a line before each case; nil: none
	Strict    bool          // a broken "should" rule is [Broken], not [Warned], unless it is inherited
	// directory for the files and calls of each case whose verdict is not [Kept]; "": they are removed
	Keep string

	// Kills limits the number of points at which ADD and DEL are killed. The seed picks them; 0 means all.
	// Each command gets a third of Timeout, at least ten seconds, after which the remaining points are skipped with a
	// note. A verdict needs half of the points, or 24: if those take over four times Timeout, the case is inconclusive
	// and [FailedToRun].
	Kills int

	// Parallel runs cases at the same time, which is faster on an idle machine: cases mostly
	// wait for the kernel. The plugin must keep its state only in its namespaces and in
	// [Placeholder], because cases would see each other's state elsewhere. A target with
	// Dirs is refused.
	Parallel bool
}

func rulesText(rows []int) string {
	text := strings.Trim(strings.ReplaceAll(fmt.Sprint(rows), " ", ", "), "[]")
	if len(rows) == 1 {
		return "rule " + text
	}
	return "rules " + text
}

// Examine runs the conformance suite without package testing. The report has the outcomes; an error
// means that the run could not start. When ctx ends, Examine returns its error and
// a report with the finished cases.
func Examine(ctx context.Context, target Target, o Options) (*Report, error) {
	return examineWith(ctx, target, o, context.WithTimeout)
}

// timer sets the time limit of a call. It is [context.WithTimeout], except in tests of plugins that hang.
type timer func(context.Context, time.Duration) (context.Context, context.CancelFunc)

func examineWith(ctx context.Context, target Target, o Options, within timer) (*Report, error) {
	began := time.Now()
	x, err := newSuite(ctx, target, o, within)
	if err != nil {
		return nil, err
	}
	defer x.close()

	r := &Report{
		Plugin: x.target.Plugin, Profile: x.target.Profile,
		Versions: strings.Fields(printable(strings.Join(x.versions, " "))), Seed: x.seed,
	}
	r.Outcomes = x.runAll(ctx)
	r.Notes = x.notes
	r.Took = time.Since(began)
	return r, ctx.Err()
}

// runAll runs the cases until ctx ends. The outcomes are in the order of the cases.
func (x *suite) runAll(ctx context.Context) []Outcome {
	outcomes := make([]Outcome, len(x.cases))
	var begun atomic.Int64
	var workers sync.WaitGroup

	atOnce := 1
	if x.options.Parallel { // more than the number of processors, because cases wait
		atOnce = 2 * runtime.GOMAXPROCS(0)
	}

	for range atOnce {
		workers.Go(func() {
			for ctx.Err() == nil {
				i := int(begun.Add(1)) - 1
				if i >= len(x.cases) {
					return
				}
				x.progress(i)
				outcomes[i] = x.runCase(ctx, x.cases[i])
			}
		})
	}
	workers.Wait()

	return slices.DeleteFunc(outcomes, func(o Outcome) bool { return o.Verdict == "" })
}

func (x *suite) progress(i int) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.options.Progress != nil {
		fmt.Fprintf(x.options.Progress, "%d/%d %s\n", i+1, len(x.cases), x.cases[i].ID())
	}
}

// errNoNamespaces means that the process may not create namespaces, so no case can run.
var errNoNamespaces = errors.New("cannot create a network namespace: root is needed, or a user namespace (unshare -rn)")

// suite is one run of the selected cases against a plugin.
type suite struct {
	target        Target
	net           *network
	options       Options
	withTimeout   timer
	cases         []suiteCase
	omitted       []string // the cases that Options.Run leaves out, and Options.Skip does not name
	dir           string   // has a directory for each case
	versions      []string
	version       string // the cniVersion of requests, unless a case chooses another
	versionReason string // why version is not the plugin's newest; "" if it is
	limit         versionLimit
	seed          uint64
	deadline      time.Time     // zero: no budget
	killBudget    time.Duration // for the kills of one case
	killLimit     time.Duration // replaces killBudget while they are too few for a verdict
	dirCounter    atomic.Int64
	answers       answerLog
	known         knownPool
	outcomes      sync.Map // by case ID; skipIfReported may run a case before its turn
	failures      sync.Map // by case ID: the reply of the first failed call that the case reports
	refusals      sync.Map // with Single, by the signature of an ADD's error: the case that reports it

	mu    sync.Mutex // guards the following fields and Options.Progress
	notes []string
}

// newSuite selects the cases and asks the plugin for its versions. The caller must close the suite.
func newSuite(ctx context.Context, target Target, o Options, within timer) (*suite, error) {
	x := &suite{
		options: o, withTimeout: within, seed: cmp.Or(o.Seed, rand.Uint64()),
		answers: answerLog{answered: map[string]bool{}, timeouts: map[string]int{}},
	}
	if o.Timeout <= 0 {
		x.options.Timeout = DefaultTimeout
	}
	x.killBudget = max(minKillBudget, x.options.Timeout/3)
	x.killLimit = max(minKillBudget, 4*x.options.Timeout)
	if o.Budget > 0 {
		x.deadline = time.Now().Add(o.Budget)
	}

	if err := x.plan(target); err != nil {
		return nil, fmt.Errorf("examine plugin: %w", err)
	}
	if err := x.queryPlugin(ctx); err != nil {
		x.close()
		return nil, fmt.Errorf("examine plugin %s: %w", x.target.Plugin, err)
	}
	return x, nil
}

// plan checks the target and the options, selects the cases and creates their directory.
func (x *suite) plan(target Target) (err error) {
	if x.target, x.net, err = target.withDefaults(); err != nil {
		return err
	}

	run, err := regexp.Compile(x.options.Run)
	if err != nil {
		return fmt.Errorf("option Run: %w", err)
	}
	skip, err := regexp.Compile(x.options.Skip)
	if err != nil {
		return fmt.Errorf("option Skip: %w", err)
	}

	if x.options.Parallel && len(x.target.Dirs) > 0 {
		return fmt.Errorf(
			"option Parallel: cases share the directories %s; unset Parallel or Dirs, or use %s in the configuration",
			strings.Join(x.target.Dirs, ", "), Placeholder)
	}

	for _, c := range allCases() {
		switch {
		case !c.suits(x.target.Profile), x.options.Skip != "" && skip.MatchString(c.ID()):
		case run.MatchString(c.ID()):
			x.cases = append(x.cases, c)
		default:
			x.omitted = append(x.omitted, c.ID())
		}
	}

	x.dir, err = os.MkdirTemp("", "cnitest-")
	return err
}

func (x *suite) close() { _ = removeTree(x.dir) } // the cases have already reported leftovers

// note adds a note to the report, once.
func (x *suite) note(format string, args ...any) {
	note := printable(fmt.Sprintf(format, args...))

	x.mu.Lock()
	defer x.mu.Unlock()
	if !slices.Contains(x.notes, note) {
		x.notes = append(x.notes, note)
	}
}

// queryPlugin checks that the plugin can be run, and settles the version and configuration that the cases use.
func (x *suite) queryPlugin(ctx context.Context) error {
	if n, err := NewNamespace(); err != nil {
		return fmt.Errorf("%w: %w", errNoNamespaces, err)
	} else if err := n.Close(); err != nil {
		return err
	}

	if x.target.Handler == nil {
		if _, err := findExecutable(x.target.Plugin, x.target.Path); err != nil {
			return err
		}
	}

	p, err := x.newEnv(ctx, "versions")
	if err != nil {
		return err
	}
	defer p.close()

	err = catchAbort(func() {
		// Every case needs the earlier plugins of the chain, so check that they run. Their answers do not matter.
		for _, plugin := range p.net.plugins[:p.net.index] {
			p.askVersions(plugin.text("type"))
		}
		p.chooseVersion()
		p.dropRefusedKeys()
	})
	if err != nil {
		return fmt.Errorf("query versions: %w", err)
	}
	return nil
}

// dropRefusedKeys removes the optional keys that the plugin refuses from the configuration.
func (p *caseEnv) dropRefusedKeys() {
	for _, key := range p.target.Optional {
		if p.net.plugin()[key] == nil {
			continue
		}
		if got := p.add(p.container()); !got.succeeded() && strings.Contains(got.errorText(), key) {
			delete(p.net.plugin(), key)
			delete(p.config, key)
			p.note("the plugin refuses the key %s of the default configuration, so it is tested without that key", key)
		}
	}
}

func findExecutable(plugin string, dirs []string) (string, error) {
	for _, dir := range dirs {
		path := filepath.Join(dir, plugin)
		if info, err := os.Stat(path); err == nil && !info.IsDir() && info.Mode()&0o111 != 0 {
			return path, nil
		}
	}
	return "", fmt.Errorf("no executable %q in %s", plugin, strings.Join(dirs, ", "))
}

func (x *suite) delegates() []string {
	var types []string
	for _, object := range delegations(x.net.plugin(), x.target.Profile) {
		types = append(types, object.text("type"))
	}
	return types
}

// runCase returns the outcome of a case, from the cache if the case has already run.
func (x *suite) runCase(ctx context.Context, c suiteCase) Outcome {
	if known, ok := x.outcomes.Load(c.ID()); ok {
		o, _ := known.(Outcome)
		return o
	}

	began := time.Now()
	o := Outcome{CaseInfo: c.CaseInfo, Verdict: Skipped}
	for _, need := range c.needs {
		o.Reason = cmp.Or(o.Reason, x.unmet(need))
	}
	if !x.deadline.IsZero() && time.Now().After(x.deadline) {
		o.Reason = fmt.Sprintf("the time budget of %s is used up", x.options.Budget)
	}

	if o.Reason == "" {
		o = x.runOnNode(ctx, c)
	}
	if o.Verdict == Broken && o.Strength != Must && !x.options.Strict {
		o.Verdict = Warned
	}

	o.Seen, o.Reason = printable(o.Seen), printable(o.Reason)
	o.Took = time.Since(began)
	x.outcomes.Store(c.ID(), o)
	return o
}

// runOnNode runs a case on a fresh node, and turns its findings or its abort into an outcome.
func (x *suite) runOnNode(ctx context.Context, c suiteCase) (o Outcome) {
	o = Outcome{CaseInfo: c.CaseInfo, Verdict: Kept}
	p, err := x.newEnv(ctx, fmt.Sprintf("%03d", x.dirCounter.Add(1)))
	if err != nil {
		o.Verdict, o.Reason = FailedToRun, err.Error()
		return o
	}
	defer p.close()
	p.id = c.ID()

	defer func() {
		switch end := recover().(type) {
		case nil:
		case abort:
			o.Verdict, o.Reason = end.verdict, end.reason
			o.FailedCall = end.call
		default:
			panic(end)
		}

		if len(p.inherited) > 0 && o.Verdict != FailedToRun {
			o = Outcome{CaseInfo: c.CaseInfo, Verdict: Warned, Seen: strings.Join(p.inherited, "\n"), Inherited: true}
			o.Fix = skelFix
		}
		if len(p.faults) > 0 {
			o = Outcome{CaseInfo: c.CaseInfo, Verdict: Broken, Seen: strings.Join(p.faults, "\n")}
			o.Fix = cmp.Or(p.fix, o.Fix)
			if p.advice != "" {
				o.Fix = p.advice + " Else: " + o.Fix
			}
		}

		if p.breaksMust {
			o.Strength = Must
		}

		// Cancellation makes calls fail, which is not the plugin's fault.
		if ctx.Err() != nil && o.Verdict == Broken {
			o.Verdict, o.Reason = FailedToRun, context.Cause(ctx).Error()
			o.Seen = ""
		}
		p.failed = o.Verdict == FailedToRun
	}()

	c.run(p)
	return o
}

// abort is the panic value that stops a case early. Other goroutines return it to the case's goroutine as an error.
type abort struct {
	verdict Verdict
	reason  string
	call    string // see [Outcome.FailedCall]
}

func (e abort) Error() string { return e.reason }
