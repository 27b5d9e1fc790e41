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
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/vxlan"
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
			`level=INFO msg="repaired changes made by another program" targets="a, b"` + "\n",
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
		a := &agent{opts: &options{}, hooks: []startedFeature{{Hooks: Hooks{PodAdded: added, Optional: c.optional}}}}
		a.opts.Serve.Notices = true
		a.faults.Set(servePart, reconcile.Findings{{Message: "the socket is taken"}})
		assert.Equal(t, c.want, a.offeredServices().Notices, name)
	}
}

func TestTheNetworkNamesTheDefaultPaths(t *testing.T) {
	var help strings.Builder
	require.Zero(t, Execute(t.Context(), Config{Network: "mynet"}, []string{"help", "run"}, &help, io.Discard))
	for _, path := range []string{"/run/mynet/status.json", "10-mynet.conflist", "/etc/mynet/topology.json"} {
		assert.Contains(t, strings.ReplaceAll(help.String(), `"`, ""), "(default "+path+")")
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

func TestAMigrationAsksTheBackendAboutChecksumOffload(t *testing.T) {
	for _, skip := range []bool{false, true} {
		backend, err := vxlan.New(vxlan.Config{SkipChecksumOffload: skip})
		require.NoError(t, err)
		flags, err := cli.Command{}.NewFlags() // without -checksum-offload
		require.NoError(t, err)

		o := &options{Config: Config{Backend: backend}, flags: flags}
		assert.Equal(t, !skip, o.flannelConfig().Offloads)
	}
}
