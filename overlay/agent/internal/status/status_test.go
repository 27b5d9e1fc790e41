package status

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

func TestHeldDeletesAreCounted(t *testing.T) {
	assert.Empty(t, heldDeletes("routes", nil))
	assert.Equal(t, []string{"routes: the deletion of a is held back as a precaution"},
		heldDeletes("routes", []string{"a"}).Strings())
	assert.Equal(t, []string{"routes: 2 deletes are held back as a precaution, such as a"},
		heldDeletes("routes", []string{"a", "b"}).Strings())
}

func TestOnlyAHungRoundIsUnhealthy(t *testing.T) {
	now := time.Now()
	assert.NoError(t, Health(reconcile.Status{Time: now}))
	assert.NoError(t, Health(reconcile.Status{Time: now, BusySince: now.Add(-time.Minute)}))
	var stuck reconcile.Finding
	require.ErrorAs(t, Health(reconcile.Status{Time: now, BusySince: now.Add(-time.Hour)}), &stuck)
	assert.Equal(t, codes.RoundStuck, stuck.Code)
}

func TestVersionsOfTheStatusFile(t *testing.T) {
	for text, want := range map[string]Report{
		`{"ready":true,"mtu":1450}`:                     {Version: 1, Ready: true, MTU: 1450},
		`{"version":1,"ready":true,"mtu":1450,"new":1}`: {Version: 1, Ready: true, MTU: 1450},
		`{"version":2,"reason":"why","mtu":"auto"}`:     {Version: 2, Reason: "why"},
	} {
		path := filepath.Join(t.TempDir(), "status.json")
		assert.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		got, err := Read(path)
		assert.NoError(t, err)
		assert.Equal(t, want, got)
	}
}

// encodings is a detail of a feature that counts its encodings.
type encodings struct{ count int }

func (e *encodings) MarshalJSON() ([]byte, error) {
	e.count++
	return []byte("0"), nil
}

// Each round publishes a report, and a changed peer does not change it.
func TestAnUnchangedReportIsNotEncodedAgain(t *testing.T) {
	status, err := install.NewFiles("status", t.TempDir(), install.Options{Names: []string{"a.json"}})
	require.NoError(t, err)
	var detail encodings
	r := &Reporter{Path: "a.json", Log: slog.New(slog.DiscardHandler), File: status}
	r.Share = func(now, _ *Report) { now.Features = map[string]any{"counter": &detail} }
	for _, converged := range []bool{true, true, false, false, true} {
		r.publish(Report{Ready: true, Targets: map[string]Target{"routes": {Converged: converged}}}, nil)
	}
	assert.Equal(t, 3, detail.count)
}

func TestAFailingPartIsAWarning(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		results, warnings := []error{errors.New("the host lacks it"), nil}, []error{}
		Retry(t.Context(), "part", QuickRetry, func(err error) { warnings = append(warnings, err) },
			func(context.Context) error { return results[len(warnings)] })
		require.Equal(t, []error{reconcile.Finding{
			Code: codes.PartFailed, Subject: "part", Message: "part: the host lacks it", Fix: "the agent will retry",
		}, nil}, warnings)
	})
}

func TestTheTextOfAnOlderAgentBecomesFindings(t *testing.T) {
	r := Report{
		Reason: "reason", Source: []string{"source"}, Blockers: []string{"blocker"},
		Warnings: []string{"warning", "advisory"}, Advisories: []string{"advisory"}, Notes: []string{"note"},
		Targets: map[string]Target{"routes": {Failing: map[string]string{"key": "error"}}},
	}
	r.upgrade()
	for level, want := range map[reconcile.Level]string{
		NotReady: "reason", FromSource: "source", reconcile.Blocker: "blocker", reconcile.Warning: "warning",
		reconcile.Advisory: "advisory", reconcile.Note: "note", FromTarget: "routes key: error",
	} {
		assert.Equal(t, reconcile.Findings{{Level: level, Code: codes.Unknown, Message: want}}, r.Of(level))
	}
}

func TestAFailingKeyIsReportedOnce(t *testing.T) {
	taken := reconcile.Finding{Code: "port-taken", Subject: "4789", Message: "is taken"}
	f := Facts{Local: []string{"device"}, Explain: func(err error) error { return err }}
	f.Engine.Targets = []reconcile.TargetStatus{
		{Name: "device", Failing: []reconcile.KeyError{{Err: taken}, {Err: errors.New("is refused")}}},
		{Name: "routes", Failing: []reconcile.KeyError{{Key: "key", Err: errors.New("error")}}},
	}
	r := (&Reporter{found: f.Failures()}).report(f, nil)
	require.Len(t, r.Of(reconcile.Warning), 2)
	assert.Equal(t, taken.Code, r.Of(reconcile.Warning)[0].Code)
	assert.Equal(t, reconcile.Findings{
		{Level: FromTarget, Code: codes.TargetFailing, Subject: "routes", Message: "routes key: error"},
	}, r.Of(FromTarget))
}

func TestAFailureNamesItsTargetOnce(t *testing.T) {
	const target = "MTU of pods"
	f := Facts{Local: []string{target}, Explain: func(err error) error { return err }}
	f.Engine.Targets = []reconcile.TargetStatus{
		{Name: target, Failing: []reconcile.KeyError{{Target: target, Key: "cni0", Err: errors.New("is refused")}}},
	}

	assert.Equal(t, 1, strings.Count(f.Failures()[0].Message, target))
}

// All targets can look converged between a change of the Pod CIDRs and the new conflist.
func TestNotReadyWithTheConflistOfFormerPodCIDRs(t *testing.T) {
	for _, old := range []bool{false, true} {
		_, settled := Facts{Topology: overlay.Topology{Self: &overlay.Peer{}}, OldConflist: old}.notReady()
		require.Equal(t, !old, settled)
	}
}

func TestAPollAsksForARefreshOnlyAfterAChange(t *testing.T) {
	var current reconcile.Findings
	refreshes := 0
	p := Poll{Read: func() reconcile.Findings { return current }, Changed: func() { refreshes++ }}
	for i, next := range []reconcile.Findings{{{Code: "waits"}}, nil} {
		current = next
		p.Check()
		p.Check()
		assert.Equal(t, next, p.Findings())
		p.Check()
		assert.Equal(t, i+1, refreshes)
	}
}

func TestEachFindingHasALogLineOfItsOwn(t *testing.T) {
	var log strings.Builder
	r := &Reporter{Log: slog.New(slog.NewTextHandler(&log, nil)), Share: func(_, _ *Report) {}}
	blocked := Report{Ready: true}
	blocked.Set(reconcile.Blocker, reconcile.Findings{{Code: "a", Message: "one"}, {Code: "b", Message: "two"}})
	r.publish(blocked, nil)
	r.SetFindings(reconcile.Findings{{Level: reconcile.Note, Code: "c", Message: "three"}})
	r.SetFindings(nil)

	assert.Contains(t, log.String(), " reason=one code=a finding=blocker\n")
	assert.Contains(t, log.String(), " reason=two code=b finding=blocker\n")
	assert.Contains(t, log.String(), `msg="finding resolved" reason=three code=c finding=note`)
}
