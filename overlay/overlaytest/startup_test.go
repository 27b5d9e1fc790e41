package overlaytest

import (
	"os/exec"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/reconcile"
)

func TestTryStartReturnsTheLastMessageOfAnAgentThatExits(t *testing.T) {
	t.Parallel()
	n := referenceNodes(t, 1)[0]
	require.ErrorContains(t, n.TryStart("-first"), "-first")

	err := n.TryStart("-topology", TopologyFile, "-mtu=1")
	require.ErrorAs(t, err, new(*exec.ExitError))
	assert.ErrorContains(t, err, "-mtu")
	assert.NotContains(t, err.Error(), "-first", "that was an earlier agent")

	n.Start("-topology", TopologyFile, "-plugin=ptp")
}

func TestTryStartReturnsTheFixOfANodeThatIsNotReady(t *testing.T) {
	t.Parallel()
	n := referenceNodes(t, 1)[0]
	n.Addresses = []string{"192.0.2.99"}

	err := n.TryStart("-topology", TopologyFile, "-plugin=ptp")
	require.ErrorContains(t, err, "makes no progress: the node is not ready")
	var found reconcile.Finding
	require.ErrorAs(t, err, &found)
	assert.Equal(t, codes.UnderlayAddress, found.Code)
	assert.NotEmpty(t, found.Fix)
	assert.ErrorContains(t, err, found.Fix)
	n.Stop()
}

func TestOnlyAFaultWithoutProgressEndsAStart(t *testing.T) {
	with := func(level reconcile.Level, subject int) report {
		return report{
			Targets:  map[string]struct{ Converged bool }{},
			Findings: reconcile.Findings{{Level: level, Subject: strings.Repeat("x", subject)}},
		}
	}
	warning := func(int) report { return with(reconcile.Warning, 0) }
	flapping := func(poll int) report { return with(reconcile.Warning, poll%2) }
	inherited := func(level reconcile.Level) func(int) report {
		r := with(level, 0)
		r.Starting = true
		return func(int) report { return r }
	}

	const quick, never = 50 * time.Millisecond, 0
	for name, c := range map[string]struct {
		report func(poll int) report
		poll   time.Duration
		busy   bool
		want   time.Duration
	}{
		"a warning":                     {warning, quick, false, stallTime + quick},
		"a slow machine":                {warning, time.Second, false, stallPolls * time.Second},
		"a busy agent":                  {warning, quick, true, never},
		"a warning that comes and goes": {flapping, quick, false, stallTime + 2*quick},
		"ever new states":               {func(i int) report { return with(reconcile.Warning, i/60) }, quick, false, never},
		"a blocker alone":               {func(int) report { return with(reconcile.Blocker, 0) }, quick, false, never},
		"an advisory":                   {func(int) report { return with(reconcile.Advisory, 0) }, quick, false, never},
		"the previous agent's warning":  {inherited(reconcile.Warning), quick, false, never},
		"a source that fails at once":   {inherited(levelSource), quick, false, stallTime + quick},
		"no report yet": {
			func(int) report { return report{Findings: reconcile.Findings{{Level: levelNotReady}}} }, quick, false, never,
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			p, began := progress{seen: map[string]bool{}}, time.Now()
			var took time.Duration
			for i := 0; i < 1000 && took == never; i++ {
				time.Sleep(c.poll)
				if p.stalled(c.report(i), c.busy) {
					took = time.Since(began)
				}
			}
			assert.Equal(t, c.want, took, name)
		})
	}
}

func TestTheLastMessageOfAPanicIsItsFirstLines(t *testing.T) {
	got := lastMessage("started\npanic: no map\n" + strings.Repeat("frame\n", 50))
	assert.Regexp(t, "^panic: no map\n", got)
}

func TestAProcessIsBusyWhileItComputes(t *testing.T) {
	testenv.NetAdmin(t) // for /proc
	for script, want := range map[string]bool{"while :; do :; done": true, "read line": false} {
		cmd := exec.CommandContext(t.Context(), "/bin/sh", "-c", script)
		_, err := cmd.StdinPipe()
		require.NoError(t, err)
		require.NoError(t, cmd.Start())

		rig.Await(t, script, func() bool { return isBusy(cmd.Process.Pid) == want })
		require.NoError(t, cmd.Process.Kill())
		require.Error(t, cmd.Wait())
	}
}
