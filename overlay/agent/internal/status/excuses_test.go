package status

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/reconcile"
)

func TestOnlyWhatANewAgentMayHaveCausedBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tuning := reconcile.Finding{Code: codes.PluginMissing, Message: "tuning"}
		typo := reconcile.Finding{Code: codes.PluginMissing, Message: "typo"}
		refused := reconcile.Finding{Code: codes.PolicyRulesNotWritten, Message: "refused"}

		var agent Excuses
		var last *Report
		blockers := func(after time.Duration, found ...reconcile.Finding) []string {
			time.Sleep(after)
			r := &Report{Ready: true}
			agent.SetBlockers(r, last, found)
			last = r
			return r.Blockers
		}

		assert.Empty(t, blockers(0))
		assert.Equal(t, []string{"tuning"}, blockers(time.Second, tuning), "soon after the start")
		assert.Equal(t, []string{"tuning"}, blockers(time.Hour, tuning), "time alone is no excuse")
		agent = Excuses{}
		assert.Equal(t, []string{"tuning"}, blockers(0, tuning), "nor is a restart")

		assert.Empty(t, blockers(0))
		assert.Equal(t, []string{"refused"}, blockers(time.Hour, tuning, refused), "later")
		for range 2 {
			agent = Excuses{}
			assert.Equal(t, []string{"typo"}, blockers(0, typo), "a broken successor")
		}
		agent = Excuses{}
		assert.Empty(t, blockers(0, tuning), "a sound successor")
	})
}
