package agent_test

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

// brokenTemplates fail in four ways: read, parse, execute and use.
func brokenTemplates(t *testing.T, h *host) map[string]string {
	paths := map[string]string{"is a directory": h.path("unreadable")}
	require.NoError(t, os.Mkdir(h.path("unreadable"), 0o755))
	for want, text := range map[string]string{
		"parse template: line 1":   "{{",
		"execute template: line 2": "{\n{{.Nme}}",
		"result of template: parse network configuration: decode JSON: line 1": "{{range .Subnets}}{}{{end}}",
	} {
		path := h.path(strings.Fields(want)[0])
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		paths[want] = path
	}
	return paths
}

// A bad template affects only the conflist.
func TestWithABadTemplateTheFirstConflistIsHeldBack(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA(), nodeB())

	for want, path := range brokenTemplates(t, h) {
		h.start(t, "-conflist-template", path, "-resync", "50ms")
		r := h.awaitFirstNotReady(t, finding{Code: codes.InvalidConflist, Subject: h.conflist(), Text: []string{path, want}})
		assert.Empty(t, r.Warnings, "it is the reason already")
		assert.NoFileExists(t, h.conflist())
		h.awaitRoutes(t, routes{present: []string{"10.244.2.0/24", "fd00:2::/64"}})
		h.stop(t)
		require.NoError(t, os.Remove(h.statusFile()))
	}

	const theirs = `{"cniVersion":"1.0.0","name":"theirs","plugins":[{"type":"theirs"}]}`
	require.NoError(t, os.MkdirAll(h.path("net.d"), 0o755))
	h.putConflist(t, theirs)
	h.start(t, "-conflist-template", h.path("unreadable"), "-resync", "50ms")
	unreadable := finding{Code: codes.InvalidConflist, Subject: h.conflist(), Text: []string{h.path("unreadable")}}
	h.awaitFirstNotReady(t, unreadable)
	content := readText(t, h.conflist())
	assert.Equal(t, theirs, content, "the pods of another network are not the agent's")
}

// An update with a bad template does not harm old or new pods.
func TestWithABadTemplateTheConflistThatIsThereStays(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	flags := h.pluginFlags(t, "-resync", "50ms")
	h.startReady(t, flags...)
	old := h.addPod(t, "old")
	content := readText(t, h.conflist())
	before, err := os.Stat(h.conflist())
	require.NoError(t, err)

	for want, path := range brokenTemplates(t, h) {
		h.stop(t)
		h.start(t, append([]string{"-conflist-template", path}, flags...)...)
		h.awaitOnlyFindings(t, finding{Code: codes.InvalidConflist, Subject: h.conflist(), Text: []string{path, want}})
	}

	logged := regexp.MustCompile(`level=ERROR msg="[^"]*new conflist[^"]*" error="-conflist-template=`)
	assert.Len(t, logged.FindAllString(h.log(), -1), 4, "logged once by each")
	assert.NotContains(t, h.log(), "not ready")
	after, err := os.Stat(h.conflist())
	require.NoError(t, err)
	assert.True(t, os.SameFile(before, after), "left alone")

	require.NoError(t, h.runtimeStatus(t))
	young := h.addPod(t, "young")
	young.reach(t, old.ips[0])

	h.publish(t, nodeA(), nodeB())
	h.awaitRoutes(t, routes{present: []string{"10.244.2.0/24", "fd00:2::/64"}})

	require.NoError(t, os.Remove(h.conflist()))
	awaitText(t, step, contentOf(h.conflist()), func(now string) bool { return now == content }, content)

	require.NoError(t, old.del(t))
	require.NoError(t, young.del(t))
}

// The conflist must not give pods addresses that another node may have now.
func TestWithABadTemplateAConflistForOtherPodCIDRsWillNotDo(t *testing.T) {
	long(t)
	for name, whileDown := range map[string]bool{"while the agent runs": false, "while it does not": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t)
			bad := brokenTemplates(t, h)["is a directory"]
			h.publish(t, nodeA())
			h.startReady(t)
			h.stop(t)

			if whileDown {
				h.publish(t, recreatedNodeA())
			}
			h.start(t, "-conflist-template", bad)
			if !whileDown {
				h.awaitStatus(t, func(r report) bool { return r.Ready && len(r.Warnings) > 0 })
				h.publish(t, recreatedNodeA())
			}

			outdated := finding{
				Code: codes.InvalidConflist, Subject: h.conflist(),
				Text: []string{bad, "[10.244.1.0/24 fd00:1::/64]"},
			}
			h.awaitFirstNotReady(t, outdated)
			assert.FileExists(t, h.conflist(), "pods can be deleted")

			h.publish(t, nodeA())
			h.awaitStatus(t, isReady)
		})
	}
}

// A runtime uses the highest version of the list, and a chained plugin may refuse it.
func TestTheConflistListsVersionsThatAllPluginsSpeak(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	h.put(t, "template", templateWith(`{"type":"portmap"}`))
	args := []string{"-bin-dir", h.path("bin"), "-executables", imageDir(t), "-conflist-template", h.path("template")}

	h.putPlugin(t, "portmap", `"0.4.0","1.0.0"`)
	h.start(t, args...) // without a resync: only events start an update
	h.awaitStatus(t, isReady)
	h.awaitConflistWithout(t, `"1.1.0"`)
	assert.Regexp(t, `plugin \\"portmap\\" [a-z ]+ CNI 1\.1\.0`, h.log())

	h.putPlugin(t, "portmap", `"0.4.0","1.0.0","1.1.0"`)
	h.awaitConflistWith(t, `"1.1.0"`)

	require.NoError(t, os.Remove(h.path("bin", "portmap")))
	h.awaitConflistWithout(t, `"1.1.0"`)
	h.stop(t)

	h.installConflist(t, append(args, "-pod-cidrs", "10.244.1.0/24")...)
	h.awaitConflistWithout(t, `"1.1.0"`)

	h.putPlugin(t, "portmap", `"1.0.0","1.1.0"`)
	h.installConflist(t, append(args, "-pod-cidrs", "10.244.1.0/24", "-disable-gc")...)
	h.awaitConflistWith(t, `"1.1.0"`)
	content := readText(t, h.conflist())
	assert.Contains(t, content, `"disableGC": true`)
}

// Without -bin-dir, the agent assumes CNI 1.1.0 only for its own plugins.
func TestWithoutADirectoryOfPluginsOthersCountAsOld(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.start(t, "-disable-gc")
	h.awaitConflistWith(t, `"1.1.0"`)
	h.awaitConflistWith(t, `"1.0.0"`)
	h.stop(t)

	h.put(t, "template", templateWith(`{"type":"portmap"}`))
	h.start(t, "-conflist-template", h.path("template"))
	h.awaitConflistWithout(t, `"1.1.0"`)
}

// A port of the host leads to a pod, without foreign plugins and without a template.
func TestHostPort(t *testing.T) {
	long(t)
	h := newHost(t)
	before := h.state(t)
	p, server := serveHostPort(t, h)
	defer server.Close()

	require.NoError(t, dial(h.ns, "127.0.0.1:8080", patience))
	require.NoError(t, p.check(t))

	require.NoError(t, p.del(t))
	h.stop(t)
	h.uninstall(t, exitOK)
	require.Empty(t, before.Diff(h.state(t)))
}
