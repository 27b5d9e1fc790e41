package doctor

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// The levels of results.
const (
	levelOK   = "ok"
	levelNote = "note"
	levelFail = "fail"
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
	Level string `json:"level"`
	Topic string `json:"topic"`
	reconcile.Finding
}

// OK prints a good result.
func (d *Doctor) OK(topic, message string) {
	d.add(levelOK, topic, reconcile.Finding{Message: message})
}

// Note prints findings that may matter. They do not count as faults if a later check finds them, too.
func (d *Doctor) Note(topic string, found ...reconcile.Finding) {
	d.addNew(levelNote, topic, found)
}

// Notef prints a note without a subject or a fix.
func (d *Doctor) Notef(topic, code, format string, args ...any) {
	d.Note(topic, reconcile.Finding{Code: code, Message: fmt.Sprintf(format, args...)})
}

// Fail prints faults.
func (d *Doctor) Fail(topic string, faults ...reconcile.Finding) { d.Check(topic, "", faults...) }

// Check prints faults, or else the message for a good result, if any.
func (d *Doctor) Check(topic, good string, faults ...reconcile.Finding) {
	faults = slices.DeleteFunc(slices.Clone(faults), func(f reconcile.Finding) bool {
		noted := func(r Result) bool { return r.Level == levelNote && text.SameCause(r.Finding, f) }
		return d.ofFlannel(f) || slices.ContainsFunc(d.Results, noted)
	})
	d.addNew(levelFail, topic, faults)
	if len(faults) == 0 && good != "" {
		d.OK(topic, good)
	}
}

// addNew omits the findings whose cause an earlier check has printed. One check may have several about one subject.
func (d *Doctor) addNew(level, topic string, found reconcile.Findings) {
	earlier := d.Results
	for _, f := range found {
		sameCause := func(r Result) bool { return text.SameCause(r.Finding, f) }
		sameText := func(r Result) bool { return r.Error() == f.Error() }
		if !slices.ContainsFunc(earlier, sameCause) && !slices.ContainsFunc(d.Results, sameText) {
			d.add(level, topic, f)
		}
	}
}

func (d *Doctor) add(level, topic string, f reconcile.Finding) {
	d.Results = append(d.Results, Result{level, topic, f})
	if level == levelFail {
		d.Faults++
		level = "FAIL"
	}
	f.Message = strings.ReplaceAll(f.Message, "\n", "; ")
	fmt.Fprintf(d.Out, "%-4s  %-10s  %s\n", level, topic, text.Coded(f))
}
