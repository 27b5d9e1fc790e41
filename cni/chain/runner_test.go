package chain

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// everything is a list whose plugin has stored keys of every kind.
const everything = `{
	"cniVersion": "1.1.0", "name": "pods",
	"plugins": [{
		"type": "p", "cniVersion": "0.1.0", "name": "stored", "CNIVersion": "9.9.9",
		"capabilities": {"portMappings": true, "mac": true, "ips": false},
		"runtimeConfig": {"mac": "stored"}, "prevResult": {"stored": true}, "args": {"cni": {"ips": ["10.0.0.9"]}},
		"cni.dev/attachments": ["stored"], "cni.dev/valid-attachments": ["stored"], "cni.dev/x": 1,
		"PrevResult": {"stored": true}, "RuntimeConfig": {"mac": "stored"}, "CNI.dev/valid-attachments": ["stored"], "CNI.DEV/x": 1,
		"keys of its own": {"number": 9007199254740993, "long": 123456789012345678901234567890, "float": -1.50e+400, "html": "<&>", "nothing": null}
	}]}`

// TestRequests compares the derived requests with testdata/requests; -update rewrites the files.
func TestRequests(t *testing.T) {
	provided := map[string]any{
		"portMappings": []any{map[string]any{"hostPort": 8080, "note": "<&>"}}, "mac": "02:00:00:00:00:01",
		"ips": []string{"10.0.0.2/24"}, "bandwidth": map[string]int{"ingressRate": 1},
	}
	capabilities, err := encodeCapabilities(provided)
	require.NoError(t, err)
	previous := json.RawMessage(`{"cniVersion":"1.1.0","ips":[{"address":"10.0.0.2/24"}],"unknown":9007199254740993}`)
	for name, p := range map[string]parameters{
		"add first":                {command: cni.CommandAdd, capabilities: capabilities},
		"add later":                {command: cni.CommandAdd, capabilities: capabilities, previous: previous},
		"add without capabilities": {command: cni.CommandAdd},
		"del":                      {command: cni.CommandDel, capabilities: capabilities, previous: previous},
		"del without result":       {command: cni.CommandDel, capabilities: capabilities},
		"check":                    {command: cni.CommandCheck, capabilities: capabilities, previous: previous},
		"status":                   {command: cni.CommandStatus},
		"gc": {
			command: cni.CommandGC, valid: valid(t, cni.Attachment{ContainerID: "c1", IfName: "eth0"}),
		},
		"gc of all": {command: cni.CommandGC, valid: valid(t)},
	} {
		t.Run(name, func(t *testing.T) {
			l := parsed(t, everything)
			got, err := l.request(l.Plugins[0], p)
			require.NoError(t, err)
			golden(t, filepath.Join("requests", strings.ReplaceAll(name, " ", "-")+".json"), got)
		})
	}
}

func valid(t *testing.T, attachments ...cni.Attachment) json.RawMessage {
	t.Helper()
	raw, err := encodeValid(attachments)
	require.NoError(t, err)
	return raw
}

func golden(t *testing.T, name string, got []byte) {
	t.Helper()
	var pretty bytes.Buffer
	require.NoError(t, json.Indent(&pretty, got, "", "  "))
	testenv.Golden(t, filepath.Join("testdata", name), pretty.String()+"\n")
}

func TestRequestLastWordIsTheRuntimes(t *testing.T) {
	l := parsed(t, everything)
	got, err := l.request(l.Plugins[0], parameters{command: cni.CommandAdd})
	require.NoError(t, err)
	var decoded struct {
		CNIVersion    string          `json:"cniVersion"`
		Name          string          `json:"name"`
		PrevResult    json.RawMessage `json:"prevResult"`
		RuntimeConfig map[string]any  `json:"runtimeConfig"`
		Valid         json.RawMessage `json:"cni.dev/valid-attachments"`
	}
	require.NoError(t, json.Unmarshal(got, &decoded), "a decoder that ignores case")
	assert.Equal(t, "1.1.0", decoded.CNIVersion)
	assert.Equal(t, "pods", decoded.Name)
	assert.Nil(t, decoded.PrevResult)
	assert.Equal(t, map[string]any{"mac": "stored"}, decoded.RuntimeConfig)
	assert.Nil(t, decoded.Valid)
}

func TestRuntimeConfigInTheList(t *testing.T) {
	const written = `{"portMappings":[9007199254740993],"Mac":"written"}`
	for name, test := range map[string]struct {
		entry    string
		provided map[string]any
		want     string
	}{
		"alone":             {`"runtimeConfig":` + written, nil, written},
		"in another case":   {`"RuntimeCONFIG":` + written, nil, written},
		"beside undeclared": {`"runtimeConfig":` + written, map[string]any{"portMappings": 1}, written},
		"overridden by key": {
			`"runtimeConfig":` + written, map[string]any{"mac": "given"}, `{"portMappings":[9007199254740993],"mac":"given"}`,
		},
		"no object": {`"runtimeConfig":[1]`, map[string]any{"mac": "given"}, `{"mac":"given"}`},
	} {
		t.Run(name, func(t *testing.T) {
			k, a := newKit(t, false, map[string]script{"a": nil}), pod()
			l := parsed(t, `{"cniVersion":"1.0.0","name":"net","type":"scripted-a","capabilities":{"mac":true},`+test.entry+`}`)
			a.Capabilities = test.provided
			_, err := k.Add(t.Context(), l, a)
			require.NoError(t, err)
			require.NoError(t, k.Check(t.Context(), l, a))
			require.NoError(t, k.Del(t.Context(), l, a))

			require.Len(t, k.seen(), 3)
			for _, c := range k.seen() {
				assert.Equal(t, test.want, c.key(t, "runtimeConfig"), c.String())
			}
		})
	}
}

func TestRequestDoesNotChangeTheList(t *testing.T) {
	l := parsed(t, everything)
	before, err := l.MarshalJSON()
	require.NoError(t, err)
	for range 2 {
		_, err = l.request(l.Plugins[0], parameters{command: cni.CommandGC, valid: valid(t)})
		require.NoError(t, err)
	}
	after, err := l.MarshalJSON()
	require.NoError(t, err)
	assert.Equal(t, string(before), string(after))
}

func TestNames(t *testing.T) {
	l := conflist(t, "1.1.0", "a")
	for name, test := range map[string]struct {
		change func(*Attachment)
		want   string
	}{
		"container/empty": {func(a *Attachment) { a.ContainerID = "" }, `containerID="": is missing`},
		"container/path": {func(a *Attachment) {
			a.ContainerID = "../../victim"
		}, `containerID="../../victim": must start with a letter or digit`},
		"container/dots":       {func(a *Attachment) { a.ContainerID = ".." }, `containerID="..": must start`},
		"container/line break": {func(a *Attachment) { a.ContainerID = "a\n" }, `contains '\n'`},
		"interface/empty":      {func(a *Attachment) { a.IfName = "" }, `ifName="": is missing`},
		"interface/path":       {func(a *Attachment) { a.IfName = "a/b" }, `ifName="a/b": contains '/'`},
		"interface/dots":       {func(a *Attachment) { a.IfName = ".." }, `ifName="..": is not an interface name`},
		"interface/dot":        {func(a *Attachment) { a.IfName = "." }, `ifName=".": is not an interface name`},
		"interface/colon":      {func(a *Attachment) { a.IfName = "a:1" }, `ifName="a:1": contains ':'`},
		"interface/long":       {func(a *Attachment) { a.IfName = "sixteen-bytes-xx" }, "has 16 bytes"},
		"interface/no UTF-8":   {func(a *Attachment) { a.IfName = "\xff" }, "is not UTF-8"},
		"namespace/no UTF-8":   {func(a *Attachment) { a.NetNS = "/run/\xff" }, "is not UTF-8"},
		"args/no UTF-8": {
			func(a *Attachment) { a.Args = cni.Args{{Key: "K", Value: "\xff"}} }, "args: an argument is not UTF-8",
		},
		"namespace/zero byte": {func(a *Attachment) { a.NetNS = "/run/\x00" }, "has a zero byte"},
		"args/semicolon": {func(a *Attachment) {
			a.Args = cni.Args{{Key: "K", Value: "a;IP=1.2.3.4"}}
		}, "capability"},
		"args/key": {func(a *Attachment) { a.Args = cni.Args{{Key: "K=", Value: "a"}} }, "args: "},
		"capabilities/encoding": {func(a *Attachment) {
			a.Capabilities = map[string]any{"x": func() {}}
		}, `capabilities.x="func()": cannot be encoded`},
	} {
		t.Run(name, func(t *testing.T) {
			k := newKit(t, false, map[string]script{"a": nil})
			a := pod()
			test.change(&a)
			_, err := k.Add(t.Context(), l, a)
			require.ErrorContains(t, err, test.want)
			require.ErrorContains(t, k.Del(t.Context(), l, a), test.want)
			require.ErrorContains(t, k.Check(t.Context(), l, a), test.want)
			assert.Empty(t, k.seen(), "nothing may run")
			assert.NoDirExists(t, k.CacheDir, "no path may be made")
		})
	}
	for name, want := range map[string]string{
		"eth%d": "contains '%'", "all": "is reserved", "default": "is reserved",
	} {
		t.Run("add/cannot make "+name, func(t *testing.T) {
			k := newKit(t, false, map[string]script{"a": nil})
			a := pod()
			a.IfName = name
			_, err := k.Add(t.Context(), l, a)
			require.ErrorContains(t, err, `ifName="`+name+`": `+want)
			assert.Empty(t, k.seen(), "nothing may run")
			require.NoError(t, k.Del(t.Context(), l, a), "cleaning up must not be refused")
			require.NoError(t, k.GC(t.Context(), l, []cni.Attachment{{ContainerID: "c", IfName: name}}))
			assert.Equal(t, []string{"DEL a", "GC a"}, k.order())
		})
	}
	t.Run("add/needs a namespace", func(t *testing.T) {
		_, err := newKit(t, false, nil).Add(t.Context(), l, Attachment{ContainerID: "c", IfName: "eth0"})
		require.ErrorContains(t, err, `netNS="": is empty`)
	})
	t.Run("gc/valid attachments", func(t *testing.T) {
		k := newKit(t, false, map[string]script{"a": nil})
		require.ErrorContains(t, k.GC(t.Context(), l, []cni.Attachment{{ContainerID: "", IfName: "eth0"}}),
			`valid[0].containerID="": is missing`)
		require.ErrorContains(t, k.GC(t.Context(), l, []cni.Attachment{{ContainerID: "c", IfName: ""}}),
			`valid[0]: ifName="": is missing`)
		assert.Empty(t, k.seen())
	})
	t.Run("list/changed or made by hand", func(t *testing.T) {
		k := newKit(t, false, map[string]script{"a": nil})
		changed := *l
		changed.Name = "../x"
		for name, bad := range map[string]*List{"nil": nil, "zero": {}, "name": &changed} {
			_, err := k.Add(t.Context(), bad, pod())
			require.Error(t, err, name)
			require.Error(t, k.Del(t.Context(), bad, pod()), name)
			require.Error(t, k.Check(t.Context(), bad, pod()), name)
			require.Error(t, k.Status(t.Context(), bad), name)
			require.Error(t, k.GC(t.Context(), bad, nil), name)
		}
		assert.Empty(t, k.seen())
	})
}

func TestCheck(t *testing.T) { both(t, testCheck) }

func testCheck(t *testing.T, executed bool) {
	fine := map[string]script{"a": nil, "b": nil, "c": nil}
	t.Run("order/forward with the final result and the ADD's parameters", func(t *testing.T) {
		l := abc(t, "1.1.0")
		k := added(t, executed, l, fine)
		require.NoError(t, k.Check(t.Context(), l, Attachment{ContainerID: "c1", IfName: "eth0"}))
		calls := k.seen()
		require.Equal(t, []string{"CHECK a", "CHECK b", "CHECK c"}, k.order())
		for _, c := range calls {
			assert.Contains(t, c.key(t, "prevResult"), `"x-c":12345678901234567890.0`)
			assert.Equal(t, "/run/netns/c1", c.Inv.NetNS)
			assert.Equal(t, "K=v", c.Inv.Args)
		}
		assert.Equal(t, `{"mac":"02:00:00:00:00:01"}`, calls[0].key(t, "runtimeConfig"))
	})
	t.Run("error/stops", func(t *testing.T) {
		l := abc(t, "1.1.0")
		k := added(t, executed, l, map[string]script{"a": nil, "b": {cni.CommandCheck: {Code: 100, Msg: "gone"}}, "c": nil})
		requireFailureOfB(t, k.Check(t.Context(), l, pod()), cni.CommandCheck, "gone")
		require.Equal(t, []string{"CHECK a", "CHECK b"}, k.order())
	})
	t.Run("absent/never added or deleted since", func(t *testing.T) {
		l := abc(t, "1.1.0")
		k := newKit(t, executed, fine)
		require.ErrorIs(t, k.Check(t.Context(), l, pod()), ErrNotAttached)
		_, err := k.Add(t.Context(), l, pod())
		require.NoError(t, err)
		require.NoError(t, k.Del(t.Context(), l, pod()))
		k.forget()
		require.ErrorIs(t, k.Check(t.Context(), l, pod()), ErrNotAttached)
		assert.Empty(t, k.order())
	})
	t.Run("disabled/nothing runs, whatever the version", func(t *testing.T) {
		for _, version := range []string{"0.3.1", "1.1.0"} {
			l := parsed(t, `{"cniVersion":"`+version+`","name":"net","disableCheck":true,"plugins":[{"type":"scripted-a"}]}`)
			k := newKit(t, executed, fine)
			require.NoError(t, k.Check(t.Context(), l, pod()))
			assert.Empty(t, k.order())
		}
	})
	t.Run("version/none before 0.4.0", func(t *testing.T) {
		l := abc(t, "0.3.1")
		k := added(t, executed, l, fine)
		err := k.Check(t.Context(), l, pod())
		require.ErrorIs(t, err, errors.ErrUnsupported)
		require.ErrorContains(t, err, "version 0.3.1 has no CHECK")
		assert.Empty(t, k.order())
	})
}

func TestStatus(t *testing.T) { both(t, testStatus) }

func testStatus(t *testing.T, executed bool) {
	t.Run("order/forward without an attachment", func(t *testing.T) {
		k := newKit(t, executed, map[string]script{"a": nil, "b": nil, "c": nil})
		require.NoError(t, k.Status(t.Context(), abc(t, "1.1.0")))
		calls := k.seen()
		require.Equal(t, []string{"STATUS a", "STATUS b", "STATUS c"}, k.order())
		for _, c := range calls {
			assert.Empty(t, c.Inv.ContainerID+c.Inv.NetNS+c.Inv.IfName+c.Inv.Args)
			assert.Empty(t, c.key(t, "prevResult")+c.key(t, "runtimeConfig"))
			assert.Equal(t, `"net"`, c.key(t, "name"))
		}
		assert.NoDirExists(t, k.CacheDir)
	})
	t.Run("error/stops and keeps the code", func(t *testing.T) {
		k := newKit(t, executed, map[string]script{
			"a": {cni.CommandStatus: {Code: cni.CodeLimitedConnectivity, Msg: "agent is away"}}, "b": nil, "c": nil,
		})
		err := k.Status(t.Context(), abc(t, "1.1.0"))
		var theirs *cni.Error
		require.ErrorAs(t, err, &theirs)
		assert.Equal(t, cni.CodeLimitedConnectivity, theirs.Code)
		require.Equal(t, []string{"STATUS a"}, k.order())
	})
	t.Run("version/nothing runs before 1.1.0", func(t *testing.T) {
		k := newKit(t, executed, nil)
		require.NoError(t, k.Status(t.Context(), abc(t, "1.0.0")))
	})
}

func TestKeyFileNames(t *testing.T) {
	long := strings.Repeat("x", 300)
	keys := []key{
		{"a-b", "c", "eth0"}, {"a", "b-c", "eth0"}, {"a", "b", "c-eth0"}, {"a", "b", "@"}, {"a", "b", "%40"}, {"a", "b", "é"},
		{"a", "b", "+"}, {"a", "b", "x@y@z"},
		{"a", "b", ".json"}, {long, "c", "eth0"}, {long + "-c", "d", "eth0"}, {long, "c-d", "eth0"},
		{long, "c", "eth1"}, {"a", long, "eth0"},
	}
	found := map[string]key{}
	for _, k := range keys {
		name := k.fileName()
		assert.Less(t, len(name), 220, "file systems allow 255 bytes, temporary files need some")
		assert.False(t, strings.HasPrefix(name, "."))
		assert.Equal(t, name, filepath.Base(name))
		assert.Empty(t, found[name], "%v and %v", k, found[name])
		found[name] = k
		back, ours := parseFileName(name)
		assert.True(t, ours, name)
		if len(k.network)+len(k.containerID) < 100 {
			assert.Equal(t, k, back)
		} else {
			assert.Zero(t, back)
		}
	}
	for _, name := range []string{
		"", ".json", "a.json", "a@b.json", "a@b@c", "a@b@c@d.json", "@b@c.json", "a@..@c.json", "a@b@%zz.json",
		"a@b@%65th0.json", "net-c1-eth0", ".a@b@c.json",
	} {
		_, ours := parseFileName(name)
		assert.False(t, ours, name)
	}
}

func TestCacheFile(t *testing.T) {
	l := abc(t, "1.1.0")
	k := added(t, false, l, map[string]script{"a": nil, "b": nil, "c": nil})
	for _, dir := range []string{k.CacheDir, k.cache().dir} {
		info, err := os.Stat(dir)
		require.NoError(t, err)
		assert.Equal(t, os.FileMode(0o700), info.Mode().Perm())
	}
	path := filepath.Join(k.CacheDir, "attachments", "net@c1@eth0.json")
	file, err := os.Stat(path)
	require.NoError(t, err)
	assert.Equal(t, os.FileMode(0o600), file.Mode())
	others, err := os.ReadDir(filepath.Dir(path))
	require.NoError(t, err)
	assert.Len(t, others, 1, "no temporary file stays")
	data, err := os.ReadFile(path)
	require.NoError(t, err)
	golden(t, "cache.json", regexp.MustCompile(`"nonce":"[0-9a-f]+"`).ReplaceAll(data, []byte(`"nonce":"random"`)))
}

func TestCached(t *testing.T) {
	l := abc(t, "1.1.0")
	k := added(t, false, l, map[string]script{"a": nil, "b": nil, "c": nil})
	other := parsed(t, `{"cniVersion":"1.1.0","name":"other","plugins":[{"type":"scripted-a"}]}`)
	_, err := k.Add(t.Context(), other, Attachment{ContainerID: strings.Repeat("d", 250), NetNS: "/n", IfName: "eth0"})
	require.NoError(t, err)

	all, err := k.Cached(nil)
	require.NoError(t, err)
	require.Len(t, all, 2)
	mine, err := k.Cached(l)
	require.NoError(t, err)
	require.Len(t, mine, 1)
	got := mine[0]
	require.NoError(t, got.Err)
	assert.Equal(t, "net", got.Network)
	assert.Equal(t, "c1", got.ContainerID)
	assert.Equal(t, "/run/netns/c1", got.NetNS)
	assert.Equal(t, cni.Args{{Key: "K", Value: "v"}}, got.Args)
	assert.Equal(t, map[string]any{"mac": json.RawMessage(`"02:00:00:00:00:01"`)}, got.Capabilities)
	assert.Equal(t, "10.0.0.2/24", got.Result.IPs[0].Address.String())
	assert.Equal(t, "12345678901234567890.0", string(got.Result.Extra["x-c"]))
	assert.Equal(t, l, parsed(t, string(got.Config)))
	require.NoError(t, k.Check(t.Context(), l, got.Attachment), "a listed attachment can be used")

	hashed, err := k.Cached(other)
	require.NoError(t, err)
	require.Len(t, hashed, 1)
	assert.Equal(t, strings.Repeat("d", 250), hashed[0].ContainerID)

	none, err := Runner{CacheDir: t.TempDir()}.Cached(nil)
	require.NoError(t, err)
	assert.Empty(t, none)
}

// TestCacheSurvivesKill kills writers at arbitrary moments: the file is always the complete old or new one.
func TestCacheSurvivesKill(t *testing.T) {
	if dir := os.Getenv("CHAIN_TEST_WRITE"); dir != "" {
		c, k := cache{dir: dir}, key{"net", "c1", "eth0"}
		for i := 0; ; i++ {
			result := fmt.Sprintf(`{"cniVersion":"1.1.0","n":%d,"pad":%q}`, i, strings.Repeat("x", i%20000))
			if err := c.save(k,
				record{CNIVersion: "1.1.0", Config: json.RawMessage("{}"), Result: json.RawMessage(result)}); err != nil {
				t.Fatal(err)
			}
			if i == 0 {
				fmt.Println("written")
			}
		}
	}
	c := cache{dir: t.TempDir()}
	for range 10 {
		writer := exec.Command(os.Args[0], "-test.run=^TestCacheSurvivesKill$")
		writer.Env = append(os.Environ(), "CHAIN_TEST_WRITE="+c.dir)
		out, err := writer.StdoutPipe()
		require.NoError(t, err)
		require.NoError(t, writer.Start())
		_, err = out.Read(make([]byte, 1))
		require.NoError(t, err)
		for range 50 {
			_, err := c.load(key{"net", "c1", "eth0"})
			require.NoError(t, err, "while it is written")
		}
		require.NoError(t, writer.Process.Kill())
		_ = writer.Wait()
		r, err := c.load(key{"net", "c1", "eth0"})
		require.NoError(t, err)
		_, err = r.result("1.1.0")
		require.NoError(t, err)
	}
}

// TestManualHasEveryRule compares the table that the manual links to with the rules of the specification and the tests
// of this package.
func TestManualHasEveryRule(t *testing.T) {
	table, _ := testenv.Section(t, "testdata/rules.md", "<!-- rules: begin -->", "<!-- rules: end -->")
	listed := map[string]bool{}
	for _, row := range regexp.MustCompile(`(?m)^\| (\d[^|]*)`).FindAllStringSubmatch(table, -1) {
		for span := range strings.SplitSeq(row[1], ",") {
			var first, last int
			_, _ = fmt.Sscanf(span, "%d-%d", &first, &last) // last is optional
			for n := first; n <= max(first, last); n++ {
				listed[strconv.Itoa(n)] = true
			}
		}
	}
	rules, err := os.ReadFile("../cnitest/rules.tsv")
	require.NoError(t, err)
	ofRuntimes := regexp.MustCompile(`(?m)^(\d+)\t[^\t]*runtime.*`).FindAllStringSubmatch(string(rules), -1)
	require.NotEmpty(t, ofRuntimes)
	for _, rule := range ofRuntimes {
		assert.True(t, listed[rule[1]], rule[0])
	}
	files, _ := filepath.Glob("*_test.go")
	var tests []byte
	for _, file := range files {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		tests = append(tests, text...)
	}
	for _, name := range regexp.MustCompile(`Test\w+`).FindAllString(table, -1) {
		assert.True(t, bytes.Contains(tests, []byte("func "+name+"(")), name)
	}
}
