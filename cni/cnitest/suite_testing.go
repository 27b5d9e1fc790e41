package cnitest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// seedVariable is the environment variable with the seed for [Run].
const seedVariable = "CNITEST_SEED"

// Run examines a plugin with one subtest per case, "group/case". A broken "must" rule fails
// its subtest, and the message has the command that repeats the case with the same seed. A
// broken "should" rule is a warning in the log, repeated in the last line; with
// [Options.Strict] it fails the subtest too. Cases that do not apply are skipped with the
// reason. With [Options.Parallel] the subtests run in parallel. The variable CNITEST_SEED
// sets the seed, unless the options have one.
//
// Without the permission to create network namespaces the test is skipped; with CI=true in
// the environment it fails. With -short it is always skipped, because it takes long.
func Run(t *testing.T, target Target, o Options) {
	t.Helper()
	if testing.Short() {
		t.Skip("the conformance suite is slow; run the test without -short")
	}

	o, err := o.withEnvSeed()
	if err != nil {
		t.Fatal(err)
	}
	x := testSuite(t, target, o)
	t.Logf("%s as %s, versions %s, seed %d", x.target.Plugin, x.target.Profile, printable(fmt.Sprint(x.versions)), x.seed)

	outcomes := make([]Outcome, len(x.cases))
	t.Cleanup(func() { x.logSummary(t, outcomes) }) // a cleanup also waits for parallel subtests
	for i, c := range x.cases {
		t.Run(c.ID(), func(t *testing.T) {
			if o.Parallel {
				t.Parallel()
			}
			outcomes[i] = x.runCase(t.Context(), c)
			outcomes[i].report(t, x.seed)
		})
	}
}

// logSummary logs the remarks that do not belong to a single case.
func (x *suite) logSummary(t *testing.T, outcomes []Outcome) {
	t.Helper()
	for _, note := range x.notes {
		t.Log(note)
	}

	var warned, inherited []string
	for _, o := range outcomes {
		if o.Inherited {
			inherited = append(inherited, o.ID())
		} else if o.Verdict == Warned {
			warned = append(warned, o.ID())
		}
	}

	if len(warned) > 0 {
		t.Logf("these warnings would fail the test with Options.Strict: %s", strings.Join(warned, ", "))
	}
	if len(inherited) > 0 {
		t.Logf("warnings caused by skel: %s", strings.Join(inherited, ", "))
	}
}

// testSuite returns a suite that ends with the test. Without the permission to create
// namespaces the test is skipped.
func testSuite(t testing.TB, target Target, o Options) *suite {
	t.Helper()
	x, err := newSuite(t.Context(), target, o, context.WithTimeout)
	if errors.Is(err, errNoNamespaces) {
		testenv.Need(t, testenv.Namespaces, err)
	}
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(x.close)
	return x
}

// withEnvSeed takes the seed from CNITEST_SEED unless the options have one.
func (o Options) withEnvSeed() (Options, error) {
	if text := os.Getenv(seedVariable); text != "" && o.Seed == 0 {
		seed, err := strconv.ParseUint(text, 10, 64)
		if err != nil {
			return o, fmt.Errorf("variable %s=%s: is not a number; set it to the seed that a failure prints: %w",
				seedVariable, text, err)
		}
		o.Seed = seed
	}
	return o, nil
}

// report logs the outcome as the result of a test.
func (o Outcome) report(t *testing.T, seed uint64) {
	t.Helper()
	switch o.Verdict {
	case Broken:
		t.Errorf("%s %s be kept: %s\nseen: %s\nfix: %s\n%s\n%s",
			rulesText(o.Rows), o.Strength, o.About, o.Seen, o.Fix, "to read the rules: cnisanity -list -v, or cnitest.Rules",
			o.withRaceNote(rerunCommand(t.Name(), seed)))
	case Warned:
		t.Logf("warning: %s %s be kept: %s\nseen: %s\nfix: %s", rulesText(o.Rows), o.Strength, o.About, o.Seen, o.Fix)
	case FailedToRun:
		t.Errorf("the case could not be run: %s\n%s", o.Reason, o.withRaceNote(rerunCommand(t.Name(), seed)))
	case Skipped:
		t.Skip(o.Reason)
	case Kept:
	}
}

// rerunCommand returns the command that runs one test alone.
func rerunCommand(test string, seed uint64) string {
	parts := strings.Split(test, "/")
	for i, part := range parts {
		parts[i] = "^" + regexp.QuoteMeta(part) + "$"
	}
	return fmt.Sprintf("to rerun this case: %s=%d go test -run '%s'", seedVariable, seed, strings.Join(parts, "/"))
}

// Lifecycle is a container runtime for the unit tests of a plugin. It has one container on
// a node of its own, and runs the commands for it, with prevResult and all other values
// that a runtime derives. Its methods return the plugin's error as [*cni.Error]. Use a
// Lifecycle from one goroutine.
type Lifecycle struct {
	env        *caseEnv
	attachment *attachment
}

// NewLifecycle creates a node and a container for the target, and removes them at the end
// of the test. An error fails the test; without the permission to create network namespaces
// the test is skipped, unless CI=true is in the environment.
func NewLifecycle(t testing.TB, target Target) *Lifecycle {
	t.Helper()
	p, err := testSuite(t, target, Options{}).newEnv(t.Context(), "lifecycle")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.close)

	l := &Lifecycle{env: p}
	if err := catchAbort(func() { l.attachment = p.container() }); err != nil {
		t.Fatal(err)
	}
	return l
}

// Node returns the network namespace that represents the node.
func (l *Lifecycle) Node() *Namespace { return l.env.node }

// Container returns the network namespace of the container.
func (l *Lifecycle) Container() *Namespace { return l.attachment.ns }

// Dir returns the directory that replaces [Placeholder] in the configuration.
func (l *Lifecycle) Dir() string { return l.env.stateDir() }

// Add runs ADD. Before the first ADD it runs the plugins before the tested one. For a
// chained plugin without earlier plugins, the kit creates the interface.
func (l *Lifecycle) Add() (*cni.Result, error) {
	var got reply
	if err := l.result(func() reply { got = l.env.add(l.attachment); return got }); err != nil {
		return nil, err
	}
	return cni.ParseResult(got.stdout, l.attachment.version)
}

// Check runs CHECK with the result of the last ADD.
func (l *Lifecycle) Check() error { return l.result(func() reply { return l.env.check(l.attachment) }) }

// Del runs DEL with the result of the last ADD, if any.
func (l *Lifecycle) Del() error { return l.result(func() reply { return l.env.del(l.attachment) }) }

// Status runs STATUS.
func (l *Lifecycle) Status() error { return l.result(l.env.status) }

// GC runs GC. The list of valid attachments contains the container if valid is true, and is
// otherwise empty.
func (l *Lifecycle) GC(valid bool) error {
	list := []*attachment{l.attachment}
	if !valid {
		list = nil
	}
	return l.result(func() reply { return l.env.gc(list...) })
}

// Vanish removes the container's namespace with all its content.
func (l *Lifecycle) Vanish() error { return catchAbort(func() { l.env.removeNetns(l.attachment) }) }

// Run calls ADD, CHECK, DEL, DEL, and GC with an empty list of valid attachments, as far as
// the version has these commands, and repeats the sequence once. It returns the result of
// the ADD. Leftovers of the second round on the node or in the container are an error.
func (l *Lifecycle) Run() (result *cni.Result, err error) {
	for round := range 2 {
		var before State
		if err = catchAbort(func() { before = l.env.snapshot(l.attachment) }); err == nil {
			result, err = l.runOnce()
		}
		if err == nil && round == 1 {
			err = catchAbort(func() {
				if left := l.env.settledDiff(before, l.attachment); left != "" {
					l.env.must(fmt.Errorf(
						"a container's lifecycle changed the node or its namespace (+ left behind, - removed):\n%s", left))
				}
			})
		}
		if err != nil {
			return nil, err
		}
	}
	return result, nil
}

// runOnce runs ADD, CHECK, DEL twice and GC, as far as the CNI version has them, and returns the result of ADD.
func (l *Lifecycle) runOnce() (*cni.Result, error) {
	result, err := l.Add()
	if err != nil {
		return nil, fmt.Errorf("ADD: %w", err)
	}

	for _, step := range []struct {
		what, since string
		run         func() error
	}{
		{"CHECK", "0.4.0", l.Check}, {"DEL", "", l.Del}, {"second DEL", "", l.Del},
		{"GC", "1.1.0", func() error { return l.GC(false /* valid */) }},
	} {
		if l.env.version < step.since {
			continue
		}
		if err := step.run(); err != nil {
			return nil, fmt.Errorf("%s: %w", step.what, err)
		}
	}
	return result, nil
}

func (l *Lifecycle) result(call func() reply) error {
	var got reply
	if err := catchAbort(func() { got = call() }); err != nil {
		return err
	}
	return got.err()
}

// catchAbort runs fn and turns an [abort] panic into an error.
func catchAbort(fn func()) (err error) {
	defer func() {
		switch end := recover().(type) {
		case nil:
		case abort:
			err = errors.New(end.reason)
		default:
			panic(end)
		}
	}()

	fn()
	return nil
}

// err returns the error that the plugin reported, nil if it succeeded.
func (r reply) err() error {
	if r.succeeded() {
		return nil
	}

	var e cni.Error
	if r.document() != nil && json.Unmarshal(r.stdout, &e) == nil && e.Msg != "" {
		return &e
	}
	return fmt.Errorf("%s: %s", r.what(), r)
}

// GoldenUpdate is an environment variable: set to 1, it makes [Golden] write files instead
// of comparing with them.
const GoldenUpdate = "CNITEST_UPDATE"

// Golden compares a result with a file of the test, such as testdata/add.json. It replaces
// values that differ between runs by names: MAC addresses by "mac-1" and so on, sandboxes
// by "netns-1", and veth interfaces of the node by "veth-1".
func Golden(t testing.TB, file string, r *cni.Result) {
	t.Helper()
	got, err := golden(r)
	if err != nil {
		t.Fatalf("render result: %v", err)
	}

	if os.Getenv(GoldenUpdate) == "1" {
		if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(file, got, 0o644); err != nil { //nolint:gosec // a file of the source
			t.Fatal(err)
		}
		return
	}

	want, err := os.ReadFile(file)
	if err != nil {
		t.Fatalf("%v; run the test with %s=1 to write it", err, GoldenUpdate)
	}
	if !bytes.Equal(want, got) {
		t.Errorf("the result differs from %s; run the test with %s=1 if it is right\nhave: %s\nwant: %s",
			file, GoldenUpdate, got, want)
	}
}

// golden renders a result as JSON, with stable names for the values that differ between runs.
func golden(r *cni.Result) ([]byte, error) {
	c := r.Clone()
	macs := names{}
	sandboxes := names{}
	veths := names{}
	for i := range c.Interfaces {
		iface := &c.Interfaces[i]
		iface.MAC = macs.of("mac", iface.MAC)
		if iface.Sandbox == "" && strings.HasPrefix(iface.Name, "veth") {
			iface.Name = veths.of("veth", iface.Name)
		}
		iface.Sandbox = sandboxes.of("netns", iface.Sandbox)
	}

	text, err := json.MarshalIndent(c, "", "  ")
	return append(text, '\n'), err
}

// names maps values to names, in the order of their occurrence.
type names map[string]string

func (n names) of(kind, value string) string {
	if value == "" {
		return ""
	}
	if _, ok := n[value]; !ok {
		n[value] = fmt.Sprintf("%s-%d", kind, len(n)+1)
	}
	return n[value]
}
