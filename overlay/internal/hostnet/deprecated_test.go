package hostnet

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

func TestFindingsOfWrappers(t *testing.T) {
	var (
		down   = reconcile.Finding{Code: codes.UnderlayDown, Message: "is down", Fix: "set it up"}
		narrow = reconcile.Finding{Level: reconcile.Advisory, Code: codes.MTUTooLarge, Message: "is narrow"}
		full   = reconcile.Finding{Code: "acme-map-full", Message: "is full"}
		minor  = reconcile.Finding{Level: reconcile.Advisory, Code: full.Code, Message: full.Message}
	)
	returns := func(found ...reconcile.Finding) func() reconcile.Findings {
		return func() reconcile.Findings { return found }
	}
	edits := func(inner func() reconcile.Findings, keep int, added ...reconcile.Finding) func() reconcile.Findings {
		return func() reconcile.Findings { return append(inner()[:keep:keep], added...) }
	}
	lines := func(lines ...string) func() []string { return func() []string { return lines } }
	uncoded := func(line string) reconcile.Finding {
		return reconcile.Finding{Code: codes.Backend, Subject: "own", Message: line}
	}

	for name, c := range map[string]struct {
		wrap func(*overlay.Description)
		want reconcile.Findings
	}{
		"adds a finding": {
			func(d *overlay.Description) { d.Findings = edits(d.Findings, 2, full) },
			reconcile.Findings{down, narrow, full},
		},
		"drops the findings": {func(d *overlay.Description) { d.Findings = edits(d.Findings, 0) }, reconcile.Findings{}},
		"never asks the inner Findings": {
			func(d *overlay.Description) { d.Findings = returns(full) },
			reconcile.Findings{uncoded(down.Error()), full, narrow},
		},
		"drops the minor findings": {func(d *overlay.Description) { d.MinorFindings = returns() }, reconcile.Findings{down}},
		"adds a line": {
			func(d *overlay.Description) { d.Warnings = lines(append(d.Warnings(), "added")...) },
			reconcile.Findings{uncoded("added"), down, narrow},
		},
		"drops the lines, which hides only our warnings": {
			func(d *overlay.Description) { d.Findings, d.Warnings = edits(d.Findings, 2, full), lines() },
			reconcile.Findings{narrow, full},
		},
		"adds a minor finding": {
			func(d *overlay.Description) { d.MinorFindings = returns(append(d.MinorFindings(), full)...) },
			reconcile.Findings{down, narrow, minor},
		},
		"passes on only the deprecated fields": {
			func(d *overlay.Description) { d.Findings = nil },
			reconcile.Findings{uncoded(down.Error()), narrow},
		},
	} {
		d := WithDeprecatedFields(overlay.Description{Findings: returns(down, narrow)})
		c.wrap(&d)
		assert.Equal(t, c.want, AllFindings("own", d), name)
	}
}

func TestOurBackendsReadTheHostOnce(t *testing.T) {
	reads := 0
	AllFindings("own", WithDeprecatedFields(overlay.Description{Findings: func() reconcile.Findings {
		reads++
		return reconcile.Findings{{Code: codes.UnderlayDown}}
	}}))
	assert.Equal(t, 1, reads)
}

func TestAFaultThatEndsWhileItIsReadIsNotReportedWithoutItsCode(t *testing.T) {
	faults := reconcile.Findings{{Code: "ends", Message: "is strict"}, {Code: "stays", Message: "is down"}}
	d := overlay.Description{
		Findings: func() reconcile.Findings { return faults },
		Warnings: func() []string {
			lines := faults.Strings()
			faults = faults[len(faults)-1:]
			return lines
		},
	}
	assert.Equal(t, reconcile.Findings{{Code: "stays", Message: "is down"}}, AllFindings("own", d))
}
