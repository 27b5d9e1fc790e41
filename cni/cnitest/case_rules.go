package cnitest

import (
	"cmp"
	_ "embed" // for the table
	"strconv"
	"strings"
)

// rulesTable has the rules of the CNI specification 1.1.0, and additional rules of its
// main branch. The numbers and the wording are from this project. The columns are number,
// actors, strength, section, source, text, and the reason why a rule for plugins has no
// case, separated by tabs.
//
//go:embed rules.tsv
var rulesTable string

// Rule is a rule of the specification. Reports and documents use its number, which this
// project assigns.
type Rule struct {
	Number   int      `json:"number"`
	Actors   []string `json:"actors"`   // who must follow it: "runtime", "plugin", "delegating plugin", "IPAM plugin"
	Strength string   `json:"strength"` // "must", "should", "may", "must not", "should not"; "is": a definition
	Section  string   `json:"section"`  // see [SectionTitle]
	// "text"; "main branch": not in version 1.1.0; "implied": the text does not allow another interpretation
	Source string `json:"source"`
	Text   string `json:"text"`
}

// Rules returns all rules in order.
func Rules() []Rule {
	var rules []Rule
	for _, f := range parseTable(rulesTable, 7) {
		number, _ := strconv.Atoi(f[0]) // a test compares them with the lines
		rules = append(rules, Rule{
			Number: number, Actors: strings.Split(f[1], ","), Strength: f[2], Section: f[3], Source: f[4], Text: f[5],
		})
	}
	return rules
}

// SectionTitle returns the title of a section of the specification, "2, ADD" for "2d".
// Several sections are separated by a slash.
func SectionTitle(section string) string {
	titles := map[string]string{
		"1a": "1, configuration format", "1b": "1, plugin configuration objects", "1c": "1, version considerations",
		"2a": "2, overview", "2b": "2, parameters", "2c": "2, errors", "2d": "2, ADD", "2e": "2, DEL", "2f": "2, CHECK",
		"2g": "2, STATUS", "2h": "2, VERSION", "2i": "2, GC",
		"3a": "3, lifecycle", "3b": "3, attachment parameters", "3c": "3, adding an attachment",
		"3d": "3, deleting an attachment", "3e": "3, checking an attachment", "3f": "3, garbage-collecting a network",
		"3g": "3, deriving request configuration", "3h": "3, deriving runtimeConfig",
		"4a": "4, plugin delegation", "4b": "4, delegated plugin execution", "4c": "4, delegating plugins",
		"5a": "5, ADD success", "5b": "5, delegated plugins", "5c": "5, VERSION success", "5d": "5, error",
	}

	var out []string
	for part := range strings.SplitSeq(section, "/") {
		out = append(out, cmp.Or(titles[part], part))
	}
	return strings.Join(out, "; ")
}
