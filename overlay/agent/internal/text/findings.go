package text

import (
	"cmp"
	"errors"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/reconcile"
)

// Findings returns a finding for each error, also for joined ones, with the same text. An error that is or wraps a
// finding keeps its code and subject; the arguments are the defaults.
func Findings(code, subject string, errs ...error) (all reconcile.Findings) {
	for _, err := range Flatten(errors.Join(errs...)) {
		var inner reconcile.Finding
		var field *cni.FieldError
		if !errors.As(err, &inner) && errors.As(err, &field) {
			inner.Fix = field.Fix
		}
		f := reconcile.Finding{Code: cmp.Or(inner.Code, code), Subject: cmp.Or(inner.Subject, subject), Message: err.Error()}
		if message, ok := strings.CutSuffix(f.Message, "; "+inner.Fix); ok && inner.Fix != "" {
			f.Message, f.Fix = message, inner.Fix // unless a wrapper has appended its own words
		}
		all = append(all, f)
	}
	return all
}

// Lines returns a finding for each line of a part that reports only text.
func Lines(code, subject string, lines ...string) (all reconcile.Findings) {
	for _, line := range lines {
		all = append(all, reconcile.Finding{Code: code, Subject: subject, Message: line})
	}
	return all
}

// Join returns the text of several findings as one line.
func Join(all reconcile.Findings) string { return strings.Join(all.Strings(), "; ") }

// Coded returns a finding as one line that ends in its code.
func Coded(f reconcile.Finding) string {
	if f.Code == "" {
		return OneLine(f.Error())
	}
	return OneLine(f.Error() + " [" + f.Code + "]")
}

// SameCause reports whether two findings are about one fault, perhaps in other words.
func SameCause(a, b reconcile.Finding) bool {
	return a.Subject != "" && a.Subject == b.Subject && a.Code == b.Code || a.Error() == b.Error()
}
