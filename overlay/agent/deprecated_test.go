package agent

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/reconcile"
)

func TestDeprecatedHooksBecomeFindings(t *testing.T) {
	line := func(text string) func() []string { return func() []string { return []string{text} } }
	coded := func(code string) func() reconcile.Findings {
		return func() reconcile.Findings { return reconcile.Findings{{Code: code}} }
	}
	a := &agent{hooks: []startedFeature{adaptHooks(Hooks{
		Findings: coded("major"), MinorFindings: coded("minor"),
		Warnings: line("w"), Advisories: line("a"), Blockers: line("b"), Notes: line("n"),
	}, &Node{name: "old"})}}

	assert.Equal(t, reconcile.Findings{
		{Code: "major"},
		{Code: "feature", Subject: "old", Message: "w"},
		{Level: reconcile.Advisory, Code: "minor"},
		{Level: reconcile.Advisory, Code: "feature", Subject: "old", Message: "a"},
	}, a.featureFindings())
	assert.Equal(t, reconcile.Findings{
		{Level: reconcile.Note, Code: "feature-note", Subject: "old", Message: "n"},
		{Level: reconcile.Blocker, Code: "rollout-blocked", Subject: "old", Message: "b"},
	}, a.statusFindings(true))
}
