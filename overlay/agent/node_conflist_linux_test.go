package agent_test

import (
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/install"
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
	h := newHost(t)
	h.publish(t, nodeA(), nodeB())
	for want, path := range brokenTemplates(t, h) {
		h.start(t, "-conflist-template", path, "-resync", "50ms")
		r := h.status(t, notReady)
		assert.Contains(t, r.Reason, `-conflist-template="`+path+`": `)
		assert.Contains(t, r.Reason, want)
		assert.Empty(t, r.Warnings, "it is the reason already")
		assert.NoFileExists(t, h.conflist())
		h.routes(t, []string{"10.244.2.0/24", "fd00:2::/64"}, nil)
		h.end(t)
		require.NoError(t, os.Remove(h.statusFile()))
	}
	const theirs = `{"cniVersion":"1.0.0","name":"theirs","plugins":[{"type":"theirs"}]}`
	require.NoError(t, os.MkdirAll(h.path("net.d"), 0o755))
	h.putConflist(t, theirs)
	h.start(t, "-conflist-template", h.path("unreadable"), "-resync", "50ms")
	assert.Contains(t, h.status(t, notReady).Reason, "-conflist-template=")
	content, err := os.ReadFile(h.conflist())
	require.NoError(t, err)
	assert.Equal(t, theirs, string(content), "the pods of another network are not the agent's")
}

// An update with a bad template does not harm old or new pods.
func TestWithABadTemplateTheConflistThatIsThereStays(t *testing.T) {
	if !long(t) {
		return
	}
	h := newHost(t)
	h.publish(t, nodeA())
	flags := []string{"-resync", "50ms", "-bin-dir", h.path("bin"), "-executables", imageDir(t)}
	h.start(t, flags...)
	h.status(t, isReady)
	old := h.newPod(t, "old")
	require.NoError(t, old.add(t))
	content, err := os.ReadFile(h.conflist())
	require.NoError(t, err)
	before, err := os.Stat(h.conflist())
	require.NoError(t, err)
	for want, path := range brokenTemplates(t, h) {
		h.end(t)
		h.start(t, append([]string{"-conflist-template", path}, flags...)...)
		r := h.status(t, func(r report) bool { return len(r.Warnings) > 0 && strings.Contains(r.Warnings[0], path) })
		assert.True(t, r.Ready)
		assert.Contains(t, r.Warnings[0], want)
	}
	assert.Equal(t, 4, strings.Count(h.log(),
		`level=ERROR msg="cannot make a new conflist, so the existing file stays" error="-conflist-template=`),
		"logged once by each")
	assert.NotContains(t, h.log(), "not ready")
	after, err := os.Stat(h.conflist())
	require.NoError(t, err)
	assert.True(t, os.SameFile(before, after), "left alone")

	require.NoError(t, h.runtimeStatus(t))
	young := h.newPod(t, "young")
	require.NoError(t, young.add(t))
	young.reach(t, old.ips[0])
	h.publish(t, nodeA(), nodeB())
	h.routes(t, []string{"10.244.2.0/24", "fd00:2::/64"}, nil)
	require.NoError(t, os.Remove(h.conflist()))
	require.Eventually(t, func() bool {
		now, err := os.ReadFile(h.conflist())
		return err == nil && string(now) == string(content)
	}, patience, 5*time.Millisecond, "repaired")
	require.NoError(t, old.del(t))
	require.NoError(t, young.del(t))
}

// The conflist must not give pods addresses that another node may have now.
func TestWithABadTemplateAConflistForOtherPodCIDRsWillNotDo(t *testing.T) {
	if !long(t) {
		return
	}
	for name, whileDown := range map[string]bool{"while the agent runs": false, "while it does not": true} {
		t.Run(name, func(t *testing.T) {
			h := newHost(t)
			bad := brokenTemplates(t, h)["is a directory"]
			h.publish(t, nodeA())
			h.start(t)
			h.status(t, isReady)
			h.end(t)
			if whileDown {
				h.publish(t, recreated())
			}
			h.start(t, "-conflist-template", bad)
			if !whileDown {
				h.status(t, func(r report) bool { return r.Ready && len(r.Warnings) > 0 })
				h.publish(t, recreated())
			}
			reason := h.status(t, notReady).Reason
			assert.Contains(t, reason, bad)
			assert.Contains(t, reason, "; the conflist that is there is for the Pod CIDRs [10.244.1.0/24 fd00:1::/64]")
			assert.FileExists(t, h.conflist(), "pods can be deleted")
			h.publish(t, nodeA())
			h.status(t, isReady)
		})
	}
}

// putPlugin installs a plugin that supports only VERSION.
func (h *host) putPlugin(t *testing.T, name, versions string) {
	t.Helper()
	require.NoError(t, os.MkdirAll(h.path("bin"), 0o755))
	script := "#!/bin/sh\necho '{\"cniVersion\":\"1.0.0\",\"supportedVersions\":[" + versions + "]}'\n"
	require.NoError(t, install.WriteFile(h.path("bin", name), install.File{Content: []byte(script), Mode: 0o755}))
}

func (h *host) lists(t *testing.T, version string, want bool) {
	t.Helper()
	var content []byte
	require.Eventually(t, func() bool {
		content, _ = os.ReadFile(h.conflist())
		return len(content) > 0 && strings.Contains(string(content), `"`+version+`"`) == want
	}, patience, step, "%s", &content)
}

// A runtime uses the highest version of the list, and a chained plugin may refuse it.
func TestTheConflistListsVersionsThatAllPluginsSpeak(t *testing.T) {
	if !long(t) {
		return
	}
	h := newHost(t)
	h.publish(t, nodeA())
	chained := strings.Replace(install.BridgeTemplate, "{{- range .Chained}}",
		`, {"type":"portmap"}{{- range .Chained}}`, 1)
	require.NoError(t, os.WriteFile(h.path("template"), []byte(chained), 0o600))
	args := []string{"-bin-dir", h.path("bin"), "-executables", imageDir(t), "-conflist-template", h.path("template")}
	h.putPlugin(t, "portmap", `"0.4.0","1.0.0"`)
	h.start(t, args...) // without a periodic look: only events start an update
	h.status(t, isReady)
	h.lists(t, "1.1.0", false)
	assert.Contains(t, h.log(), `plugin \"portmap\" speaks no CNI 1.1.0`)
	h.putPlugin(t, "portmap", `"0.4.0","1.0.0","1.1.0"`)
	h.lists(t, "1.1.0", true)
	require.NoError(t, os.Remove(h.path("bin", "portmap")))
	h.lists(t, "1.1.0", false)
	h.end(t)

	h.installOnce(t, append(args, "-pod-cidrs", "10.244.1.0/24")...)
	h.lists(t, "1.1.0", false)
	h.putPlugin(t, "portmap", `"1.0.0","1.1.0"`)
	h.installOnce(t, append(args, "-pod-cidrs", "10.244.1.0/24", "-disable-gc")...)
	h.lists(t, "1.1.0", true)
	content, err := os.ReadFile(h.conflist())
	require.NoError(t, err)
	assert.Contains(t, string(content), `"disableGC": true`)
}

// Without -bin-dir, the agent assumes CNI 1.1.0 only for its own plugins.
func TestWithoutADirectoryOfPluginsOthersCountAsOld(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.publish(t, nodeA())
	h.start(t, "-disable-gc")
	h.lists(t, "1.1.0", true)
	h.lists(t, "1.0.0", true)
	h.end(t)
	chained := strings.Replace(install.BridgeTemplate, "{{- range .Chained}}",
		`, {"type":"portmap"}{{- range .Chained}}`, 1)
	require.NoError(t, os.WriteFile(h.path("template"), []byte(chained), 0o600))
	h.start(t, "-conflist-template", h.path("template"))
	h.lists(t, "1.1.0", false)
}

func (h *host) installOnce(t *testing.T, flags ...string) {
	t.Helper()
	out, err := h.ns.Command(t.Context(), agentProgram(t),
		append([]string{"install", "-conf-dir", h.path("net.d")}, flags...)...).CombinedOutput()
	require.NoError(t, err, "%s", out)
}

// A port of the host leads to a pod, without foreign plugins and without a template.
func TestHostPort(t *testing.T) {
	if !long(t) {
		return
	}
	h := newHost(t)
	before := h.state(t)
	h.publish(t, nodeA())
	h.start(t, "-bin-dir", h.path("bin"), "-executables", imageDir(t))
	h.status(t, isReady)
	p := h.newPod(t, "pod")
	p.ports = []map[string]any{{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}}
	require.NoError(t, p.add(t))
	var server net.Listener
	require.NoError(t, p.ns.Do(func() (err error) { server, err = net.Listen("tcp", ":80"); return err }))
	defer server.Close()
	require.NoError(t, h.ns.Do(func() error {
		client, err := net.DialTimeout("tcp", "127.0.0.1:8080", patience)
		if err == nil {
			err = client.Close()
		}
		return err
	}))
	require.NoError(t, p.check(t))
	require.NoError(t, p.del(t))
	h.end(t)
	out, err := h.uninstall(t)
	require.NoError(t, err, out)
	require.Empty(t, before.Diff(h.state(t)))
}
