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
		if o.Inherited {
			p.Verdicts[o.ID()] = inherited
		}
	}
}

// inherited is the verdict of the record for a warning that comes from skel.
const inherited cnitest.Verdict = "inherited"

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
			if lost(verdict) || verdict == inherited {
				require.Contains(t, string(script), id, p.Plugin)
			}
		}
	}
}

const documentHead = `# Conformance results

This page shows how the reference plugins and cnikit's own fare in the [conformance suite](../sdk/test-a-plugin.md).
It is generated by ` + "`make conformance`" + ` from [the full record](../../cni/cnitest/testdata/conformance.json).
[by-hand.sh](../../cni/cnitest/testdata/by-hand.sh) reproduces each kind of finding in plain shell, without the suite.
`

const documentTail = `
## Limits

- The counts are not a score: one bug can fail several cases, and skipped cases are left out.
- Plugins run with the suite's default configurations. host-device gets a veth, dhcp runs as the delegate of bridge,
  and ipvlan, vlan, dummy and vrf run in an emulated machine.
- A lost race stays in the record until the plugin's version changes.
- Debian 12's version 1.1.1 has no STATUS or GC, and two more findings: DEL of bridge and ptp fails after a failed ADD
  with ipMasq, and CHECK of portmap and tuning can fail right after ADD.
`

// document renders the record.
func (r *conformance) document() string {
	var s strings.Builder
	s.WriteString(documentHead)
	r.summary(&s)
	r.findings(&s, `Broken "must" rules`, cnitest.Broken, 1, len(r.Peers))
	r.findings(&s, `The most often broken "should" rules`, cnitest.Warned, 7, 3)
	r.findings(&s, "Inherited from skel", inherited, 1, 3)
	r.findings(&s, "Cases that failed to run", cnitest.FailedToRun, 1, len(r.Peers))
	s.WriteString(documentTail)
	return s.String()
}

// summary counts the cases, and the verdicts of each plugin.
func (r *conformance) summary(s *strings.Builder) {
	cases := map[cnitest.Strength]int{}
	for _, c := range cnitest.Cases("") {
		cases[c.Strength]++
	}
	must, should := cases[cnitest.Must], cases[cnitest.Should]
	fmt.Fprintf(s, "\nThe suite has %d cases: %d for \"must\" rules and %d for \"should\" rules.\n",
		must+should, must, should)
	s.WriteString("\n| Plugin | Passed | Broken \"must\" | Broken \"should\" | From skel |\n|---|---|---|---|---|\n")
	for _, p := range r.Peers {
		name := p.Plugin
		if p.From != ours {
			name += " " + p.From[strings.LastIndex(p.From, " ")+1:] // the version
		}
		if p.Unable != "" {
			fmt.Fprintf(s, "| %s | not tested: %s | | | |\n", name, p.Unable)
			continue
		}
		n := map[cnitest.Verdict]int{}
		for _, verdict := range p.Verdicts {
			n[verdict]++
		}
		fmt.Fprintf(s, "| %s | %d | %d | %d | %d |\n",
			name, n[cnitest.Kept], n[cnitest.Broken], n[cnitest.Warned], n[inherited])
	}
}

// findings lists the rules for which no fewer than least plugins have a verdict. It names up to limit plugins for each
// rule, and counts them beyond that.
func (r *conformance) findings(s *strings.Builder, heading string, verdict cnitest.Verdict, least, limit int) {
	var list strings.Builder
	for _, c := range cnitest.Cases("") {
		switch plugins := r.with(c.ID(), verdict); {
		case len(plugins) < least: // the record has these
		case len(plugins) > limit:
			fmt.Fprintf(&list, "- %s *(%d plugins)*\n", c.About, len(plugins))
		default:
			fmt.Fprintf(&list, "- %s *(%s)*\n", c.About, strings.Join(plugins, ", "))
		}
	}
	if list.Len() > 0 {
		fmt.Fprintf(s, "\n## %s\n\nThe plugins in parentheses miss these expectations:\n\n%s", heading, list.String())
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
