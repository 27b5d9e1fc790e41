package cnitest

import (
	"bytes"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// TextOptions are options for [Report.WriteText]. The zero value suits a file or a log.
type TextOptions struct {
	Color   bool // highlight important parts, for a terminal
	Verbose bool // print all cases, including skipped ones, and do not shorten lines
	// the command line for repeating a case, to which -run and -seed are added; "": Options are named instead
	Command string
}

// WriteText writes the report for users: a line for each group, the notes, the findings with
// the rule, the observation and the fix, the skipped cases with reasons, and the verdict.
func (r *Report) WriteText(w io.Writer, o TextOptions) error {
	t := &textReport{report: r, options: o}
	t.head()
	t.groups()
	t.notes()
	for _, outcome := range r.findings() {
		t.finding(outcome)
	}
	t.skips()
	t.tail()

	if _, err := w.Write(t.Bytes()); err != nil {
		return fmt.Errorf("write report: %w", err)
	}
	return nil
}

// findings returns the outcomes that need attention, the most serious first and the inherited ones last.
func (r *Report) findings() []Outcome {
	own := slices.DeleteFunc(r.with(Warned), func(o Outcome) bool { return o.Inherited })
	inherited := slices.DeleteFunc(r.with(Warned), func(o Outcome) bool { return !o.Inherited })
	return slices.Concat(r.with(Broken), own, r.with(FailedToRun), inherited)
}

// textReport builds the human-readable form of a report.
type textReport struct {
	bytes.Buffer
	report  *Report
	options TextOptions
}

func (t *textReport) head() {
	r := t.report
	fmt.Fprintf(t, "%s, examined as %s plugin", t.bold(r.Plugin), r.Profile)
	if len(r.Versions) > 0 {
		fmt.Fprintf(t, ", supports CNI %s", printable(strings.Join(strings.Fields(strings.Join(r.Versions, " ")), " ")))
	}
	fmt.Fprintf(t, "\n\n")
}

// groups writes a line for each group; with Verbose, also a line for each case.
func (t *textReport) groups() {
	width := 0
	for _, group := range t.report.groups() {
		width = max(width, len(group))
	}

	for _, group := range t.report.groups() {
		outcomes := t.report.in(group)
		fmt.Fprintf(t, "  %-*s%s\n", width, group, t.columns(outcomes))
		if t.options.Verbose {
			t.cases(outcomes)
		}
	}
}

// columns returns the number of outcomes for each verdict, in fixed columns.
func (t *textReport) columns(outcomes []Outcome) (line string) {
	r := Report{Outcomes: outcomes}
	gap := ""
	for _, v := range verdicts() {
		column := fmt.Sprintf(" %3d %s", r.Count(v), v)
		if r.Count(v) == 0 {
			gap += strings.Repeat(" ", len(column)+1)
			continue
		}
		line += gap + t.verdict(v, column)
		gap = " "
	}
	return line
}

func (t *textReport) cases(outcomes []Outcome) {
	for _, o := range outcomes {
		fmt.Fprintf(t, "    %s %s", t.verdict(o.Verdict, fmt.Sprintf("%-13s", o.Verdict)), o.Name)
		if o.Took >= 100*time.Millisecond {
			fmt.Fprintf(t, " (%s)", o.Took.Round(10*time.Millisecond))
		}
		t.WriteByte('\n')
	}
}

func (t *textReport) finding(o Outcome) {
	fmt.Fprintf(t, "\n%s %s\n", t.verdict(o.Verdict, strings.ToUpper(string(o.Verdict))), t.bold(o.ID()))
	t.prose("rule", o.About)
	t.prose("", o.citation())
	if o.Verdict == FailedToRun {
		t.prose("why", o.Reason)
	} else {
		t.lines("seen", t.shortened(o.Seen))
		t.prose("fix", o.Fix)
	}
}

// rerunHint returns the command line, or else the Options, that repeat one case.
func (t *textReport) rerunHint(o Outcome) string {
	run := "^" + regexp.QuoteMeta(o.ID()) + "$"
	if t.options.Command == "" {
		return fmt.Sprintf("cnitest.Options{Run: %q, Seed: %d}", run, t.report.Seed)
	}
	return fmt.Sprintf("%s -run '%s' -seed %d", t.options.Command, run, t.report.Seed)
}

// withRaceNote appends a caveat to the rerun command of a concurrency case, which no seed repeats exactly.
func (c CaseInfo) withRaceNote(command string) string {
	if c.Group != "concurrency" {
		return command
	}
	return command + "\na seed cannot reproduce a race: run it several times"
}

// namedSkips is how many skipped cases are listed for one reason when the list is shortened.
const namedSkips = 4

// skips writes the reasons, each with its cases.
func (t *textReport) skips() {
	var reasons []string
	cases := map[string][]string{}
	for _, o := range t.report.with(Skipped) {
		if cases[o.Reason] == nil {
			reasons = append(reasons, o.Reason)
		}
		cases[o.Reason] = append(cases[o.Reason], o.ID())
	}
	if len(reasons) == 0 {
		return
	}

	fmt.Fprintf(t, "\n%s\n", t.verdict(Skipped, "SKIPPED"))
	slices.SortStableFunc(reasons, func(a, b string) int { return len(cases[b]) - len(cases[a]) })
	for _, reason := range reasons {
		ids := cases[reason]
		t.prose(fmt.Sprintf("%4d", len(ids)), t.shortened(reason))
		if more := len(ids) - namedSkips; more > 1 && !t.options.Verbose {
			ids = append(slices.Clone(ids[:namedSkips]), fmt.Sprintf("and %d more", more))
		}
		t.prose("", strings.Join(ids, ", "))
	}
}

func (t *textReport) notes() {
	if len(t.report.Notes) == 0 {
		return
	}

	fmt.Fprintf(t, "\n%s\n", t.bold("NOTES"))
	for _, note := range t.report.Notes {
		t.prose("", note)
	}
}

// tail writes the verdict, and the command that repeats only the first finding.
func (t *textReport) tail() {
	v := t.report.Verdict()
	fmt.Fprintf(t, "\n%s\n", t.verdict(v, t.report.summary()))
	if findings := t.report.findings(); len(findings) > 0 {
		fmt.Fprintf(t, "to rerun one case: %s\n", findings[0].withRaceNote(printable(t.rerunHint(findings[0]))))
		return
	}
	fmt.Fprintf(t, "seed %d\n", t.report.Seed)
}

func (t *textReport) bold(s string) string { return t.paint("1", s) }

func (t *textReport) verdict(v Verdict, s string) string {
	switch v {
	case Broken, FailedToRun:
		return t.paint("1;31", s)
	case Warned:
		return t.paint("33", s)
	case Kept:
		return t.paint("32", s)
	default:
		return t.paint("2", s)
	}
}

func (t *textReport) paint(code, s string) string {
	if !t.options.Color {
		return s
	}
	return "\x1b[" + code + "m" + s + "\x1b[0m"
}

// These are the indentation and the width of a text, in columns.
const (
	textIndent = 8
	textWidth  = 100
)

// prose writes a text, broken into lines between words.
func (t *textReport) prose(label, s string) {
	t.lines(label, strings.Join(strings.Fields(s), " "))
}

// lines writes s line by line, wrapping long lines between words. Diff lines, which are indented, are not wrapped.
func (t *textReport) lines(label, s string) {
	for line := range strings.SplitSeq(strings.TrimRight(s, "\n"), "\n") {
		pieces := []string{line}
		if strings.TrimLeft(line, " \t") == line {
			pieces = wrapLine(line, textWidth-textIndent)
		}
		for _, piece := range pieces {
			labeled := fmt.Sprintf("  %-*s%s", textIndent-2, label, t.colorDiff(printable(piece)))
			fmt.Fprintln(t, strings.TrimRight(labeled, " "))
			label = ""
		}
	}
}

// shortened truncates words that are longer than a line, such as a result in compact JSON. It leaves diff lines alone.
func (t *textReport) shortened(s string) string {
	if t.options.Verbose {
		return s
	}

	lines := strings.Split(s, "\n")
	for i, line := range lines {
		if strings.TrimLeft(line, " \t") != line {
			continue
		}

		words := strings.Split(line, " ")
		for k, word := range words {
			if runes := []rune(word); len(runes) > textWidth-textIndent {
				words[k] = string(runes[:textWidth-textIndent-1]) + "…"
			}
		}
		lines[i] = strings.Join(words, " ")
	}
	return strings.Join(lines, "\n")
}

// colorDiff colors an added line green and a removed line red.
func (t *textReport) colorDiff(line string) string {
	switch trimmed := strings.TrimLeft(line, " \t"); {
	case trimmed == line:
		return line
	case strings.HasPrefix(trimmed, "+ "):
		return t.paint("32", line)
	case strings.HasPrefix(trimmed, "- "):
		return t.paint("31", line)
	}
	return line
}

// wrapLine breaks a line between words. A word longer than width stays whole.
func wrapLine(line string, width int) []string {
	var lines []string
	current := ""
	for word := range strings.SplitSeq(line, " ") {
		if current != "" && utf8.RuneCountInString(current)+1+utf8.RuneCountInString(word) > width {
			lines = append(lines, current)
			current = word
			continue
		}
		if current != "" {
			current += " "
		}
		current += word
	}
	return append(lines, current)
}

// ciCommand matches the commands that CI systems recognize in a log: "::error::" at the
// start of a line, "##[error]" and "##vso[task]" anywhere.
var ciCommand = regexp.MustCompile(`(?m)^([ \t]*)(::)|(#)(#[a-z]*\[)`)

// printable replaces sequences that a terminal or a CI system would execute: a plugin may
// print any text.
func printable(s string) string {
	s = strings.Map(func(r rune) rune {
		if r == '\n' || r == '\t' || unicode.IsPrint(r) {
			return r
		}
		return utf8.RuneError
	}, s)
	return ciCommand.ReplaceAllString(s, `$1$3\$2$4`)
}
