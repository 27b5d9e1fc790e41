package nodeagent

import (
	"bytes"
	"errors"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

func TestOnlyRoundsThatChangedSomethingAreLogged(t *testing.T) {
	for name, c := range map[string]struct {
		round reconcile.Round
		want  string
	}{
		"a failure, which the engine logs": {reconcile.Round{Failed: []reconcile.KeyError{{Target: "t", Key: "k", Err: errors.New("no")}}}, ""},
		"drift":                            {reconcile.Round{Repaired: []string{"a", "b"}}, `level=INFO msg="changes of another program are repaired" targets="a, b"` + "\n"},
		"nothing":                          {reconcile.Round{Looks: 3}, ""},
		"something":                        {reconcile.Round{Number: 2, Applied: 1}, "level=INFO msg=round number=2 took=0s applied=1 deleted=0 held=0\n"},
	} {
		t.Run(name, func(t *testing.T) {
			var out bytes.Buffer
			logRound(slog.New(slog.NewTextHandler(&out, &slog.HandlerOptions{ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
				if a.Key == slog.TimeKey {
					return slog.Attr{}
				}
				return a
			}})), c.round)
			assert.Equal(t, c.want, out.String())
		})
	}
}

func TestTheLogLimitsRepeats(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		log := options{}.newLog(&out)
		for i := range 200 {
			log.Warn("equal", "key", 1)
			log.With("key", i).Info("similar")
		}
		log.Warn("equal", "key", 2)
		assert.Equal(t, equalLines+1, strings.Count(out.String(), "msg=equal"))
		assert.Equal(t, similarLines, strings.Count(out.String(), "msg=similar"))
		out.Reset()
		time.Sleep(logWindow)
		log.Warn("equal", "key", 1)
		assert.Regexp(t, "^.*message=equal lines=190\n.*message=similar lines=80\n.*msg=equal key=1\n$", out.String())
	})
}

func TestOnlyAHungRoundIsUnhealthy(t *testing.T) {
	now := time.Now()
	assert.NoError(t, health(reconcile.Status{Time: now}))
	assert.NoError(t, health(reconcile.Status{Time: now, BusySince: now.Add(-time.Minute)}))
	assert.ErrorContains(t, health(reconcile.Status{Time: now, BusySince: now.Add(-time.Hour)}), "running for 1h0m0s")
}

func TestSamplesAreSmallAndReachAllPeers(t *testing.T) {
	var peers []overlay.Peer
	for i := range 100 {
		peers = append(peers, overlay.Peer{Name: strconv.Itoa(i)})
	}
	p, seen := &prober{size: 5, silent: map[string]overlay.Problem{"7": {}, "left": {}}}, map[string]overlay.Peer{}
	for round := range 20 {
		sample := p.sample(peers, 42+round*p.size)
		assert.LessOrEqual(t, len(sample), 6)
		assert.Contains(t, sample, "7")
		maps.Copy(seen, sample)
	}
	assert.Len(t, seen, 100)
	assert.Len(t, p.problems(), 1)
}

func TestVersionsOfTheStatusFile(t *testing.T) {
	for text, want := range map[string]report{
		`{"ready":true,"mtu":1450}`:                     {Version: 1, Ready: true, MTU: 1450},
		`{"version":1,"ready":true,"mtu":1450,"new":1}`: {Version: 1, Ready: true, MTU: 1450},
		`{"version":2,"reason":"why","mtu":"auto"}`:     {Version: 2, Reason: "why"},
	} {
		path := filepath.Join(t.TempDir(), "status.json")
		assert.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		got, err := readStatus(path)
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
	a := &agent{opts: options{status: "a.json"}, log: slog.New(slog.DiscardHandler), status: status}
	a.hooks = []hooks{{name: "counter", details: func() any { return &detail }}}
	for _, converged := range []bool{true, true, false, false, true} {
		a.publish(report{Ready: true, Targets: map[string]targetReport{"routes": {Converged: converged}}})
	}
	assert.Equal(t, 3, detail.count)
}
