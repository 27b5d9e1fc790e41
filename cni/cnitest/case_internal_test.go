package cnitest

import (
	"fmt"
	"maps"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestEveryRuleForPluginsHasACaseOrAReason checks that rules are omitted only with a
// reason.
func TestEveryRuleForPluginsHasACaseOrAReason(t *testing.T) {
	covered := map[int]bool{}
	for _, c := range allCases() {
		for _, row := range c.Rows {
			covered[row] = true
		}
	}

	rows := parseTable(rulesTable, 7)
	for i, r := range Rules() {
		forPlugins := slices.ContainsFunc(r.Actors, func(actor string) bool { return actor != "runtime" })
		uncovered := forPlugins && !covered[r.Number]
		hasReason := rows[i][6] != ""
		require.Equal(t, uncovered, hasReason, "rule %d needs either a case or a reason for its absence", r.Number)
	}
}

// TestEveryCaseHasCode checks that the table and the code have the same cases, for
// known profiles.
func TestEveryCaseHasCode(t *testing.T) {
	actions := caseActions()
	for _, c := range allCases() {
		require.NotNil(t, c.run, "%s has no code in caseActions", c.ID())
		require.Subset(t, Profiles(), c.profiles, c.ID())
		delete(actions, c.ID())
	}
	require.Empty(t, slices.Collect(maps.Keys(actions)), "not in cases.tsv")
}

func ciDocument(t *testing.T) string {
	t.Helper()
	document, err := os.ReadFile("../../docs/sdk/test-a-plugin.md")
	require.NoError(t, err)
	return string(document)
}

// TestDocumentNamesNetworks checks that the document lists the networks that a plugin's
// configuration must not use.
func TestDocumentNamesNetworks(t *testing.T) {
	document := ciDocument(t)
	delegated, delegated6 := netip.MustParsePrefix(delegateAddress).Masked(),
		netip.MustParsePrefix(delegateAddress6).Masked()
	for _, network := range []netip.Prefix{
		forerunNetwork, otherNetwork, delegated, delegated6, uplinkAddress, uplinkAddress.Masked(),
	} {
		require.Contains(t, document, network.String())
	}
	for _, network := range []netip.Prefix{forerunNetwork, uplinkAddress.Masked()} {
		require.Contains(t, document, "a default route through "+network.Addr().Next().String())
	}
}

func TestDocumentNamesLimits(t *testing.T) {
	document := ciDocument(t)
	require.Contains(t, document, fmt.Sprintf("the default is %.0f seconds", DefaultTimeout.Seconds()))
	require.Contains(t, document, fmt.Sprintf("to %d bytes with `-v`", seenLimit))

	whole, long := strings.Repeat("x", seenLimit), strings.Repeat("x", seenLimit-1)+"éé"
	require.Contains(t, reply{stdout: []byte(whole)}.String(), "stdout "+whole)
	require.Equal(t, "exit status 0, stdout "+long[:seenLimit-1]+"…", reply{stdout: []byte(long)}.String())
}
