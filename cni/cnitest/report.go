package cnitest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"
)

// Strength says whether a case's rules are required or recommended.
type Strength string

// These are the strengths, in the words of RFC 2119.
const (
	Must   Strength = "must"   // broken: the plugin violates the specification
	Should Strength = "should" // broken: a warning
)

// Verdict is the outcome of a case in one word.
type Verdict string

// These are the verdicts.
const (
	Kept        Verdict = "kept"          // passed
	Broken      Verdict = "broken"        // failed: a "must" rule is broken, or with [Options.Strict] any rule
	Warned      Verdict = "warned"        // a "should" rule is broken, or see [Outcome.Inherited]
	Skipped     Verdict = "skipped"       // does not apply here; Reason has the reason
	FailedToRun Verdict = "failed to run" // the kit failed or ran out of time, or no case reports a failed call
)

// CaseInfo describes a case.
type CaseInfo struct {
	Group    string   `json:"group"`
	Name     string   `json:"name"`     // within the group
	Rows     []int    `json:"rows"`     // numbers of its rules, see [Rules]
	Strength Strength `json:"strength"` // of these rules
	About    string   `json:"about"`    // the rule in one sentence
	Fix      string   `json:"fix"`      // the change for a plugin that breaks the rule
}

// ID returns "group/name".
func (c CaseInfo) ID() string { return c.Group + "/" + c.Name }

// Outcome is the result of a case.
type Outcome struct {
	CaseInfo
	Verdict Verdict       `json:"verdict"`
	Seen    string        `json:"seen,omitempty"`   // the observation that breaks the rule, with values
	Reason  string        `json:"reason,omitempty"` // why it was skipped or failed to run
	Took    time.Duration `json:"took"`             // nanoseconds

	// Inherited marks a fault of skel, the library that the plugin is built on. Its author cannot fix it, so the
	// verdict is [Warned], for a "must" rule and with [Options.Strict] too.
	Inherited bool `json:"inherited,omitempty"`

	// FailedCall is the call, such as "bridge ADD", that the case needed and that failed or hung; "" if there is none.
	FailedCall string `json:"-"`
}

// Report is the outcome of a run.
type Report struct {
	Plugin   string        `json:"plugin"`
	Profile  Profile       `json:"profile"`
	Versions []string      `json:"versions"` // of the specification, as listed by the plugin
	Seed     uint64        `json:"seed"`
	Outcomes []Outcome     `json:"outcomes"`
	Took     time.Duration `json:"took"`            // nanoseconds
	Notes    []string      `json:"notes,omitempty"` // remarks on the run as a whole
}

// Count returns the number of cases with the verdict.
func (r *Report) Count(v Verdict) int { return len(r.with(v)) }

func (r *Report) with(v Verdict) []Outcome {
	return slices.DeleteFunc(slices.Clone(r.Outcomes), func(o Outcome) bool { return o.Verdict != v })
}

// Verdict summarizes the report: [Broken] if a "must" rule is broken, or with [Options.Strict] any rule, else
// [FailedToRun] if a case could not be run, else [Warned], else [Kept]; [Skipped] if all cases were skipped.
func (r *Report) Verdict() Verdict {
	for _, v := range []Verdict{Broken, FailedToRun, Warned, Kept} {
		if r.Count(v) > 0 {
			return v
		}
	}
	return Skipped
}

// groups returns the groups in the order in which they were run.
func (r *Report) groups() []string {
	var groups []string
	for _, o := range r.Outcomes {
		if !slices.Contains(groups, o.Group) {
			groups = append(groups, o.Group)
		}
	}
	return groups
}

func (r *Report) in(group string) []Outcome {
	return slices.DeleteFunc(slices.Clone(r.Outcomes), func(o Outcome) bool { return o.Group != group })
}

func (r *Report) summary() string {
	return fmt.Sprintf("%s %s: %s, in %s",
		r.Plugin, r.verdictPhrase(), counts(r.Outcomes), r.Took.Round(100*time.Millisecond))
}

// verdictPhrase returns the overall verdict as the words that follow the plugin's name in the summary.
func (r *Report) verdictPhrase() string {
	switch r.Verdict() {
	case Broken:
		if !slices.ContainsFunc(r.Outcomes, func(o Outcome) bool { return o.Verdict == Broken && o.Strength == Must }) {
			return "breaks recommended rules"
		}
		return "breaks mandatory rules"
	case FailedToRun:
		return "was not examined in full"
	case Warned:
		if slices.ContainsFunc(r.Outcomes, func(o Outcome) bool { return o.Inherited && o.Strength == Must }) {
			return "follows the mandatory rules as far as skel does, with warnings"
		}
		return "follows the mandatory rules, with warnings"
	case Kept:
		return "conforms to the specification"
	default:
		return "was not examined"
	}
}

func counts(outcomes []Outcome) string {
	r := Report{Outcomes: outcomes}
	var parts []string
	for _, v := range verdicts() {
		if n := r.Count(v); n > 0 {
			parts = append(parts, fmt.Sprintf("%d %s", n, v))
		}
	}

	if len(parts) == 0 {
		return "no case was run"
	}
	return strings.Join(parts, ", ")
}

func verdicts() []Verdict { return []Verdict{Kept, Broken, Warned, Skipped, FailedToRun} }

// citation returns strength, numbers and sections of the rules.
func (c CaseInfo) citation() string {
	var places []string
	rows := map[string][]int{}
	for _, rule := range Rules() {
		if !slices.Contains(c.Rows, rule.Number) {
			continue
		}

		place := "section " + SectionTitle(rule.Section) + rule.origin()
		if rows[place] == nil {
			places = append(places, place)
		}
		rows[place] = append(rows[place], rule.Number)
	}

	for i, place := range places {
		places[i] = fmt.Sprintf("%s (%s)", rulesText(rows[place]), place)
	}
	return fmt.Sprintf("%s; CNI specification, %s", c.Strength, strings.Join(places, ", "))
}

// origin returns a remark for a rule whose text is not in version 1.1.0.
func (r Rule) origin() string {
	return map[string]string{"implied": ", implied", "main branch": ", only on the main branch"}[r.Source]
}

// WriteJSON writes the report as one JSON object: its fields, preceded by "verdict", the value of
// [Report.Verdict], and "counts", the number of cases for each verdict that occurs. Durations are in
// nanoseconds.
func (r *Report) WriteJSON(w io.Writer) error {
	counts := map[Verdict]int{}
	for _, o := range r.Outcomes {
		counts[o.Verdict]++
	}

	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("", "  ")
	err := encoder.Encode(struct {
		Verdict Verdict         `json:"verdict"`
		Counts  map[Verdict]int `json:"counts"`
		*Report
	}{r.Verdict(), counts, r})
	if err == nil { // escape "##", which only strings can contain: a CI system may act on "##[error]" in a log
		_, err = w.Write(bytes.ReplaceAll(text.Bytes(), []byte("##"), []byte(`#\u0023`)))
	}
	if err != nil {
		return fmt.Errorf("write report as JSON: %w", err)
	}
	return nil
}
