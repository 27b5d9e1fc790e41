package cnitest_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

func TestRules(t *testing.T) {
	rules := cnitest.Rules()
	require.Len(t, rules, 191)
	for i, r := range rules {
		require.Equal(t, i+1, r.Number)
		require.NotEmpty(t, r.Text)
		require.Contains(t, []string{"must", "should", "may", "must not", "should not", "is"}, r.Strength)
		require.Contains(t, []string{"text", "main branch", "implied"}, r.Source)
		require.NotEmpty(t, cnitest.SectionTitle(r.Section))
		for _, actor := range r.Actors {
			require.Contains(t, []string{"runtime", "plugin", "delegating plugin", "IPAM plugin"}, actor)
		}
	}
	require.Equal(t, "2, CHECK", cnitest.SectionTitle(rules[60].Section))
}

// The list describes each case.
func ExampleCases() {
	for _, c := range cnitest.Cases(cnitest.ProfileIPAM) {
		if c.Group == "version" && c.Strength == cnitest.Must {
			fmt.Printf("%s: %s\n", c.ID(), c.About)
		}
	}
	// Output:
	// version/answer: VERSION prints a result with cniVersion and a list supportedVersions that is not empty.
	// version/echo: VERSION answers with the cniVersion of the request.
	// version/environment: VERSION needs no variable but CNI_COMMAND.
	// version/unsupported: A configuration of a version that the plugin does not support is refused with code 1.
}

// TestCasesAreComplete reads the whole table. A "must" case needs a binding rule.
func TestCasesAreComplete(t *testing.T) {
	rules, seen := cnitest.Rules(), map[string]bool{}
	for _, c := range cnitest.Cases("") {
		require.False(t, seen[c.ID()], "%s is there twice", c.ID())
		seen[c.ID()] = true
		require.NotEmpty(t, c.About, c.ID())
		require.NotEmpty(t, c.Fix, c.ID())
		require.NotEqual(t, c.About, c.Fix, c.ID())
		require.Contains(t, []cnitest.Strength{cnitest.Must, cnitest.Should}, c.Strength, c.ID())
		binding := c.Strength != cnitest.Must
		for _, row := range c.Rows {
			require.Positive(t, row, c.ID())
			require.GreaterOrEqual(t, len(rules), row, c.ID())
			binding = binding || slices.Contains([]string{"must", "must not", "is"}, rules[row-1].Strength)
		}
		require.True(t, binding, "%s: none of the rules %v is a must", c.ID(), c.Rows)
	}
}
