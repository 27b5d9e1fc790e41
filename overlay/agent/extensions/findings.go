package extensions

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// The codes of this feature's findings.
const (
	codeUnavailable       = "extensions-unavailable"
	codeBPFFSMissing      = "bpffs-missing"
	codePinsLost          = "bpf-pins-lost"
	codeCgroupInvalid     = "extension-cgroup-invalid"
	codeSourceFailed      = "extension-source-failed"
	codeExtensionDown     = "extension-down"
	codeExtensionRefused  = "extension-refused"
	codeExtensionIdle     = "extension-idle"
	codeNotAttached       = "entrypoints-not-attached"
	codePodsWithoutHooks  = "pods-without-hooks"
	codeProgramAhead      = "bpf-program-ahead"
	codeBandwidthConflict = "bandwidth-plugin-conflict"
)

// findings reports each failing extension once, however many pods it affects.
func (x *Host) findings() reconcile.Findings {
	host := x.host.Load()
	if host == nil {
		return nil // run reports the cause
	}
	s := host.Status()
	var found reconcile.Findings
	for _, err := range text.Flatten(s.Err) {
		f := x.finding(codePinsLost, x.opts.BPFDir, err)
		errors.As(err, &f) // the error of the source is a finding already
		found = append(found, f)
	}
	return slices.Concat(found, x.firstRefusal(), x.loadFailures(s), *cmp.Or(x.hazards.Load(), new(reconcile.Findings)))
}

// finding describes an error of package datapath for an operator.
func (x *Host) finding(code, subject string, err error) reconcile.Finding {
	return reconcile.Finding{Code: code, Subject: subject, Message: x.adviser.error(err).Error()}
}

// loadFailures returns the first error of each extension, and of the places that wait for another reason.
func (x *Host) loadFailures(s extension.Status) (found reconcile.Findings) {
	reported := map[string]bool{}
	report := func(name string, err error) {
		code := codeExtensionRefused
		if errors.Is(err, extension.ErrUnavailable) {
			code = codeExtensionDown
		}
		if !reported[name] {
			found = append(found, x.finding(code, name, err))
		}
		reported[name] = true
	}
	for _, e := range s.Extensions {
		if e.Err != nil {
			report(e.Name, &extension.Error{Extension: e.Name, Err: e.Err})
		}
	}
	placeReported := false
	for _, a := range s.Attachments {
		for _, u := range a.Extensions {
			if u.Err != nil {
				report(u.Name, u.Err)
			}
		}
		if a.State == extension.Waiting && a.Err != nil && !errors.As(a.Err, new(*extension.Error)) && !placeReported {
			name := displayName(a)
			found = append(found, x.finding(codeNotAttached, name, fmt.Errorf("entrypoints of %s: %w", name, a.Err)))
			placeReported = true
		}
	}
	return found
}

// firstRefusal returns one finding for all refused places, because they usually have the same cause.
func (x *Host) firstRefusal() reconcile.Findings {
	var found reconcile.Findings
	for place, reason := range x.refused.Range {
		found = append(found, reconcile.Finding{
			Code: codeNotAttached, Subject: place.(string),
			Message: "-extensions: entrypoints are not attached: " + reason.(string),
		})
	}
	slices.SortFunc(found, func(a, b reconcile.Finding) int {
		return cmp.Or(cmp.Compare(a.Message, b.Message), cmp.Compare(a.Subject, b.Subject))
	})
	return found[:min(len(found), 1)]
}
