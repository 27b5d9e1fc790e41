package policies

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/reconcile"
)

func writeRecord(t *testing.T, dir, link, addresses string) {
	record := fmt.Sprintf(`{"containerID": %q, "ifname": "eth0", "link": %[1]q, "addresses": [%s]}`, link, addresses)
	require.NoError(t, os.WriteFile(filepath.Join(dir, link+".json"), []byte(record), 0o600))
}

func TestCachedRecordsFollowTheirFiles(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "records")
	pods := localPods{records: records{dir: dir}}
	link := netif.Link{Name: "veth0", Index: 5, Carrier: true}
	update := func() bool { return pods.updateRecords([]netif.Link{link}) }
	require.False(t, update())
	require.NoError(t, os.Mkdir(dir, 0o700))

	for _, step := range []struct {
		what, record, want string
		index              int
	}{
		{"a new record", ``, "[]", 5},
		{"IPs from DHCP", `"10.0.0.2/24"`, "[10.0.0.2]", 5},
		{"a new link with the same name", `"10.0.0.30/24"`, "[10.0.0.30]", 6},
	} {
		link.Index = step.index
		writeRecord(t, dir, link.Name, step.record)
		require.True(t, update(), step.what)
		require.Equal(t, step.want, fmt.Sprint(pods.records.byLink[link.Name].Addresses), step.what)
		require.False(t, update(), step.what)
	}

	writeRecord(t, dir, link.Name, `"10.0.0.4/24"`)
	require.False(t, update(), "the record of a running pod")
	clear(pods.running)
	require.True(t, update(), "a full sync")

	require.NoError(t, os.Remove(filepath.Join(dir, "veth0.json")))
	update()
	require.Empty(t, pods.records.byLink)
}

func TestTornRecordsHideNoOthers(t *testing.T) {
	r := records{dir: t.TempDir()}
	writeRecord(t, r.dir, "veth0", `"10.0.0.2/24"`)
	for name, content := range map[string]string{
		"empty.json": "", "zeros.json": "\x00\x00", "half.json": `{"containerID": "a", "link": "veth1"`,
		"unfinished.tmp": `{"containerID": "b", "link": "veth2"}`,
	} {
		require.NoError(t, os.WriteFile(filepath.Join(r.dir, name), []byte(content), 0o600))
	}

	r.update(func(string) bool { return false })
	require.Equal(t, []string{"veth0"}, slices.Collect(maps.Keys(r.byLink)))
}

func TestAKernelWithoutAntiSpoofingIsAnAdvisoryUntilThereIsAPolicy(t *testing.T) {
	g := &gate{}
	levelOf := func(err error) reconcile.Level {
		var f reconcile.Finding
		require.ErrorAs(t, g.tableFindings(fmt.Errorf("write the table: %w", err)), &f)
		require.Equal(t, codes.AntiSpoofingFailed, f.Code)
		return f.Level
	}

	g.setGatedNamespaces(remote.Gate{})
	require.NoError(t, g.tableFindings(nil))
	require.Equal(t, reconcile.Advisory, levelOf(errors.ErrUnsupported))
	require.Equal(t, reconcile.Warning, levelOf(os.ErrPermission))

	g.setGatedNamespaces(remote.Gate{Closed: []string{"shop"}})
	require.Equal(t, reconcile.Warning, levelOf(errors.ErrUnsupported))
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
		got := namespacesToGate(c.last, namesByNamespace{"shop": {"p": true}}, subjects)
		require.Equal(t, c.want.Closed, got.Closed, what)
		require.ElementsMatch(t, c.want.Open, got.Open, what)
	}
}
