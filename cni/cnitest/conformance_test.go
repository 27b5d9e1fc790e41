package cnitest_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// These are the record of the last run, and the document that is generated from it.
const (
	recordFile   = "testdata/conformance.json"
	documentFile = "../../docs/reference/conformance-results.md"
)

// conformance is the record: the verdict of each case for each plugin, without values that
// depend on the machine or the day.
type conformance struct {
	Peers []*recordedPeer `json:"peers"`
}

type recordedPeer struct {
	Plugin  string          `json:"plugin"`
	From    string          `json:"from"`
	Profile cnitest.Profile `json:"profile"`
	Unable  string          `json:"unable,omitempty"` // why it could not be examined

	Verdicts map[string]cnitest.Verdict `json:"verdicts,omitempty"` // by case
}

func readRecord(t *testing.T) *conformance {
	t.Helper()
	data, err := os.ReadFile(recordFile)
	if os.IsNotExist(err) {
		return &conformance{}
	}
	require.NoError(t, err)
	r := &conformance{}
	require.NoError(t, json.Unmarshal(data, r))
	return r
}

func (r *conformance) write(t *testing.T) {
	t.Helper()
	var buf bytes.Buffer
	encoder := json.NewEncoder(&buf)
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("", " ")
	require.NoError(t, encoder.Encode(r))
	require.NoError(t, os.WriteFile(recordFile, buf.Bytes(), 0o644))
	require.NoError(t, os.WriteFile(documentFile, []byte(r.document()), 0o644))
}

// peer returns the entry of a plugin, and creates it if it is missing.
func (r *conformance) peer(name string) *recordedPeer {
	for _, p := range r.Peers {
		if p.Plugin == name {
			return p
		}
	}
	p := &recordedPeer{Plugin: name}
	r.Peers = append(r.Peers, p)
	return p
}

// take copies a report to the record. Cases that did not run keep their verdicts, unless the
// kit no longer has them.
func (p *recordedPeer) take(r *cnitest.Report, from string) {
	old := p.Verdicts
	if p.From != from {
		old = nil // of another version
	}
	p.Profile, p.From, p.Unable, p.Verdicts = r.Profile, from, "", map[string]cnitest.Verdict{}
	for _, c := range cnitest.Cases(r.Profile) {
		if verdict, ok := old[c.ID()]; ok {
			p.Verdicts[c.ID()] = verdict
		}
	}
	for _, o := range r.Outcomes {
		if p.races(o.ID()) && o.Verdict == cnitest.Kept && lost(old[o.ID()]) {
			continue
		}
		p.Verdicts[o.ID()] = o.Verdict
	}
}

// races reports whether a verdict may depend on timing: the case has concurrent calls or
// reaches only some of the moments, and the plugin is not from this module, whose plugins must
// pass always.
func (p *recordedPeer) races(id string) bool {
	return p.From != ours && (strings.HasPrefix(id, "concurrency/") || strings.HasPrefix(id, "faults/killed-"))
}

func lost(v cnitest.Verdict) bool { return v == cnitest.Broken || v == cnitest.Warned }

// ours is the origin of this module's plugins in the record.
const ours = "this repository"

// missing returns the cases without a verdict for the plugin, and the cases that the kit no
// longer has.
func (p *recordedPeer) missing() (ids []string) {
	if p.Unable != "" {
		return nil
	}
	stale := maps.Clone(p.Verdicts)
	for _, c := range cnitest.Cases(p.Profile) {
		if _, ok := p.Verdicts[c.ID()]; !ok {
			ids = append(ids, c.ID())
		}
		delete(stale, c.ID())
	}
	return append(ids, slices.Collect(maps.Keys(stale))...)
}

// TestConformanceRecord checks that the document matches the record, that the record has the
// cases of the kit, and that the plugins of this module meet all rules. For a new case, only
// that case has to be run: the record can be updated case by case.
func TestConformanceRecord(t *testing.T) {
	r := readRecord(t)
	document, err := os.ReadFile(documentFile)
	require.NoError(t, err)
	require.Equal(t, r.document(), string(document),
		"docs/reference/conformance-results.md does not match testdata/conformance.json: make conformance CASES='^$'")
	var missing []string
	for _, p := range r.Peers {
		missing = append(missing, p.missing()...)
		for id, verdict := range p.Verdicts {
			if p.From == ours && verdict != cnitest.Kept && verdict != cnitest.Skipped {
				t.Errorf("testdata/conformance.json records for %s: %s %s", p.Plugin, verdict, id)
			}
		}
	}
	slices.Sort(missing)
	missing = slices.Compact(missing)
	if len(missing) > 0 {
		t.Errorf("the kit has other cases than testdata/conformance.json: make conformance CASES='^(%s)$'",
			strings.Join(missing, "|"))
	}
}

// TestFindingsAreConfirmed checks that the script for confirming findings by hand has lines
// for each kind of finding in the reference plugins.
func TestFindingsAreConfirmed(t *testing.T) {
	script, err := os.ReadFile("testdata/by-hand.sh")
	require.NoError(t, err)
	for _, p := range readRecord(t).Peers {
		for id, verdict := range p.Verdicts {
			if lost(verdict) {
				require.Contains(t, string(script), id, p.Plugin)
			}
		}
	}
}

// caseGroups lists the groups of cases in order.
func caseGroups() (names []string) {
	for _, c := range cnitest.Cases("") {
		if !slices.Contains(names, c.Group) {
			names = append(names, c.Group)
		}
	}
	return names
}

// cell counts the verdicts of a plugin in a group.
func (p *recordedPeer) cell(group string) string {
	count := map[cnitest.Verdict]int{}
	for _, c := range cnitest.Cases("") {
		if c.Group == group {
			count[p.Verdicts[c.ID()]]++
		}
	}
	if count[cnitest.Kept]+count[cnitest.Broken]+count[cnitest.Warned] == 0 {
		return "–"
	}
	cell := fmt.Sprint(count[cnitest.Kept])
	if n := count[cnitest.Broken]; n > 0 {
		cell += fmt.Sprintf(" **−%d**", n)
	}
	if n := count[cnitest.Warned]; n > 0 {
		cell += fmt.Sprintf(" ~%d", n)
	}
	return cell
}

//nolint:lll // the lines of a document
const documentHead = `# Conformance of CNI plugins

This page lists the findings of [cnitest](../cni/cnitest), the conformance kit, in the reference plugins and in our plugins. ` + "`make conformance`" + ` generates it from a run of all cases.
The configurations are the defaults of ` + "`cnisanity`" + `; host-device gets one end of a veth pair. ipvlan, vlan, dummy and vrf run in an emulated machine.
dhcp needs an interface, so its row shows bridge with dhcp as its delegate, a daemon and a [DHCP server](../cni/cnitest/testdata/dhcp.sh).

A cell has the number of kept cases, after **−** the broken "must" rules, and after ~ the broken "should" rules. Skipped cases are not counted, and – marks a group of skipped cases.
The numbers are not a score: one fault can break several cases. ` + "`cnisanity -list -v`" + ` prints each case with its rules.
A plugin can lose a race in one run and win it in the next, so a lost race stays in the record until the plugin's version changes.

[by-hand.sh](../cni/cnitest/testdata/by-hand.sh) confirms each kind of finding in the reference plugins with a few lines of shell, without the kit: ` + "`sudo by-hand.sh DIRECTORY`" + `.
`

// document renders the record.
func (r *conformance) document() string {
	var s strings.Builder
	s.WriteString(documentHead)
	r.table(&s)
	r.findings(&s)
	caseTable(&s)
	return s.String()
}

func (r *conformance) table(s *strings.Builder) {
	groups := caseGroups()
	fmt.Fprintf(s, "\n| plugin | profile | %s |\n|---|---|%s\n",
		strings.Join(groups, " | "), strings.Repeat("---|", len(groups)))
	for _, p := range r.Peers {
		if p.Unable != "" {
			continue
		}
		fmt.Fprintf(s, "| %s | %s |", p.Plugin, p.Profile)
		for _, group := range groups {
			fmt.Fprintf(s, " %s |", p.cell(group))
		}
		s.WriteString("\n")
	}
}

// findings writes each case that a plugin does not keep, and the origins of the plugins.
func (r *conformance) findings(s *strings.Builder) {
	s.WriteString("\n## Findings\n\n| verdict | case | rule | plugins |\n|---|---|---|---|\n")
	for _, verdict := range []cnitest.Verdict{cnitest.Broken, cnitest.Warned, cnitest.FailedToRun} {
		for _, c := range cnitest.Cases("") {
			if plugins := r.with(c.ID(), verdict); len(plugins) > 0 {
				fmt.Fprintf(s, "| %s | `%s` | %s | %s |\n", verdict, c.ID(), c.About, strings.Join(plugins, ", "))
			}
		}
	}
	s.WriteString("\n## Plugins\n\n")
	for _, p := range r.Peers {
		fmt.Fprintf(s, "- %s: %s", p.Plugin, p.From)
		if p.Unable != "" {
			fmt.Fprintf(s, "; not examined: %s", p.Unable)
		}
		s.WriteString("\n")
	}
}

// with returns the plugins that have the verdict in a case.
func (r *conformance) with(id string, verdict cnitest.Verdict) (plugins []string) {
	for _, p := range r.Peers {
		if p.Verdicts[id] == verdict {
			plugins = append(plugins, p.Plugin)
		}
	}
	return plugins
}

// caseTable counts the cases.
func caseTable(s *strings.Builder) {
	s.WriteString("\n## Cases\n\n| group | cases | must | should |\n|---|---|---|---|\n")
	total := map[cnitest.Strength]int{}
	for _, group := range caseGroups() {
		count := map[cnitest.Strength]int{}
		for _, c := range cnitest.Cases("") {
			if c.Group == group {
				count[c.Strength]++
				total[c.Strength]++
			}
		}
		caseRow(s, group, count)
	}
	caseRow(s, "all", total)
}

func caseRow(s *strings.Builder, name string, n map[cnitest.Strength]int) {
	must, should := n[cnitest.Must], n[cnitest.Should]
	fmt.Fprintf(s, "| %s | %d | %d | %d |\n", name, must+should, must, should)
}
