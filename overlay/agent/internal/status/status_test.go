package status

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

func TestOnlyAHungRoundIsUnhealthy(t *testing.T) {
	now := time.Now()
	assert.NoError(t, Health(reconcile.Status{Time: now}))
	assert.NoError(t, Health(reconcile.Status{Time: now, BusySince: now.Add(-time.Minute)}))
	assert.ErrorContains(t, Health(reconcile.Status{Time: now, BusySince: now.Add(-time.Hour)}), "running for 1h0m0s")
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
	var faults Faults
	attempts := 0
	Retry(t.Context(), "part", QuickRetry, func(err error) { faults.Set("part", err) }, func(context.Context) error {
		if attempts++; attempts == 1 {
			return errors.New("the host lacks it")
		}
		assert.Equal(t, []string{"part: the host lacks it; the agent tries again"}, faults.Lines())
		return nil
	})
	require.Equal(t, 2, attempts)
	require.Empty(t, faults.Lines())
}

// All targets can look converged between a change of the Pod CIDRs and the new conflist.
func TestNotReadyWithTheConflistOfFormerPodCIDRs(t *testing.T) {
	for _, old := range []bool{false, true} {
		_, settled := Facts{Topology: overlay.Topology{Self: &overlay.Peer{}}, OldConflist: old}.unready()
		require.Equal(t, !old, settled)
	}
}
