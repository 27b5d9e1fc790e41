package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"unicode"
	"unicode/utf16"
)

// These limits keep a report on one screen. The JSON has everything.
const (
	maxNames    = 5
	maxExamples = 3
	maxColumns  = 12
)

// repoURL goes before the path of a page in a message.
const repoURL = "https://github.com/cnikit/cnikit/blob/main/"

// These are ANSI color codes.
const (
	red    = 31
	green  = 32
	yellow = 33
)

func wantsColor(out *os.File) bool {
	info, err := out.Stat()
	terminal := err == nil && info.Mode()&os.ModeCharDevice != 0 && cmp.Or(os.Getenv("TERM"), "dumb") != "dumb"
	return terminal && os.Getenv("NO_COLOR") == ""
}

// escape replaces characters that a terminal would interpret, such as control characters and bidi overrides, except
// those in keep. Its escapes are valid in JSON.
func escape(text, keep string) string {
	var b strings.Builder
	for _, r := range text {
		if unicode.IsGraphic(r) || strings.ContainsRune(keep, r) {
			b.WriteRune(r)
			continue
		}
		for _, unit := range utf16.AppendRune(nil, r) {
			fmt.Fprintf(&b, `\u%04x`, unit)
		}
	}
	return b.String()
}

// quoted escapes text, and marks its continuation lines so that they cannot pass for our own output.
func quoted(text string) string {
	return strings.ReplaceAll(escape(strings.TrimRight(text, "\n"), "\n"), "\n", "\n    | ")
}

// join joins the parts that are not empty.
func join(separator string, parts ...string) string {
	return strings.Join(slices.DeleteFunc(parts, func(part string) bool { return part == "" }), separator)
}

// abbreviate joins the first few names, and counts the rest.
func abbreviate(names []string) string {
	if len(names) > maxNames {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:maxNames], ", "), len(names)-maxNames)
	}
	return strings.Join(names, ", ")
}

// say prints progress or an error.
func (p *plugin) say(format string, args ...any) {
	fmt.Fprintln(p.stderr, quoted(fmt.Sprintf(format, args...)))
}

func printJSON(to io.Writer, value any) error {
	text, err := json.MarshalIndent(value, "", "  ")
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(to, escape(string(text), "\n"))
	return err
}

// print writes a report, and returns the exit code.
func (p *plugin) print(ctx context.Context, r *report) (int, error) {
	if ctx.Err() != nil { // the report has gaps
		return 0, ctx.Err()
	}

	code := r.conclude()
	if p.output == "json" {
		return code, printJSON(p.stdout, r)
	}
	_, err := io.WriteString(p.stdout, r.text(p.color))
	return code, err
}

// A page is human-readable output. All of it passes through line or heading, which escape it.
type page struct {
	strings.Builder
	color bool
}

func (g *page) line(format string, args ...any) {
	fmt.Fprintln(g, quoted(fmt.Sprintf(format, args...)))
}

// heading starts a paragraph with a colored word. The word is not escaped, so it must be our own.
func (g *page) heading(color int, word, format string, args ...any) {
	if g.color {
		word = fmt.Sprintf("\x1b[%dm%s\x1b[0m", color, word)
	}
	fmt.Fprint(g, "\n", word, " ")
	g.line(format, args...)
}

// text renders the report for a terminal: nodes, probes, findings, and the overall verdict last.
func (r *report) text(color bool) string {
	g := &page{color: color}
	g.summary(r.Nodes)
	if len(r.Probes) > 0 {
		g.matrix(r.Probes)
		g.probes(r.Probes)
	}

	for _, one := range slices.Concat(r.Findings, r.Notes) {
		g.group(one)
	}

	if len(r.Skipped) > 0 {
		g.line("")
	}
	for _, text := range r.Skipped {
		if text != noPolicyYet {
			text = "Skipped: " + text
		}
		g.line("%s", text)
	}

	var gaps string
	if len(r.Untested) > 0 {
		gaps = " Not tested: " + strings.Join(r.Untested, ", ") + "."
	}

	warnings := len(filter(r.Findings, func(one group) bool { return one.severity() == warning }))
	switch {
	case r.Result == "unknown":
		g.heading(yellow, "Unknown:", "no fault was found, but not everything could be checked.%s", gaps)
	case len(r.Suspects) > 0:
		g.heading(red, "Faulty:", "the failures point to %s.", abbreviate(r.Suspects))
		if len(r.faultyNodes()) == 0 {
			g.line("No agent knows the cause; look up the symptom in " + repoURL + "docs/run/troubleshooting.md")
		}
	case r.Result == "faulty":
		g.heading(red, "Faulty:", "see %s.", cmp.Or(abbreviate(slices.Sorted(maps.Keys(r.faultyNodes()))), "above"))
	case warnings == 1:
		g.heading(yellow, "Passed:", "traffic passed, with 1 warning.%s", gaps)
	case warnings > 1:
		g.heading(yellow, "Passed:", "traffic passed, with %d warnings.%s", warnings, gaps)
	case len(r.Probes) > 0:
		g.heading(green, "Healthy:", "all probes passed.%s", gaps)
	default:
		g.heading(green, "Healthy:", "no agent reports a fault. To send real traffic, run kubectl cnikit test.")
	}
	return g.String()
}

func (g *page) summary(nodes []*node) {
	ready := filter(nodes, func(n *node) bool { return n.Ready })
	agents := filter(nodes, (*node).agentReady)
	g.line("Nodes:    %d of %d ready", len(ready), len(nodes))
	g.line("Agents:   %d of %d ready", len(agents), len(nodes))
	g.line("Version:  %s", tally(nodes, func(n *node) string { return n.Version }))
	g.line("Backend:  %s", tally(nodes, func(n *node) string { return join(", ", n.Backend, fmt.Sprint("MTU ", n.MTU)) }))
}

// tally lists the distinct values among the agents that answered, with counts if there are several.
func tally(nodes []*node, value func(*node) string) string {
	counts := map[string]int{}
	for _, n := range nodes {
		if n.answered {
			counts[value(n)]++
		}
	}

	values := slices.Sorted(maps.Keys(counts))
	if len(values) > 1 {
		for i, v := range values {
			unit := "nodes"
			if counts[v] == 1 {
				unit = "node"
			}
			values[i] = fmt.Sprintf("%s (%d %s)", v, counts[v], unit)
		}
	}
	return cmp.Or(abbreviate(values), "unknown")
}

// group prints a heading for a group of findings, and its first few distinct messages with their fixes.
func (g *page) group(one group) {
	color, word := red, "FAULT"
	switch one.severity() {
	case doubt:
		color, word = yellow, "UNKNOWN"
	case warning:
		color, word = yellow, "WARNING"
	case harmless:
		color, word = yellow, "ADVISORY"
	case noteworthy:
		color, word = green, "NOTE"
	}

	// The first word says how the group affects the result, so it may differ from the agents' level.
	where := cmp.Or(abbreviate(one.Nodes), "the cluster")
	if levels := one.levels(); !strings.EqualFold(levels, word) {
		where += " (" + levels + ")"
	}
	g.heading(color, word, "%s on %s", one.Code, where)

	var shown [][2]string // the same message may have another fix on another node
	var fix string
	for _, example := range one.Instances {
		switch {
		case slices.Contains(shown, [2]string{example.Message, example.Fix}):
			continue
		case len(shown) == maxExamples:
			g.line("  and more; see -o json")
			return
		}

		shown = append(shown, [2]string{example.Message, example.Fix})
		g.line("  %s", join(": ", example.Node, example.Message))
		if example.Fix != "" && example.Fix != fix {
			g.line("  fix: %s", example.Fix)
		}
		fix = example.Fix
	}
}

// matrix shows for each pair of nodes the first kind of probe that has failed, or else "?" if one was skipped.
func (g *page) matrix(probes []*probe) {
	cells := map[[2]string]string{}
	seen := map[string]bool{}
	for _, one := range probes {
		pair := [2]string{one.From, cmp.Or(one.To, one.From)}
		seen[pair[0]], seen[pair[1]] = true, true
		switch {
		case strings.HasPrefix(cells[pair], "FAIL"): // keep the earlier failure
		case one.failed():
			cells[pair] = "FAIL:" + one.Kind
		case one.Skipped != "":
			cells[pair] = "?"
		case cells[pair] == "":
			cells[pair] = "ok"
		}
	}

	names := slices.Sorted(maps.Keys(seen))
	if len(names) > maxColumns {
		return
	}

	rows := [][]string{{`FROM \ TO`}}
	for i, from := range names {
		row := []string{fmt.Sprint(i+1, " ", escape(from, ""))} // names are too long for columns
		for _, to := range names {
			row = append(row, cmp.Or(cells[[2]string{from, to}], "-"))
		}
		rows[0] = append(rows[0], fmt.Sprint(i+1))
		rows = append(rows, row)
	}

	g.line("")
	table := tabwriter.NewWriter(g, 0, 0, 2, ' ', 0)
	for _, row := range rows {
		fmt.Fprintln(table, strings.Join(row, "\t"))
	}
	_ = table.Flush() // a Builder does not fail
}

// probes counts the probes of each kind, and shows the first failures.
func (g *page) probes(probes []*probe) {
	g.line("")
	for _, kind := range kinds() {
		var counts []string
		for _, family := range []string{ipv4, ipv6} {
			all := filter(probes, func(one *probe) bool { return one.Kind == kind && one.Family == family })
			if len(all) > 0 {
				counts = append(counts, fmt.Sprintf("%s %d of %d", family, len(filter(all, (*probe).passed)), len(all)))
			}
		}
		g.line("%-9s %s", kind+":", cmp.Or(strings.Join(counts, ", "), "not tried"))

		failed := filter(probes, func(one *probe) bool { return one.Kind == kind && one.failed() })
		for _, one := range failed[:min(len(failed), maxExamples)] {
			g.line("  %s, %s: %s", join(" to ", one.From, one.To), one.Family, one.Error)
		}
	}
}
