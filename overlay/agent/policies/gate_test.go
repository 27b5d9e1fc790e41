package policies

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/overlay/policy"
)

func TestCachedRecordsFollowTheirFiles(t *testing.T) {
	r := records{dir: filepath.Join(t.TempDir(), "records")}
	require.Empty(t, r.byLink())
	require.False(t, r.changed())

	require.NoError(t, os.Mkdir(r.dir, 0o700))
	file := filepath.Join(r.dir, "other")
	for _, change := range []func() error{
		func() error { return os.WriteFile(file, nil, 0o600) },
		func() error { return os.WriteFile(file, []byte("longer"), 0o600) },
		func() error { return os.Remove(file) },
	} {
		require.NoError(t, change())
		require.True(t, r.changed())
		r.byLink()
		require.False(t, r.changed())
	}
}

func TestNamespacesThatClusterPoliciesClose(t *testing.T) {
	name := func(op policy.Operator, names ...string) policy.Requirement {
		return policy.Requirement{Key: nameLabel, Operator: op, Values: names}
	}
	only := func(names ...string) remote.Gate { return remote.Gate{Closed: names} }
	allBut := func(names ...string) remote.Gate {
		return remote.Gate{Closed: []string{remote.AllNamespaces}, Open: names}
	}
	tenant := policy.Requirement{Key: "tenant", Operator: policy.Exists}
	for what, c := range map[string]struct {
		last     remote.Gate
		subjects []policy.Selector
		want     remote.Gate
	}{
		"none":             {want: only("shop")},
		"all":              {subjects: []policy.Selector{nil}, want: allBut()},
		"a label may come": {subjects: []policy.Selector{{tenant}}, want: allBut()},
		"names":            {subjects: []policy.Selector{{name(policy.In, "a", ""), tenant}}, want: only("a", "shop")},
		"exceptions":       {subjects: []policy.Selector{{name(policy.NotIn, "a", "shop"), tenant}}, want: allBut("a")},
		"impossible":       {subjects: []policy.Selector{{name(policy.DoesNotExist)}}, want: only("shop")},
		"invalid":          {subjects: []policy.Selector{{name(policy.In, "a"), {Key: "b", Operator: "Gt"}}}, want: allBut()},
		"common exceptions": {
			subjects: []policy.Selector{
				{name(policy.NotIn, "a", "b", "c")}, {name(policy.NotIn, "b", "c")}, {name(policy.In, "c")},
			},
			want: allBut("b"),
		},
		"last names":      {last: only("a"), want: only("a", "shop")},
		"last exceptions": {last: allBut("a", "shop"), want: allBut("a")},
	} {
		subjects := map[string]policy.ClusterPolicy{"without rules": {}}
		for i, s := range c.subjects {
			subjects[string(rune('a'+i))] = dropMutableLabels(
				policy.ClusterPolicy{Namespaces: s, Egress: []policy.ClusterRule{{}}})
		}
		got := namespacesToGate(c.last, map[string]map[string]bool{"shop": {"p": true}}, subjects)
		require.Equal(t, c.want.Closed, got.Closed, what)
		require.ElementsMatch(t, c.want.Open, got.Open, what)
	}
}
