package doctor

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// A verdict says whether a result fails the command.
type verdict string

const (
	passed verdict = "ok"
	noted  verdict = "note"
	failed verdict = "fail"
)

// A Report is the output of check -json.
type Report struct {
	Build   string   `json:"build"`
	Kernel  string   `json:"kernel"`
	Flags   string   `json:"flags"`
	Faults  int      `json:"faults"` // number of failed results
	Results []Result `json:"results"`
}

// A Result is one line of the output. A good result has only a message.
type Result struct {
	Verdict verdict `json:"level"` // a released JSON key, which shadows Finding.Level
	Topic   string  `json:"topic"`
	reconcile.Finding

	FindingLevel string `json:"findingLevel,omitempty"` // empty if only check reports this cause
}

// OK prints a good result.
func (d *Doctor) OK(topic, message string) {
	d.add(passed, topic, reconcile.Finding{Message: message})
}

// Note prints findings that may matter. They do not count as faults if a later check finds them, too.
func (d *Doctor) Note(topic string, found ...reconcile.Finding) {
	d.addNew(noted, topic, found)
}

// Notef prints a note without a subject or a fix.
func (d *Doctor) Notef(topic, code, format string, args ...any) {
	d.Note(topic, reconcile.Finding{Code: code, Message: fmt.Sprintf(format, args...)})
}

// Fail is like Check, but prints nothing for a good result.
func (d *Doctor) Fail(topic string, found ...reconcile.Finding) { d.Check(topic, "", found...) }

// Check prints findings, of which all but advisories and notes are faults. Without a fault it prints good.
func (d *Doctor) Check(topic, good string, found ...reconcile.Finding) {
	faults := slices.DeleteFunc(slices.Clone(found), func(f reconcile.Finding) bool {
		// A check may excuse a fault, but an advisory about the same subject does not.
		excuses := func(r Result) bool {
			return r.Verdict == noted && !status.Harmless(r.Finding) && text.SameCause(r.Finding, f)
		}
		return status.Harmless(f) || d.ofFlannel(f) || slices.ContainsFunc(d.Results, excuses)
	})

	d.Note(topic, status.Select(found, reconcile.Advisory, reconcile.Note)...)
	d.addNew(failed, topic, faults)
	if len(faults) == 0 && good != "" {
		d.OK(topic, good)
	}
}

// addNew omits the findings whose cause an earlier check has printed. One check may have several about one subject.
func (d *Doctor) addNew(v verdict, topic string, found reconcile.Findings) {
	earlier := d.Results
	for _, f := range found {
		covers := func(r Result) bool { return v == noted || r.Verdict == failed }
		sameCause := func(r Result) bool { return covers(r) && text.SameCause(r.Finding, f) }
		sameText := func(r Result) bool { return covers(r) && r.Error() == f.Error() }
		if !slices.ContainsFunc(earlier, sameCause) && !slices.ContainsFunc(d.Results, sameText) {
			d.add(v, topic, f)
		}
	}
}

// add records a result for the JSON report, counts it if it is a failure, and prints its line.
func (d *Doctor) add(v verdict, topic string, f reconcile.Finding) {
	level := d.levelOf(f)
	d.Results = append(d.Results, Result{Verdict: v, Topic: topic, Finding: f, FindingLevel: level})

	column := string(v)
	if v == failed {
		d.Faults++
		column = "FAIL"
	}

	f.Message = strings.ReplaceAll(f.Message, "\n", "; ")
	if level != "" && level != column {
		f.Message = level + ": " + f.Message
	}
	fmt.Fprintf(d.Out, "%-4s  %-10s  %s\n", column, topic, text.Coded(f))
}

// levelOf returns a finding's explicit level, or else the most serious one that the agent gives its cause, or "".
func (d *Doctor) levelOf(f reconcile.Finding) string {
	if status.Harmless(f) || f.Level == reconcile.Blocker {
		return f.Level.String()
	}

	for _, reported := range d.OfAgent {
		if text.SameCause(reported, f) && !status.Harmless(reported) {
			return reported.Level.String()
		}
	}
	return ""
}
