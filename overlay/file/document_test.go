package file

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
)

func sample() []overlay.Node {
	return []overlay.Node{
		{Name: "a", UID: "ua", Created: time.Date(2025, 3, 1, 12, 0, 0, 5, time.UTC),
			PodCIDRs: []string{"10.1.1.0/24", "fd00::/64"}, Addresses: []string{"192.0.2.1"}, MAC: "0a:77:00:00:00:01"},
		{Name: "b", UID: "ub", PodCIDRs: []string{"any text"}, Data: map[string]string{"key": "<\"{é\n", "empty": ""}},
	}
}

func TestDocument(t *testing.T) {
	t.Run("a written document is read back", func(t *testing.T) {
		data, err := encode(sample())
		require.NoError(t, err)
		nodes, bad, err := parse(data)
		require.NoError(t, err)
		require.Empty(t, bad)
		require.Equal(t, sample(), nodes)
	})
	t.Run("an empty network is written as one", func(t *testing.T) {
		data, err := encode(nil)
		require.NoError(t, err)
		require.Equal(t, "{\n  \"version\": 1,\n  \"nodes\": []\n}\n", string(data))
		nodes, _, err := parse(data)
		require.NoError(t, err)
		require.Empty(t, nodes)
	})
	t.Run("every truncation is refused", func(t *testing.T) {
		data, err := encode(sample())
		require.NoError(t, err)
		for i := range len(strings.TrimSpace(string(data))) {
			_, _, err := parse(data[:i])
			require.Error(t, err, "the first %d bytes", i)
		}
	})
	for name, tc := range map[string]struct{ data, want string }{
		"another version is refused": {
			`{"version":2,"nodes":[]}`, "version: 2 is not known; write 1, or use a release that reads it",
		},
		"version of another type":        {`{"version":"1","nodes":[]}`, "version: want a number, not a string"},
		"version that is not an integer": {`{"version":1.5,"nodes":[]}`, "version: 1.5 is not known; write 1"},
		"no version is refused":          {`{"nodes":[]}`, `"version" is missing; write 1`},
		"an empty object is refused":     {`{}`, `"version" is missing; write 1`},
		"no nodes are refused":           {`{"version":1}`, `"nodes" is missing; list the nodes`},
		"null nodes are refused":         {`{"version":1,"nodes":null}`, `"nodes" is missing`},
		"nodes of another type":          {`{"version":1,"nodes":{}}`, "nodes: want a list of objects, not an object"},
		"something behind the document": {
			`{"version":1,"nodes":[]}{}`,
			"line 1, column 25: invalid character '{' after top-level value; " +
				"replace the file atomically, by renaming a new file over it",
		},
		"a key in another case":         {`{"version":1,"Nodes":[]}`, `key "Nodes" is not known; spell it nodes`},
		"another document":              {`[]`, `want an object with "version" and "nodes", not a list`},
		"another document that is null": {`null`, `want an object with "version" and "nodes", not null`},
		"an empty file is reported as empty": {``,
			"the text is empty; replace the file atomically, by renaming a new file over it"},
		"white space alone is empty": {" \n\n", "the text is empty"},
		"truncated": {"{\n  \"version\": 1,\n  \"nodes\": [\n    {\"name\"\n",
			"line 4, column 12: unexpected end of JSON input; replace the file atomically, by renaming a new file over it"},
		"a key given twice": {
			`{"version":1,"nodes":[],"nodes":[{}]}`, `key "nodes" is given twice; keep one of the two`,
		},
		"a comma too many":       {"{\n  \"version\": 1,\n}", "line 3, column 1: invalid character '}'"},
		"a line end in a string": {"{\n  \"version\n", "line 2, column 11: invalid character '\\n' in string"},
	} {
		t.Run(name, func(t *testing.T) {
			_, _, err := parse([]byte(tc.data))
			require.ErrorContains(t, err, tc.want)
		})
	}
	for name, tc := range map[string]struct{ entry, want string }{
		"a string for a list": {
			`{"name":"b","podCIDRs":"10.1.0.0/24"}`, `node "b" (entry 2): podCIDRs: want a list of strings, not a string`,
		},
		"a number in a list": {
			`{"name":"b","addresses":["192.0.2.1",7]}`, `node "b" (entry 2): addresses[1]: want a string, not a number`,
		},
		"null in a list":              {`{"name":"b","addresses":[null]}`, `addresses[0]: want a string, not null`},
		"an object for a list":        {`{"name":"b","addresses":{}}`, `addresses: want a list of strings, not an object`},
		"a number for a string":       {`{"name":"b","uid":7}`, `uid: want a string, not a number`},
		"a name that is not a string": {`{"name":true}`, `entry 2: name: want a string, not a boolean`},
		"no time": {
			`{"name":"b","created":"today"}`, `created: write RFC 3339, such as 2025-03-01T12:00:00Z, not "today"`,
		},
		"a number for a time": {
			`{"name":"b","created":1740830400}`, `created: write RFC 3339, such as 2025-03-01T12:00:00Z, not 1740830400`,
		},
		"no object": {`7`, `entry 2: want an object, not a number`},
		"null":      {`null`, `entry 2: want an object, not null`},
		"all that is wrong": {
			`{"name":"b","uid":7,"addresses":7}`,
			`uid: want a string, not a number; addresses: want a list of strings, not a number`,
		},
	} {
		t.Run("entry/"+name+" is named, the others are read", func(t *testing.T) {
			nodes, bad, err := parse([]byte(`{"version":1,"nodes":[{"name":"a"},` + tc.entry + `,{"name":"d"}]}`))
			require.NoError(t, err)
			require.Len(t, nodes, 2)
			require.Len(t, bad, 1)
			require.ErrorContains(t, bad[0], tc.want)
		})
	}
	t.Run("entry/unknown keys are named, the node is read", func(t *testing.T) {
		nodes, bad, err := parse([]byte(
			`{"version":1,"nodes":[{"name":"a","uid":"u","adresses":["192.0.2.1"],"x":1,"podcidrs":[]}]}`))
		require.NoError(t, err)
		require.Equal(t, []overlay.Node{{Name: "a", UID: "u"}}, nodes)
		require.Len(t, bad, 1)
		require.EqualError(t, bad[0], `node "a" (entry 1): key "adresses" is not known, nor "x", "podcidrs"; `+
			`use name, uid, created, podCIDRs, addresses, tunnel, data, private, site, mac; the other keys of the node are used`)
		require.True(t, bad[0].Used)
	})
	t.Run("entry/a key given twice makes it unusable", func(t *testing.T) {
		nodes, bad, err := parse([]byte(`{"version":1,"nodes":[{"name":"a","podCIDRs":["x"],"uid":"podCIDRs", "podC\u0049DRs" : []},{"name":"name","uid":"name"}]}`))
		require.NoError(t, err)
		require.Equal(t, []overlay.Node{{Name: "name", UID: "name"}}, nodes, "values are not keys")
		require.Len(t, bad, 1)
		require.EqualError(t, bad[0],
			`node "a" (entry 1): key "podCIDRs" is given twice; keep one of the two; the node is ignored`)
	})
	t.Run("a huge value is named in a line, and costs one node", func(t *testing.T) {
		long := strings.Repeat("9", 1<<16)
		for entry, want := range map[string]string{
			`{"name":"a","uid":"` + long +
				`"}`: `node "a" (entry 1): uid: has 65538 bytes; use at most 1024; the node is ignored`,
			`{"name":"` + long + `"}`: `entry 1: name: has 65538 bytes; use at most 1024; the node is ignored`,
			`{"name":"a","podCIDRs":["","` + long +
				`"]}`: `node "a" (entry 1): podCIDRs[1]: has 65538 bytes; use at most 1024; the node is ignored`,
			`{"name":"a","created":` + long +
				`}`: `such as 2025-03-01T12:00:00Z, not a number; the node is ignored`,
			`{"name":"a","` + long + `":1}`:                       `…" is not known; use name`,
			`{"` + long + `":1,"` + long + `":1}`:                 `…" is given twice; keep one of the two`,
			`{"name":"a"` + strings.Repeat(`,"x":1`, 1<<10) + `}`: ` and 1019 more; use name`,
		} {
			nodes, bad, err := parse([]byte(`{"version":1,"nodes":[` + entry + `,{"name":"b"}]}`))
			require.NoError(t, err)
			require.Equal(t, "b", nodes[len(nodes)-1].Name)
			require.Len(t, bad, 1)
			require.Contains(t, bad[0].Error(), want)
			require.Less(t, len(bad[0].Error()), 500)
		}
		_, _, err := parse([]byte(`{"version":` + long + `,"nodes":[]}`))
		require.EqualError(t, err, "version: a number is not known; write 1, or use a release that reads it")
	})
	t.Run("a byte order mark is passed over", func(t *testing.T) {
		nodes, _, err := parse([]byte("\ufeff{\"version\":1,\"nodes\":[{}]}"))
		require.NoError(t, err)
		require.Len(t, nodes, 1)
	})
	t.Run("null is as good as nothing", func(t *testing.T) {
		nodes, bad, err := parse([]byte(
			`{"version":1,"nodes":[{"name":"a","uid":null,"created":null,"podCIDRs":null,"addresses":null}]}`))
		require.NoError(t, err)
		require.Empty(t, bad)
		require.Equal(t, []overlay.Node{{Name: "a"}}, nodes)
	})
}

func TestFaultyDataDoNotCostTheNode(t *testing.T) {
	long := strings.Repeat("x", 2*maxText)
	for _, tc := range []struct {
		text, err string
		want      map[string]string
	}{
		{`null`, "", nil},
		{`{}`, "", nil},
		{`{"a":"1","b":null}`, "", map[string]string{"a": "1"}},
		{`{"a":"1","b":"` + long + `"}`, "", map[string]string{"a": "1", "b": long}}, // the planner reports it
		{`"a=1"`, "data: want an object of strings, not a string", nil},
		{`{"port":51820,"a":"1"}`, `data: key "port": want a string, not a number`, map[string]string{"a": "1"}},
		{`{"b":"2","a":"1","b":"3","b":"4"}`, `data: key "b" is given twice`, map[string]string{"a": "1"}},
	} {
		nodes, bad, err := parse([]byte(`{"version":1,"nodes":[{"name":"a","data":` + tc.text + `,"uid":"u"}]}`))
		require.NoError(t, err)
		require.Equal(t, []overlay.Node{{Name: "a", UID: "u", Data: tc.want}}, nodes)
		if tc.err == "" {
			require.Empty(t, bad)
		} else {
			require.ErrorContains(t, joinErrors(bad), tc.err)
		}
	}
	_, err := encode([]overlay.Node{{Name: "a", Data: map[string]string{"key": "\xff"}}})
	require.ErrorContains(t, err, `node "a": data "key": its value is not UTF-8`)
}

func FuzzParse(f *testing.F) {
	data, err := encode(sample())
	require.NoError(f, err)
	f.Add(data)
	f.Add([]byte(`{"version":1,"nodes":[null,{"name":7},{"NAME":"x","name":"y"}]}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		nodes, _, err := parse(data)
		if err != nil {
			return
		}
		again, err := encode(nodes)
		if err != nil {
			return // a time that JSON cannot express
		}
		got, bad, err := parse(again)
		require.NoError(t, err)
		require.Empty(t, bad)
		require.Len(t, got, len(nodes))
		for i := range nodes {
			require.True(t, nodes[i].Equal(got[i]), "%v, %v", nodes[i], got[i])
		}
	})
}

func TestWrite(t *testing.T) {
	t.Run("readable by all, nothing left beside it", func(t *testing.T) {
		dir := t.TempDir()
		path := filepath.Join(dir, "topology.json")
		require.NoError(t, Write(path, sample()))
		require.NoError(t, Write(path, sample()))
		info, err := os.Stat(path)
		require.NoError(t, err)
		require.Equal(t, os.FileMode(0o644), info.Mode())
		entries, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Len(t, entries, 1)
	})
	t.Run("an error leaves the old file and nothing else", func(t *testing.T) {
		dir := t.TempDir()
		path := filepath.Join(dir, "topology.json")
		require.NoError(t, os.Mkdir(path, 0o755)) // a directory cannot be renamed over
		require.Error(t, Write(path, sample()))
		require.ErrorIs(t, Write(filepath.Join(dir, "missing", "f"), sample()), os.ErrNotExist)
		entries, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Len(t, entries, 1)
	})
	t.Run("a path without a directory", func(t *testing.T) {
		t.Chdir(t.TempDir())
		require.NoError(t, Write("topology.json", sample()))
		w := follow(t, "topology.json")
		w.requireNames("a b")
	})
}

func TestTheFieldTunnelReachesThePeer(t *testing.T) {
	nodes, bad, err := parse([]byte(`{"version":1,"nodes":[{"name":"b","uid":"b","podCIDRs":["10.1.0.0/24"],"addresses":["2001:db8::2"],"tunnel":"vni=7"}]}`))
	require.NoError(t, err)
	require.Empty(t, bad)
	require.Equal(t, overlay.Parameters{VNI: 7}, overlay.Plan(nodes, overlay.Local{}, overlay.Policy{}).Peers[0].Tunnel)
}

func TestTheFieldMACReachesThePeer(t *testing.T) {
	nodes, bad, err := parse([]byte(`{"version":1,"nodes":[{"name":"b","uid":"b","podCIDRs":["10.1.0.0/24"],` +
		`"addresses":["192.0.2.2"],"mac":"0a:77:00:00:00:02"}]}`))
	require.NoError(t, err)
	require.Empty(t, bad)

	peer := overlay.Plan(nodes, overlay.Local{}, overlay.Policy{}).Peers[0]
	require.Equal(t, overlay.MAC{0x0a, 0x77, 0, 0, 0, 2}, peer.MAC)
}
