package agent

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/reconcile"
)

func TestOnlyRoundsThatChangedSomethingAreLogged(t *testing.T) {
	for name, c := range map[string]struct {
		round reconcile.Round
		want  string
	}{
		"a failure, which the engine logs": {
			reconcile.Round{Failed: []reconcile.KeyError{{Target: "t", Key: "k", Err: errors.New("no")}}}, "",
		},
		"drift": {
			reconcile.Round{Repaired: []string{"a", "b"}},
			`level=INFO msg="changes of another program are repaired" targets="a, b"` + "\n",
		},
		"nothing": {reconcile.Round{Looks: 3}, ""},
		"something": {
			reconcile.Round{Number: 2, Applied: 1}, "level=INFO msg=round number=2 took=0s applied=1 deleted=0 held=0\n",
		},
	} {
		t.Run(name, func(t *testing.T) {
			var out bytes.Buffer
			logRound(slog.New(slog.NewTextHandler(&out, &slog.HandlerOptions{
				ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
					if a.Key == slog.TimeKey {
						return slog.Attr{}
					}
					return a
				},
			})), c.round)
			assert.Equal(t, c.want, out.String())
		})
	}
}

func TestProtectionsKeepTheirNotices(t *testing.T) {
	added := func(context.Context, server.Attachment) error { return nil }
	for name, c := range map[string]struct {
		optional func() bool
		want     bool
	}{
		"by default": {nil, true},
		"required":   {func() bool { return false }, true},
		"optional":   {func() bool { return true }, false},
	} {
		a := &agent{opts: &options{}, hooks: []started{{Hooks: Hooks{PodAdded: added, Optional: c.optional}}}}
		a.opts.Serve.Notices = true
		a.faults.Set(servePart, reconcile.Findings{{Message: "the socket is taken"}})
		assert.Equal(t, c.want, a.offered().Notices, name)
	}
}

func TestTheNetworkNamesTheDefaultPaths(t *testing.T) {
	var help strings.Builder
	require.Zero(t, Execute(t.Context(), Config{Network: "mynet"}, []string{"help", "run"}, &help, io.Discard))
	for _, path := range []string{"/run/mynet/status.json", "10-mynet.conflist", "/etc/mynet/topology.json"} {
		assert.Contains(t, help.String(), `(default "`+path+`")`)
	}
}

func TestABackendIsRequired(t *testing.T) {
	require.ErrorContains(t, Run(t.Context(), Config{Node: "a"}), "set Config.Backend")
}

func TestOnlyAnAdvertisedMTUChangesTheOwn(t *testing.T) {
	peers := func(mtu int) []overlay.Peer { return []overlay.Peer{{Tunnel: overlay.Parameters{MTU: mtu}}} }
	assert.False(t, changesMTU(overlay.Change{Added: peers(0)}))
	assert.False(t, changesMTU(overlay.Change{Removed: peers(1450), Added: peers(1450)}))
	assert.True(t, changesMTU(overlay.Change{Removed: peers(1450), Added: peers(1400)}))
	assert.True(t, changesMTU(overlay.Change{Removed: peers(1400)}))
}

func TestUninstallDoesNotNeedTheFlagsOfRun(t *testing.T) {
	var rack string
	configured := func(_ *Config) error { return fmt.Errorf("rack %q", rack) }
	var stderr strings.Builder
	Execute(t.Context(), Config{Features: []Feature{
		{Flags: func(f *flag.FlagSet) { f.StringVar(&rack, "rack", "r0", "") }, Configure: configured},
		{UninstallFlags: func(*flag.FlagSet) {}, Configure: func(c *Config) error {
			return fmt.Errorf("after %w", configured(c))
		}},
	}}, []string{"uninstall"}, io.Discard, &stderr)
	require.Contains(t, stderr.String(), `after rack "r0"`)
}

func TestTheWarningsOfABackendDecideWhichFindingsCount(t *testing.T) {
	kept := reconcile.Finding{Code: "kept", Message: "is down", Fix: "set it up"}
	a := &agent{backend: &filter.Backend{Backend: named{}}}
	a.facts.Findings = func() reconcile.Findings { return reconcile.Findings{kept, {Code: "dropped"}} }
	assert.Len(t, a.backendFindings(), 2)
	a.facts.Warnings = func() []string { return []string{"added", kept.Error()} }
	assert.Equal(t, reconcile.Findings{{Code: codeBackend, Subject: "own", Message: "added"}, kept}, a.backendFindings())
}

func TestAFaultThatEndsWhileItIsReadIsNotReportedWithoutItsCode(t *testing.T) {
	faults := reconcile.Findings{{Code: "ends", Message: "is strict"}, {Code: "stays", Message: "is down"}}
	a := &agent{backend: &filter.Backend{Backend: named{}}}
	a.facts.Findings = func() reconcile.Findings { return faults }
	a.facts.Warnings = func() []string {
		lines := faults.Strings()
		faults = faults[len(faults)-1:]
		return lines
	}
	assert.Equal(t, reconcile.Findings{{Code: "stays", Message: "is down"}}, a.backendFindings())
}

func TestTheMinorFindingsOfABackendAreAdvisories(t *testing.T) {
	minor := reconcile.Findings{{Code: "minor"}}
	a := &agent{}
	a.facts.MinorFindings = func() reconcile.Findings { return minor }
	assert.Equal(t, minor, a.advisories())
}

type named struct{ overlay.Backend }

func (named) Name() string { return "own" }
