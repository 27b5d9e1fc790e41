package cnitest_test

import (
	"context"
	"errors"
	"os/exec"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

type anyConfig struct{}

// passing is a chained plugin that changes nothing.
func passing() cni.Handler {
	return cni.Plugin[anyConfig]{
		Type:   "passing",
		Add:    func(_ context.Context, r *cni.Request[anyConfig]) (*cni.Result, error) { return r.PrevResult, nil },
		Del:    cni.NoState[anyConfig],
		Check:  cni.NoState[anyConfig],
		Status: cni.Ready[anyConfig],
		GC:     cni.NoState[anyConfig],
	}.Handler()
}

// handler changes the answers of another handler.
type handler struct {
	cni.Handler
	change func(inv cni.Invocation, out []byte, err error) ([]byte, error)
}

func (h handler) Handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	out, err := h.Handler.Handle(ctx, inv)
	return h.change(inv, out, err)
}

func examine(t *testing.T, h cni.Handler, o cnitest.Options) *cnitest.Report {
	t.Helper()
	testenv.NetAdmin(t)
	r, err := cnitest.Examine(t.Context(), cnitest.Target{
		Config: []byte(`{"name": "net", "type": "passing"}`), Profile: cnitest.ProfileChained, Handler: h,
	}, o)
	require.NoError(t, err)
	return r
}

func verdicts(r *cnitest.Report, v cnitest.Verdict) (ids []string) {
	for _, o := range r.Outcomes {
		if o.Verdict == v {
			ids = append(ids, o.ID())
		}
	}
	return ids
}

// caught returns the broken cases of a report.
func caught(r *cnitest.Report) []string {
	return append(verdicts(r, cnitest.Broken), verdicts(r, cnitest.Warned)...)
}

func TestExamineFindsASingleFault(t *testing.T) {
	loud := handler{passing(), func(inv cni.Invocation, out []byte, err error) ([]byte, error) {
		if inv.Command == cni.CommandVersion {
			out = []byte(`{"cniVersion": "1.1.0", "supportedVersions": ["0.4.0", "1.0.0", "1.1.0"]}`)
		}
		return out, err
	}}
	o := cnitest.Options{Run: "^(protocol|version)/", Seed: 7}
	good := examine(t, passing(), o)
	require.Empty(t, verdicts(good, cnitest.Broken))
	require.Empty(t, verdicts(good, cnitest.FailedToRun))
	require.NotEmpty(t, verdicts(good, cnitest.Kept))
	require.EqualValues(t, 7, good.Seed)

	bad := examine(t, loud, o)
	require.Equal(t, []string{"version/echo"}, verdicts(bad, cnitest.Broken))
	require.Equal(t, len(good.Outcomes), len(bad.Outcomes))
	for _, o := range bad.Outcomes {
		if o.Verdict == cnitest.Broken {
			require.Contains(t, o.Seen, `VERSION with cniVersion "1.0.0" answers cniVersion "1.1.0"`)
		}
	}
}

func TestOptionsChooseCases(t *testing.T) {
	r := examine(t, passing(), cnitest.Options{Run: "^version/", Skip: "echo$"})
	require.Equal(t, []string{"version/answer", "version/environment", "version/unsupported", "version/known"},
		verdicts(r, cnitest.Kept))
	require.Equal(t, cni.SupportedVersions(), r.Versions)
}

// TestParallel checks that the report is the same, in the same order.
func TestParallel(t *testing.T) {
	o := cnitest.Options{Run: "^(version|del)/", Seed: 1}
	summarize := func() (lines []string) {
		for _, outcome := range examine(t, flawed(), o).Outcomes {
			lines = append(lines, outcome.ID()+" "+string(outcome.Verdict)+" "+outcome.Reason)
		}
		return lines
	}
	want := summarize()
	require.Contains(t, want, "version/echo broken ")
	o.Parallel = true
	require.Equal(t, want, summarize())
}

// TestParallelCasesMeet uses a plugin that answers the first ADD only during an ADD of
// another case.
func TestParallelCasesMeet(t *testing.T) {
	var calls atomic.Int32
	met := make(chan struct{})
	waiting := handler{passing(), func(inv cni.Invocation, out []byte, err error) ([]byte, error) {
		if inv.Command != cni.CommandAdd {
			return out, err
		}
		if calls.Add(1) == 2 {
			close(met)
		}
		select {
		case <-met:
			return out, err
		case <-time.After(30 * time.Second):
			return nil, errors.New("no other case came")
		}
	}}
	r := examine(t, waiting,
		cnitest.Options{Run: "^(protocol/result|del/succeeds)$", Timeout: time.Minute, Parallel: true})
	require.Equal(t, []string{"protocol/result", "del/succeeds"}, verdicts(r, cnitest.Kept))
}

func TestBudget(t *testing.T) {
	r := examine(t, passing(), cnitest.Options{Run: "^version/", Budget: time.Nanosecond})
	require.Len(t, r.Outcomes, 5)
	for _, o := range r.Outcomes {
		require.Equal(t, cnitest.Skipped, o.Verdict)
		require.Equal(t, "the time budget of 1ns is used up", o.Reason)
	}
	require.Empty(t,
		verdicts(examine(t, passing(), cnitest.Options{Run: "^version/", Budget: time.Hour}), cnitest.Skipped))
}

func TestExamineRefusesUnusableTargets(t *testing.T) {
	for name, c := range map[string]struct {
		target cnitest.Target
		o      cnitest.Options
		want   string
	}{
		"no configuration": {cnitest.Target{Handler: passing()}, cnitest.Options{}, "configuration"},
		"no type":          {cnitest.Target{Handler: passing(), Config: []byte(`{}`)}, cnitest.Options{}, "type"},
		"not in the list": {cnitest.Target{
			Plugin: "b", Handler: passing(), Config: []byte(`{"plugins": [{"type": "a"}]}`),
		}, cnitest.Options{}, `"b"`},
		"no profile": {
			cnitest.Target{Handler: passing(), Config: []byte(`{"type": "a"}`), Profile: "other"}, cnitest.Options{}, "other",
		},
		"no plugin": {cnitest.Target{Config: []byte(`{"type": "a"}`)}, cnitest.Options{}, "Path"},
		"shared state": {
			cnitest.Target{Handler: passing(), Config: []byte(`{"type": "a"}`), Dirs: []string{"x"}},
			cnitest.Options{Parallel: true}, "option Parallel",
		},
		"bad expression": {
			cnitest.Target{Handler: passing(), Config: []byte(`{"type": "a"}`)}, cnitest.Options{Run: "("}, "option Run",
		},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := cnitest.Examine(t.Context(), c.target, c.o)
			require.ErrorContains(t, err, c.want)
		})
	}
}

// TestPluginsBeforeAreNotBlamedOnThePluginUnderTest checks that the state of earlier plugins
// for an attachment is not reported.
func TestPluginsBeforeAreNotBlamedOnThePluginUnderTest(t *testing.T) {
	testenv.NetAdmin(t)
	testenv.Tool(t, "sh")
	before := &cnitest.Scripted{Replies: map[cni.Command]cnitest.Reply{cni.CommandAdd: {
		Stdout: `{"cniVersion": "1.0.0"}`,
		First:  `echo taken >"$(sed 's/.*"state":"\([^"]*\)".*/\1/' "$home/calls/$n/stdin")/$CNI_CONTAINERID"`,
	}}}
	dir := t.TempDir()
	require.NoError(t, before.Install(dir, "before"))
	r, err := cnitest.Examine(t.Context(), cnitest.Target{
		Plugin: "passing", Handler: passing(), Path: []string{dir}, Profile: cnitest.ProfileChained,
		Config: []byte(
			`{"cniVersion": "1.0.0", "name": "net", "plugins": [{"type": "before", "state": "{{dir}}"}, {"type": "passing"}]}`),
	}, cnitest.Options{Run: "^del/"})
	require.NoError(t, err)
	require.Empty(t, caught(r), "%+v", r.Outcomes)
	require.Equal(t, []string{"del/no-namespace-leaves-nothing"}, verdicts(r, cnitest.Skipped),
		"the plugin under test does not create anything")
	calls, err := before.Calls()
	require.NoError(t, err)
	require.NotEmpty(t, calls)
}

// TestVersionWithoutAnswer checks that no further calls are made.
func TestVersionWithoutAnswer(t *testing.T) {
	t.Parallel()
	testenv.NetAdmin(t)
	testenv.Tool(t, "sh")
	dir := t.TempDir()
	s := &cnitest.Scripted{Replies: map[cni.Command]cnitest.Reply{cni.CommandVersion: {Delay: time.Hour}}}
	require.NoError(t, s.Install(dir, "silent"))
	_, err := cnitest.Examine(t.Context(), cnitest.Target{Config: []byte(`{"type": "silent"}`), Path: []string{dir}},
		cnitest.Options{Timeout: time.Second})
	require.ErrorContains(t, err, "VERSION got no answer within 1s")
}

// TestDependencies checks that the test of a plugin that imports the kit links only these
// modules. The module for system calls is also a requirement of netlink.
func TestDependencies(t *testing.T) {
	out, err := exec.CommandContext(t.Context(), testenv.Tool(t, "go"), "list", "-deps", "-f",
		"{{with .Module}}{{.Path}}{{end}}", ".").Output()
	require.NoError(t, err)
	modules := strings.Fields(string(out))
	slices.Sort(modules)
	require.Equal(t, []string{
		"github.com/cnikit/cnikit",
		"github.com/containernetworking/cni",
		"github.com/moby/sys/mountinfo",
		"github.com/vishvananda/netlink",
		"github.com/vishvananda/netns",
		"golang.org/x/sys",
	}, slices.Compact(modules))
}
