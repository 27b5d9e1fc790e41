package agent_test

import (
	"cmp"
	"encoding/json"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"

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

// status waits until the status file satisfies a condition.
func (h *host) status(t testing.TB, wanted func(report) bool) report {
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

// A cause selects findings by code, by subject, and by values in their text. An empty part selects all.
type cause struct {
	code, subject string
	values        []string
}

func finding(code, subject string, values ...string) cause { return cause{code, subject, values} }

func (c cause) matches(f reconcile.Finding) bool {
	lacks := func(value string) bool { return !strings.Contains(f.Error(), value) }
	return cmp.Or(c.code, f.Code) == f.Code && cmp.Or(c.subject, f.Subject) == f.Subject &&
		!slices.ContainsFunc(c.values, lacks)
}

func (c cause) in(all reconcile.Findings) bool { return slices.ContainsFunc(all, c.matches) }

func requireFinding(t testing.TB, all reconcile.Findings, c cause) {
	t.Helper()
	require.True(t, c.in(all), "want %+v in %#v", c, all)
}

// warned waits until the status has one warning for each cause and no others, and requires that the node is ready.
// Earlier warnings may differ, because the agent also reads the host in the middle of a change.
func (h *host) warned(t testing.TB, causes ...cause) report {
	t.Helper()
	r := h.status(t, func(r report) bool { return slices.EqualFunc(causes, r.warnings(), cause.matches) })
	assert.True(t, r.Ready)
	assert.Equal(t, r.warnings().Strings(), r.Warnings, "the text for older readers")
	return r
}

// unwarned is like warned, for a status without warnings.
func (h *host) unwarned(t testing.TB) {
	t.Helper()
	h.warned(t)
}

// awaitWarning waits until a ready node has a warning for a cause, or has none.
func (h *host) awaitWarning(t testing.TB, c cause, want bool) {
	t.Helper()
	h.status(t, func(r report) bool { return r.Ready && c.in(r.warnings()) == want })
}

// awaitReason waits until the node is not ready for a cause.
func (h *host) awaitReason(t testing.TB, c cause) report {
	t.Helper()
	return h.status(t, func(r report) bool { return !r.Ready && c.in(r.reasons()) })
}

// notReadyFor is like awaitReason, but the first report of a node that is not ready must have the cause.
func (h *host) notReadyFor(t testing.TB, c cause) report {
	t.Helper()
	r := h.status(t, notReady)
	requireFinding(t, r.reasons(), c)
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
	out := h.cli(t, code, "check", append([]string{"-json", "-host-root", h.dir}, flags...)...)
	require.NoError(t, json.NewDecoder(strings.NewReader(out)).Decode(&r), out)
	return r
}

// of returns the results with a level and a topic.
func (r checkReport) of(level, topic string) reconcile.Findings {
	return findingsAt(slices.DeleteFunc(slices.Clone(r.Results), func(r result) bool { return r.Topic != topic }), level)
}

// has requires a result.
func (r checkReport) has(t testing.TB, level, topic string, c cause) {
	t.Helper()
	require.True(t, c.in(r.of(level, topic)), "want %s %s %+v in %#v", level, topic, c, r.Results)
}
