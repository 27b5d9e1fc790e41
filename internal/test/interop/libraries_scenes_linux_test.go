package interop_test

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
)

// scene is a network of the plugins a and b, a fault, and commands.
type scene struct {
	name   string
	list   string // default: usualList
	b      string // branches of a shell's case on "COMMAND request"
	verbs  string
	then   func(*stage) // after the verbs
	reason string       // why the libraries differ
}

const (
	usualPlugins = `"name":"net","plugins":[{"type":"a"},{"type":"b","capabilities":{"portMappings":true}}]}`
	usualList    = `{"cniVersion":"1.1.0",` + usualPlugins
	scenePlugin  = `#!/bin/sh
request=$(cat); versions='"0.3.1","1.0.0","1.1.0"'; result='"ips":[{"version":"4","address":"10.0.0.2/24"}],"extra":1'
note() { echo "$1" >>DIR/transcript; }
fail() { echo "{\"code\":$1,\"msg\":\"$2\"}"; exit 1; }
hold() { : >DIR/held; while [ -e DIR/held ]; do sleep 0.02; done; }
[ $CNI_COMMAND = VERSION ] || note "$CNI_COMMAND ${0##*/}"
case "$CNI_COMMAND $request" in
%s
esac
case $CNI_COMMAND in
VERSION) echo "{\"cniVersion\":\"1.1.0\",\"supportedVersions\":[$versions]}" ;;
ADD) echo "{$result}" ;;
esac
`
)

func (c scene) playOn(s *stage) string {
	s.write("10.conflist", cmp.Or(c.list, usualList))
	for name, branches := range map[string]string{"a": "", "b": c.b, "c": ""} {
		s.write(name, fmt.Sprintf(scenePlugin, branches))
	}
	s.do(strings.Fields(c.verbs)...)
	if c.then != nil {
		s.write("transcript", "")
		c.then(s)
	}
	return s.transcript()
}

func withFile(name, text string, verbs ...string) func(*stage) {
	return func(s *stage) { s.write(name, text); s.do(verbs...) }
}

// duringAdd calls disturb while plugin b holds an ADD. It releases the plugin when disturb returns, or when it has
// evidently blocked. Libraries that are not expected to block get a minute, so that a slow machine does not change
// the transcript.
func duringAdd(blocking []string, disturb func(s *stage, cancelAndWait func())) func(*stage) {
	return func(s *stage) {
		limit := time.Minute
		if slices.Contains(blocking, s.name) {
			limit = 4 * time.Second
		}
		ctx, cancel := context.WithCancel(s.t.Context())
		defer cancel()
		added, disturbed := make(chan struct{}), make(chan struct{})
		go func() { defer close(added); s.call(ctx, "add") }()
		require.Eventually(s.t, func() bool { _, err := os.Stat(s.dir + "/held"); return err == nil },
			time.Minute, 10*time.Millisecond)
		go func() { defer close(disturbed); disturb(s, func() { cancel(); <-added }) }()
		select {
		case <-disturbed:
		case <-time.After(limit):
			s.note("*waits*")
		}
		require.NoError(s.t, os.Remove(s.dir+"/held"))
		<-added
		<-disturbed
	}
}

var scenes = []scene{
	{name: "add, check, status, del, del", verbs: "add check status del del"},
	{name: "a drop-in c", then: withFile("net/c.conf", `{"type":"c"}`, "add")},
	{
		name: "a drop-in, `loadOnlyInlinedPlugins`", list: `{"loadOnlyInlinedPlugins":true,` + usualList[1:],
		then: withFile("net/c.conf", `{"type":"c"}`, "add"),
	},
	{
		name: "a file with a single plugin", list: `{"name":"other","plugins":[{"type":"a"}]}`,
		then: withFile("00.conf", `{"cniVersion":"1.0.0","name":"net","type":"c"}`, "add", "del"),
	},
	{name: "add, check with `disableCheck`", list: `{"disableCheck":true,` + usualList[1:], verbs: "add check"},
	{name: "STATUS of b fails; status, add", b: `STATUS*) fail 50 no`, verbs: "status add"},
	{name: "CHECK of b fails", b: `CHECK*) fail 100 no`, verbs: "add check"},
	{name: "DEL of b fails", b: `DEL*) fail 100 no`, verbs: "del"},
	{name: "del with an empty cache file", verbs: "add", then: func(s *stage) {
		theirs, ours := os.Truncate(libcniCache+"/results/net-c1-eth0", 0),
			os.Truncate(s.dir+"/cache/attachments/net@c1@eth0.json", 0)
		require.True(s.t, theirs == nil || ours == nil)
		s.do("del")
	}},

	{
		name: "a broken file of another network sorts first", then: withFile("00.conflist", "{", "add"),
		reason: "A half-written file must not stop other networks.",
	},
	{
		name: "a key is given twice", list: `{"name":"x",` + usualList[1:], verbs: "add",
		reason: "Readers disagree about the value that counts.",
	},
	{
		name: "b lacks the highest of `cniVersions`",
		list: `{"cniVersion":"1.0.0","cniVersions":["1.1.0"],` + usualPlugins, verbs: "add",
		b:      `VERSION*) versions='"1.0.0"' ;; *1.1.0*) fail 1 version`,
		reason: "The answers to VERSION lower the version. ocicni drops the network.",
	},
	{
		name: "b is not installed", then: func(s *stage) { require.NoError(s.t, os.Remove(s.dir+"/b")); s.do("add") },
		reason: "A failed ADD is undone. ocicni drops the network when it loads it.",
	},
	{
		name: "ADD of b fails", b: `ADD*) fail 100 no`, verbs: "add",
		reason: "A failed ADD is undone; the others leave this to their callers.",
	},
	{name: "b is killed in ADD", b: `ADD*) kill -9 $$`, verbs: "add", reason: "The same."},
	{name: "b prints text before its result", b: `ADD*) echo hello`, verbs: "add", reason: "The same."},
	{name: "b returns `\"ips\":[null]`", b: `ADD*) result='"ips":[null]'`, verbs: "add", reason: "Results are validated."},
	{
		name: "b reports code 11 once", b: `ADD*) [ -e DIR/once ] || { : >DIR/once; fail 11 later; }`, verbs: "add",
		reason: "`Retries` is 1 in this test.",
	},
	{name: "add twice", verbs: "add add", reason: "The specification requires a DEL between two ADDs."},
	{
		name: "the request has `capabilities`", b: `ADD*capabilities*) note yes`, verbs: "add",
		reason: "The specification forbids the key.",
	},
	{
		name: "b gets an unknown key of a's result", b: `ADD*extra*) note yes`, verbs: "add", reason: "Results pass as text.",
	},
	{
		name: "b gets the number 9007199254740993", list: strings.Replace(usualList, `"b"`, `"b","n":9007199254740993`, 1),
		b: `ADD*9007199254740993*) note yes`, verbs: "add", reason: "libcni rounds numbers to float64.",
	},
	{
		name: "b gets the runtime's environment", b: `ADD*) [ "$SECRET" ] && note yes`, verbs: "add",
		reason: "It may contain secrets; `Env` passes variables.",
	},
	{
		name: "lo is up in ADD", b: `ADD*) ip -n c1 link show lo | grep -q UP && note yes`, verbs: "add",
		reason: "ocicni sets it up itself. Elsewhere, add a network with the loopback plugin.",
	},
	{
		name: "check after del", verbs: "add del", then: func(s *stage) { s.do("check") },
		reason: "The specification forbids this CHECK.",
	},
	{
		name: "check with version 0.3.1", list: `{"cniVersion":"0.3.1",` + usualPlugins, verbs: "add check",
		reason: "The version lacks CHECK. ocicni returns the cached result.",
	},
	{
		name: "DEL has the capabilities of the ADD", b: `DEL*8080*) note yes`, verbs: "add del",
		reason: "go-cni needs them again from its caller.",
	},
	{
		name: "check, del after the list changed to c", verbs: "add",
		then:   withFile("10.conflist", `{"cniVersion":"1.1.0","name":"net","plugins":[{"type":"c"}]}`, "check", "del"),
		reason: "Only the plugins of the ADD can free its resources.",
	},
	{name: "the same del, and b is uninstalled", verbs: "add",
		reason: "The DEL would fail for ever.", then: func(s *stage) {
			require.NoError(s.t, os.Remove(s.dir+"/b"))
			withFile("10.conflist", `{"cniVersion":"1.1.0","name":"net","plugins":[{"type":"c"}]}`, "del")(s)
		}},
	{
		name: "add, del with a drop-in c", then: withFile("net/c.conf", `{"type":"c"}`, "add", "del"),
		reason: "The cache of libcni, which ocicni uses for DEL, lacks drop-ins.",
	},
	{
		name: "DEL of b fails with \"not found\"", b: `DEL*) fail 100 "iptables not found"`, verbs: "del",
		reason: "go-cni takes this text for success, although a did not run.",
	},
	{
		name: "gc, and DEL of b fails", b: `DEL*) fail 100 no`, verbs: "add", then: func(s *stage) { s.do("gc") },
		reason: "GC continues, because a holds the address.",
	},
	{
		name: "gc without attachments sends `[]`", b: `GC*'attachments":[]'*) note yes`, verbs: "gc",
		reason: "ocicni sends null, which plugins may take for a missing list.",
	},
	{
		name: "del during add", b: `ADD*) hold`,
		then:   duringAdd([]string{"ocicni", "chain"}, func(s *stage, _ func()) { s.call(s.t.Context(), "del") }),
		reason: "The specification forbids parallel operations on a container.",
	},
	{
		name: "del by a second instance during add", b: `ADD*) hold`,
		then:   duringAdd([]string{"chain"}, func(s *stage, _ func()) { second := *s; second.do("del") }),
		reason: "The locks of ocicni are in memory.",
	},
	{
		name: "gc during add", b: `ADD*) hold`,
		then:   duringAdd([]string{"ocicni", "chain"}, func(s *stage, _ func()) { s.call(s.t.Context(), "gc") }),
		reason: "The list of valid attachments is older than the attachment.",
	},
	{
		name: "add is cancelled, a child of b holds the pipe", b: `ADD*) hold & wait`,
		then:   duringAdd([]string{"go-cni", "ocicni"}, func(_ *stage, cancelAndWait func()) { cancelAndWait() }),
		reason: "The whole process group is ended.",
	},
}
