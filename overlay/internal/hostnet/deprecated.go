package hostnet

import (
	"reflect"
	"slices"
	"sync/atomic"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// WithDeprecatedFields derives Warnings and MinorFindings from Findings, because older wrappers call them.
func WithDeprecatedFields(d overlay.Description) overlay.Description {
	own := derived(d.Findings)
	d.Warnings = own.warnings
	d.MinorFindings = own.advisories
	d.Findings = func() reconcile.Findings {
		ownCalls.Add(1)
		return own()
	}
	return d
}

// ownCalls counts the calls of our backends' Findings, to tell whether a wrapper has asked them.
var ownCalls atomic.Uint64 //nolint:gochecknoglobals // nothing but functions passes through a wrapper

// derived offers a Findings function in the deprecated forms.
type derived func() reconcile.Findings

func (d derived) warnings() []string             { return d.at(reconcile.Warning).Strings() }
func (d derived) advisories() reconcile.Findings { return d.at(reconcile.Advisory) }

func (d derived) at(level reconcile.Level) (found reconcile.Findings) {
	for _, f := range d() {
		if f.Level == level {
			found = append(found, f)
		}
	}
	return found
}

// ReportsWarnings reports whether a backend inspects the host itself.
func ReportsWarnings(d overlay.Description) bool { return d.Findings != nil || d.Warnings != nil }

// AllFindings returns the findings of a backend, including those that only the deprecated fields have.
func AllFindings(backend string, d overlay.Description) reconcile.Findings {
	// The derived fields would read the host again, and bring back the findings that a wrapper has dropped.
	stripped, hadDerived := withoutDerivedFields(d)
	calls := ownCalls.Load()
	found := mergeAdvisories(stripped, mergeWarnings(backend, stripped))

	// An older wrapper may pass on our findings through those fields alone.
	if hadDerived && ownCalls.Load() == calls {
		return mergeAdvisories(d, mergeWarnings(backend, d))
	}
	return found
}

// withoutDerivedFields undoes [WithDeprecatedFields], except for a field that a wrapper has replaced.
func withoutDerivedFields(d overlay.Description) (_ overlay.Description, changed bool) {
	// Method values share their code pointer, whatever their receivers are.
	sameMethod := func(a, b any) bool { return reflect.ValueOf(a).Pointer() == reflect.ValueOf(b).Pointer() }

	if sameMethod(d.Warnings, derived(nil).warnings) {
		d.Warnings = nil
		changed = true
	}
	if sameMethod(d.MinorFindings, derived(nil).advisories) {
		d.MinorFindings = nil
		changed = true
	}
	return d, changed
}

// mergeAdvisories adds MinorFindings, which still decides on the one advisory that used to come only from there.
func mergeAdvisories(d overlay.Description, found reconcile.Findings) reconcile.Findings {
	if d.MinorFindings == nil {
		return found
	}

	found = slices.DeleteFunc(found, func(f reconcile.Finding) bool {
		return f.Level == reconcile.Advisory && f.Code == codes.MTUTooLarge
	})
	for _, f := range d.MinorFindings() {
		f.Level = reconcile.Advisory
		if !slices.Contains(found, f) {
			found = append(found, f)
		}
	}
	return found
}

// mergeWarnings joins Findings and Warnings. A line has no code, so only its text can tie it to a finding.
func mergeWarnings(backend string, d overlay.Description) reconcile.Findings {
	var lines []string
	if d.Warnings != nil {
		lines = d.Warnings()
	}
	var coded reconcile.Findings
	if d.Findings != nil {
		coded = d.Findings()
	}
	if d.Warnings == nil {
		return slices.Clone(coded)
	}

	texts := coded.Strings()
	if d.Findings != nil && !slices.Equal(lines, texts) {
		lines = d.Warnings() // a fault may have begun or ended between the calls
	}

	var found reconcile.Findings
	for _, line := range lines {
		if !slices.Contains(texts, line) {
			found = append(found, reconcile.Finding{Code: codes.Backend, Subject: backend, Message: line})
		}
	}
	for _, f := range coded {
		if slices.Contains(lines, f.Error()) || !canBeHidden(f) {
			found = append(found, f)
		}
	}
	return found
}

// canBeHidden reports whether our backends had this warning before Warnings was deprecated. The list never grows.
func canBeHidden(f reconcile.Finding) bool {
	switch f.Code {
	case codes.ConflictingRoute, codes.DuplicateRoute, codes.PolicyRoute, codes.NoRouteToPeers,
		codes.UnderlayAddress, codes.UnderlayDown, codes.MTUTooLarge, codes.StrictRPFilter,
		codes.UnguardedPodRange, codes.UnprotectedTunnel:
		return f.Level == reconcile.Warning
	}
	return false
}
