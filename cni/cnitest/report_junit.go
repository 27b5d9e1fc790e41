package cnitest

import (
	"bytes"
	"encoding/xml"
	"fmt"
	"io"
	"strings"
	"time"
)

// WriteJUnit writes the report in the XML format of JUnit for CI systems: a suite for
// each group, a case for each case. A broken rule is a failure, and a case that could
// not be run is an error. The text of a warning is in system-out, because a warning is
// not a failure.
func (r *Report) WriteJUnit(w io.Writer) error {
	all := junitSuites{Name: "cnitest " + r.Plugin, junitTally: tally(r.Outcomes)}
	all.Time = seconds(r.Took)
	for _, group := range r.groups() {
		all.Suites = append(all.Suites, r.junitSuite(group))
	}

	data, err := xml.MarshalIndent(all, "", "  ")
	if err == nil {
		data = bytes.ReplaceAll(data, []byte("##"), []byte("#&#35;")) // as in WriteJSON
		_, err = fmt.Fprintf(w, "%s%s\n", xml.Header, data)
	}
	if err != nil {
		return fmt.Errorf("write report as JUnit: %w", err)
	}
	return nil
}

type junitSuites struct {
	XMLName xml.Name `xml:"testsuites"`
	Name    string   `xml:"name,attr"`
	junitTally
	Suites []junitSuite `xml:"testsuite"`
}

type junitSuite struct {
	Name string `xml:"name,attr"`
	junitTally
	Properties []junitProperty `xml:"properties>property"`
	Cases      []junitCase     `xml:"testcase"`
}

type junitTally struct {
	Tests    int    `xml:"tests,attr"`
	Failures int    `xml:"failures,attr"`
	Errors   int    `xml:"errors,attr"`
	Skipped  int    `xml:"skipped,attr"`
	Time     string `xml:"time,attr"`
}

type junitProperty struct {
	Name  string `xml:"name,attr"`
	Value string `xml:"value,attr"`
}

type junitCase struct {
	Name      string        `xml:"name,attr"`
	Class     string        `xml:"classname,attr"`
	Time      string        `xml:"time,attr"`
	Failure   *junitMessage `xml:"failure"`
	Error     *junitMessage `xml:"error"`
	Skipped   *junitMessage `xml:"skipped"`
	SystemOut string        `xml:"system-out,omitempty"`
}

type junitMessage struct {
	Message string `xml:"message,attr"`
	Type    string `xml:"type,attr,omitempty"`
	Text    string `xml:",chardata"`
}

func (r *Report) junitSuite(group string) junitSuite {
	outcomes := r.in(group)
	suite := junitSuite{Name: group, junitTally: tally(outcomes), Properties: []junitProperty{
		{"profile", string(r.Profile)},
		{"versions", strings.Join(r.Versions, " ")},
		{"seed", fmt.Sprint(r.Seed)},
	}}
	for _, o := range outcomes {
		suite.Cases = append(suite.Cases, o.junitCase(r.Plugin))
	}
	return suite
}

func tally(outcomes []Outcome) junitTally {
	r := Report{Outcomes: outcomes}
	var took time.Duration
	for _, o := range outcomes {
		took += o.Took
	}
	return junitTally{
		Tests: len(outcomes), Failures: r.Count(Broken), Errors: r.Count(FailedToRun), Skipped: r.Count(Skipped),
		Time: seconds(took),
	}
}

func (o Outcome) junitCase(plugin string) junitCase {
	c := junitCase{Name: o.Name, Class: plugin + "." + o.Group, Time: seconds(o.Took)}
	text := fmt.Sprintf("rule: %s (%s)\nseen: %s\nfix: %s", o.About, o.citation(), o.Seen, o.Fix)
	switch o.Verdict {
	case Broken:
		c.Failure = &junitMessage{Message: o.About, Type: string(o.Strength), Text: text}
	case FailedToRun:
		c.Error = &junitMessage{Message: o.Reason}
	case Skipped:
		c.Skipped = &junitMessage{Message: o.Reason}
	case Warned:
		c.SystemOut = "warning\n" + text
	case Kept:
	}
	return c
}

func seconds(d time.Duration) string { return fmt.Sprintf("%.3f", d.Seconds()) }
