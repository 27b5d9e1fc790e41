package agent_test

import (
	"encoding/json"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
)

// editPlugins changes the conflist as a mesh's installer does: atomically, with sorted keys and its own mode.
func (h *host) editPlugins(t *testing.T, edit func(plugins []any) []any) {
	t.Helper()
	var list map[string]any
	require.NoError(t, json.Unmarshal([]byte(readText(t, h.conflist())), &list))
	list["plugins"] = edit(list["plugins"].([]any))

	content, err := json.Marshal(list)
	require.NoError(t, err)
	require.NoError(t, install.WriteFile(h.conflist(), install.File{Content: content, Mode: 0o600}))
}

func (h *host) appendPlugin(t *testing.T, kind string) {
	h.editPlugins(t, func(plugins []any) []any { return append(plugins, map[string]any{"type": kind}) })
}

// awaitChained waits until the conflist has these plugins behind the first.
func (h *host) awaitChained(t *testing.T, want ...string) {
	t.Helper()
	awaitText(t, step, contentOf(h.conflist()), func(text string) bool {
		sameType := func(k conflist.Keys, kind string) bool { return k.Type == kind }
		return slices.EqualFunc(conflist.KeysOf([]byte(text))[1:], want, sameType)
	}, want)
}

func TestAnAppendedPluginStays(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.putPlugin(t, "mesh", allVersions)
	h.putPlugin(t, "tuning", allVersions)
	flags := h.pluginFlags(t, "-conflist-template", h.path("template"))
	h.startReady(t, flags...)

	h.appendPlugin(t, "mesh")
	theirs := readText(t, h.conflist())
	h.awaitNote(t, finding{Code: codes.ForeignPlugin, Subject: "mesh", Text: []string{"entry"}})

	h.restart(t, flags...)
	h.awaitPage(t, strictProbe, "200 OK")
	assert.Regexp(t, "mesh.*"+codes.ForeignPlugin, h.runCommand(t, exitOK, "status"))
	assert.Equal(t, theirs, readText(t, h.conflist()), "an installer answers each write with one of its own")

	marked := "\ufeff" + theirs // as some editors save it
	require.NoError(t, install.WriteFile(h.conflist(), install.File{Content: []byte(marked), Mode: 0o600}))
	h.awaitChained(t, "mesh")

	h.editPlugins(t, func(plugins []any) []any {
		delete(plugins[0].(map[string]any), "capabilities")
		return plugins
	})
	h.awaitConflistWith(t, "portMappings")
	h.awaitChained(t, "mesh")

	h.put(t, "template", templateWith(`{"type":"tuning"}`))
	h.restart(t, flags...)
	h.awaitChained(t, "tuning", portmapType, "mesh")
	require.NoError(t, os.Remove(h.path("template")))
	h.restart(t, flags...)
	h.awaitChained(t, "mesh")

	// Even an agent that keeps an earlier conflist must not bring back what an uninstaller has removed.
	h.put(t, "template", "{{")
	h.restart(t, flags...)
	h.editPlugins(t, func(plugins []any) []any {
		delete(plugins[0].(map[string]any), "capabilities")
		return plugins[:1]
	})
	h.awaitConflistWith(t, "portMappings")
	h.awaitChained(t)
}

func TestForeignPluginsCount(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.startReady(t, h.pluginFlags(t, "-resync=1h")...)
	dropIn := h.path("net.d/cnikit/50-mesh.conf")

	for file, c := range map[string]struct{ add, remove func() }{
		h.conflist(): {
			add:    func() { h.appendPlugin(t, "mesh") },
			remove: func() { h.editPlugins(t, func(plugins []any) []any { return plugins[:1] }) },
		},
		dropIn: {
			add:    func() { h.put(t, "net.d/cnikit/50-mesh.conf", `{"type": "mesh"}`) },
			remove: func() { require.NoError(t, os.Remove(dropIn)) },
		},
	} {
		h.putPlugin(t, "mesh", `"0.4.0","1.0.0"`)
		c.add()
		h.awaitConflistWithout(t, `"1.1.0"`)
		if file == dropIn {
			h.awaitConflistWithout(t, `"mesh"`)
		} else {
			h.awaitConflistWith(t, `"mesh"`)
		}

		require.NoError(t, os.Remove(h.path("bin", "mesh")))
		missing := finding{Code: codes.PluginMissing, Subject: file, Text: []string{"lacks mesh", "reinstall"}}
		assert.Empty(t, h.awaitOnlyFindings(t, missing).Blockers, "no agent has caused it")
		h.check(t, exitFindings).require(t, "fail", "plugins", missing)

		c.remove()
		h.awaitNoFindings(t)
		h.awaitConflistWith(t, `"1.1.0"`)
	}

	h.put(t, "net.d/cnikit/50-mesh.conf", `{"type": `)
	h.awaitOnlyFindings(t, finding{Code: codes.InvalidDropIn, Subject: dropIn})
}

func TestATemplateGetsHostPorts(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	flags := h.pluginFlags(t, "-conflist-template", h.path("template"))
	h.put(t, "template", install.BridgeTemplate)
	h.startReady(t, flags...)
	h.awaitChained(t, portmapType)

	h.put(t, "template", templateWith(`{"type": "ports", "capabilities": {"portMappings": true}}`))
	h.restart(t, flags...)
	h.awaitChained(t, "ports")

	h.put(t, "template", strings.Replace(install.BridgeTemplate, "range .Chained", "if false", 1))
	h.restart(t, flags...)
	h.awaitNote(t, finding{Code: codes.HostPortsIgnored, Subject: "hostPort"})
}

// Multus 4.2.1 to 4.3.0 omits the plugin's own keys from DEL, so the agent hears nothing of it.
func TestRecordsFollowTheKernel(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.startReady(t, h.pluginFlags(t, "-serve=notices", "-resync=200ms")...)
	running := h.addPod(t, "running")
	h.addPod(t, "ended").vanish(t)

	records := &server.Notices{Dir: conflist.RecordsDir(h.path("leases"), "cnikit")}
	h.awaitLog(t, "pod detached", 1)
	rig.Await(t, "only the running pod has a record", func() bool {
		all, err := records.Attachments()
		return err == nil && len(all) == 1 && all[0].ContainerID == "running"
	})
	require.NoError(t, running.check(t))
}

func TestAPluginThatLowersTheCNIVersionIsNamed(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.startReady(t, h.pluginFlags(t)...)
	lowered := finding{Code: codes.CNIVersionLowered, Text: []string{"mesh"}}

	// The agent's image has no shell.
	h.replaceExecutable(t, "mesh", "#!/absent/sh\n", 0o755)
	h.put(t, "net.d/cnikit/50-mesh.conf", `{"type": "mesh"}`)
	h.awaitConflistWithout(t, "1.1.0")
	requireFinding(t, findingsAt(h.awaitOnlyFindings(t, lowered).Findings, "advisory"), lowered)
	h.check(t, exitOK)

	h.putPlugin(t, "mesh", `"0.4.0","1.0.0"`)
	h.awaitStatus(t, func(r report) bool { return len(r.Warnings) == 0 && lowered.in(r.NoteFindings) })

	h.putPlugin(t, "mesh", allVersions)
	h.awaitStatus(t, func(r report) bool { return len(r.Warnings) == 0 && !lowered.in(r.NoteFindings) })
}
