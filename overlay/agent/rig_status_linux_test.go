package agent_test

import (
	"cmp"
	"encoding/json"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// report is the status file.
type report struct {
	Version              int
	Node, Reason, Device string
	Ready, Stale         bool
	PodCIDRs             []netip.Prefix
	MTU, Omitted         int
	Source, Warnings     []string
	Blockers, Notes      []string
	Findings             []result
	NoteFindings         reconcile.Findings
	Problems             []overlay.Problem
	Targets              map[string]targetReport
	Features             map[string]any
}

type targetReport struct {
	Converged bool
	Failing   map[string]string
	Held      []string
}

// awaitStatus waits until the status file satisfies a condition.
func (h *host) awaitStatus(t testing.TB, wanted func(report) bool) report {
	t.Helper()
	var r report
	awaitText(t, step/2, contentOf(h.statusFile()), func(text string) bool {
		if text == "" {
			return false
		}
		r = report{}
		require.NoError(t, json.Unmarshal([]byte(text), &r), "the status file is never seen in part")
		return wanted(r)
	}, "another status")
	return r
}

func isReady(r report) bool { return r.Ready }

func notReady(r report) bool { return !r.Ready }

// isSettled reports whether the agent has nothing left to do.
func isSettled(r report) bool {
	return r.Ready && !r.Stale && !slices.ContainsFunc(slices.Collect(maps.Values(r.Targets)), func(t targetReport) bool {
		return !t.Converged || len(t.Held) > 0
	})
}

func isHealthy(r report) bool { return isSettled(r) && len(r.Problems)+len(r.Warnings) == 0 }

// A result is a finding of the status file, or a line of check -json.
type result struct {
	Level string `json:"level"` // hides that of the finding
	Topic string
	reconcile.Finding
}

func findingsAt(all []result, levels ...string) (found reconcile.Findings) {
	for _, r := range all {
		if slices.Contains(levels, r.Level) {
			found = append(found, r.Finding)
		}
	}
	return found
}

func (r report) warnings() reconcile.Findings { return findingsAt(r.Findings, "warning", "advisory") }
func (r report) reasons() reconcile.Findings  { return findingsAt(r.Findings, "not-ready") }

// A finding is a pattern for the findings that the agent reports. An empty field matches anything.
type finding struct {
	Code    string   // a constant of package codes
	Subject string   // what the finding is about, such as a link, a file or a node
	Text    []string // values that its message or fix must contain
}

func (f finding) matches(got reconcile.Finding) bool {
	lacks := func(value string) bool { return !strings.Contains(got.Error(), value) }
	return cmp.Or(f.Code, got.Code) == got.Code && cmp.Or(f.Subject, got.Subject) == got.Subject &&
		!slices.ContainsFunc(f.Text, lacks)
}

func (f finding) in(all reconcile.Findings) bool { return slices.ContainsFunc(all, f.matches) }

func requireFinding(t testing.TB, all reconcile.Findings, f finding) {
	t.Helper()
	require.True(t, f.in(all), "want %+v in %#v", f, all)
}

// awaitOnlyFindings waits until the node has exactly these warnings and advisories, in order, and requires that it is
// ready. Earlier reports may differ, because the agent also reads the host in the middle of a change.
func (h *host) awaitOnlyFindings(t testing.TB, want ...finding) report {
	t.Helper()
	r := h.awaitStatus(t, func(r report) bool { return slices.EqualFunc(want, r.warnings(), finding.matches) })
	assert.True(t, r.Ready)
	assert.Equal(t, r.warnings().Strings(), r.Warnings, "the text for older readers")
	return r
}

// awaitNoFindings waits until the node has no warnings or advisories at all, and requires that it is ready.
func (h *host) awaitNoFindings(t testing.TB) {
	t.Helper()
	h.awaitOnlyFindings(t)
}

// awaitFinding waits until the node is ready and reports the finding as a warning or an advisory.
func (h *host) awaitFinding(t testing.TB, f finding) {
	t.Helper()
	h.awaitStatus(t, func(r report) bool { return r.Ready && f.in(r.warnings()) })
}

// awaitNoFinding waits until the node is ready and has no such warning or advisory.
func (h *host) awaitNoFinding(t testing.TB, f finding) {
	t.Helper()
	h.awaitStatus(t, func(r report) bool { return r.Ready && !f.in(r.warnings()) })
}

// awaitNote waits until the node reports the finding as a note.
func (h *host) awaitNote(t testing.TB, f finding) {
	t.Helper()
	r := h.awaitStatus(t, func(r report) bool { return f.in(r.NoteFindings) })
	assert.Equal(t, r.NoteFindings.Strings(), r.Notes, "the text for older readers")
}

// awaitNoNote waits until the node has no such note.
func (h *host) awaitNoNote(t testing.TB, f finding) {
	t.Helper()
	h.awaitStatus(t, func(r report) bool { return !f.in(r.NoteFindings) })
}

// awaitNotReady waits until the node is not ready because of the finding.
func (h *host) awaitNotReady(t testing.TB, f finding) report {
	t.Helper()
	return h.awaitStatus(t, func(r report) bool { return !r.Ready && f.in(r.reasons()) })
}

// awaitFirstNotReady is like awaitNotReady, but the first report that is not ready must already have the finding.
func (h *host) awaitFirstNotReady(t testing.TB, f finding) report {
	t.Helper()
	r := h.awaitStatus(t, notReady)
	requireFinding(t, r.reasons(), f)
	return r
}

// checkReport is the output of check -json.
type checkReport struct {
	Faults  int
	Results []result
}

// check runs the command check, and requires an exit code.
func (h *host) check(t testing.TB, code int, flags ...string) (r checkReport) {
	t.Helper()
	out := h.runCommand(t, code, "check", append([]string{"-json", "-host-root", h.dir}, flags...)...)
	require.NoError(t, json.NewDecoder(strings.NewReader(out)).Decode(&r), out)
	return r
}

// of returns the results with a level and a topic.
func (r checkReport) of(level, topic string) reconcile.Findings {
	return findingsAt(slices.DeleteFunc(slices.Clone(r.Results), func(r result) bool { return r.Topic != topic }), level)
}

// require fails the test unless there is a matching result with the level ("ok", "note" or "fail") and the topic.
func (r checkReport) require(t testing.TB, level, topic string, f finding) {
	t.Helper()
	require.True(t, f.in(r.of(level, topic)), "want %s %s %+v in %#v", level, topic, f, r.Results)
}

// awaitCleanCheck repeats the command check until it does not find a fault.
func (h *host) awaitCleanCheck(t *testing.T) {
	t.Helper()
	for began := time.Now(); ; time.Sleep(10 * step) {
		out, err := h.ns.Command(t.Context(), agentProgram(t), "check", "-status-file", h.statusFile()).CombinedOutput()
		if err == nil {
			return
		}
		require.Less(t, time.Since(began), patience, "%s", out)
	}
}

// awaitBlocker waits until the strict probe fails because of the finding, and requires that the node stays ready.
func (h *host) awaitBlocker(t *testing.T, f finding) {
	t.Helper()
	h.awaitPage(t, "/readyz", "200 OK")
	h.awaitStatus(t, func(r report) bool { return f.in(findingsAt(r.Findings, "blocker")) })
	h.awaitPage(t, strictProbe, append([]string{"503 "}, f.Text...)...)
	h.awaitSocket(t)
	headline, _, _ := strings.Cut(h.runCommand(t, exitOK, "status"), "\n")
	require.Contains(t, headline, ": degraded: ")
	for _, value := range f.Text {
		require.Contains(t, headline, value)
	}
}
