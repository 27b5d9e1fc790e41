package conflist

import (
	"encoding/json"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/loopback"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
	"github.com/cnikit/cnikit/internal/codes"
)

// withOwnPlugins makes the settings those of a program with the standard plugins and a chain.
func withOwnPlugins(t *testing.T, chain ...ChainedPlugin) func(*Settings) {
	return func(s *Settings) {
		s.Builtin, s.Chain, s.Bandwidth = plugins.For(s.Program), chain, true
		s.BinDir, s.From = t.TempDir(), t.TempDir()

		// Without it, the search for loopback would run the test.
		putPlugin(t, s.From, s.Program+"-plugins", "1.1.0")
	}
}

// putPlugin writes a plugin that answers only VERSION.
func putPlugin(t *testing.T, dir, name, newest string) {
	script := "#!/bin/sh\necho '{\"supportedVersions\": [\"1.0.0\", \"" + newest + "\"]}'\n"
	require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(script), 0o755))
}

// madeWithPorts is like made, but does not depend on the machine's nftables.
func madeWithPorts(t *testing.T, k *Keeper) string {
	k.portsRefused = func() error { return nil }
	return made(t, k, Services{Notices: true})
}

// orderOf returns the plugins of a conflist, without the program's prefix.
func orderOf(conflist string) string {
	var types []string
	for _, keys := range KeysOf([]byte(conflist)) {
		types = append(types, strings.TrimPrefix(keys.Type, "agent-"))
	}
	return strings.Join(types, " ")
}

// A chained plugin for notices runs only after the link is up, so it is the second choice.
func TestTheProgramsMainPluginSendsNoticesIfItCan(t *testing.T) {
	for kind, plain := range map[string]cni.Handler{"bridge": bridge.Plugin().Handler(), "ptp": ptp.Plugin().Handler()} {
		main := "agent-" + kind
		for name, c := range map[string]struct {
			change  func(cni.Builtin)
			chained bool
		}{
			"standard":             {change: func(cni.Builtin) {}},
			"wrapped":              {change: func(b cni.Builtin) { b[main] = struct{ cni.Handler }{b[main]} }},
			"without the entry":    {change: func(b cni.Builtin) { delete(b, "agent-notices") }},
			"without the delegate": {change: func(b cni.Builtin) { b[main] = plain }, chained: true},
			"ignoring the key":     {change: func(b cni.Builtin) { b[main] = loopback.Plugin().Handler() }, chained: true},
		} {
			k := newKeeper(t, "", withOwnPlugins(t), func(s *Settings) {
				s.Plugin = kind
				c.change(s.Builtin)
			})

			want := main
			if c.chained {
				want = "agent-notices"
			}
			for _, serve := range []Services{{Gate: true}, {Notices: true}} {
				all := KeysOf([]byte(made(t, k, serve)))
				senders := slices.DeleteFunc(all, func(p Keys) bool { return p.Notify == nil })
				require.Len(t, senders, 1, "%s, %s", kind, name)
				assert.Equal(t, want, senders[0].Type, name)
			}
		}
	}
}

func TestTheChainIsInEveryConflistOnce(t *testing.T) {
	const main, rest = `{"type": "main"}`, `{{range .Chained}}, {{json .}}{{end}}`
	const notices, a, b, x = `, {"type": "cnikit-notices"}`, `, {"type": "a"}`, `, {"type": "b"}`, `, {"type": "x"}`
	chain := []ChainedPlugin{{Type: "a", Capabilities: []string{"portMappings", "bandwidth"}}, {Type: "b"}}

	for _, c := range []struct{ plugin, template, want string }{
		{"bridge", "", "bridge a b portmap bandwidth"},
		{"ptp", "", "ptp a b portmap bandwidth"},
		{"ptp", templateOf(main), "main notices a b bandwidth"},
		{"ptp", templateOf(main + x + rest), "main notices x a b portmap bandwidth"},
		{"ptp", templateOf(main + rest + notices), "main portmap cnikit-notices a b bandwidth"},
		{"ptp", templateOf(main + a + x + rest), "main notices a x b portmap bandwidth"},
		{"ptp", templateOf(main + b + x + rest), "main notices a b x portmap bandwidth"},
		{"ptp", templateOf(main + rest + a), "main notices portmap a b bandwidth"},
		{"ptp", templateOf(main + b + a), "main notices b a bandwidth"},
	} {
		k := newKeeper(t, c.template, withOwnPlugins(t, chain...), func(s *Settings) { s.Plugin = c.plugin })
		assert.Equal(t, c.want, orderOf(madeWithPorts(t, k)), c.template)
	}

	for _, early := range []string{`{"type": "a"}`, main + a + notices} {
		k := newKeeper(t, templateOf(early), withOwnPlugins(t, chain...))
		_, err := k.Make(t.Context(), podCIDRs, 1450, Services{})
		assert.ErrorContains(t, err, `Conflist.Chain[0].Type="a": comes too early`, early)
	}
}

func TestATemplateOverridesOnlyTheKeysThatItHas(t *testing.T) {
	quota := ChainedPlugin{
		Type: "quota", Capabilities: []string{"dns", "mac"},
		Config: json.RawMessage(`{"limit": 1, "id": 9007199254740993, "text": "{{.Name}}"}`),
	}
	template := templateOf(`{"type": "main"}, {"type": "quota", "Limit": 2, "capabilities": {"mac": false}}`)
	conflist := made(t, newKeeper(t, template, withOwnPlugins(t, quota)), Services{Notices: true})

	assert.JSONEq(t, `{"type": "quota", "Limit": 2, "id": 9007199254740993, "text": "{{.Name}}",
		"capabilities": {"dns": true, "mac": false}}`, string(pluginsOf([]byte(conflist))[2]))
	assert.Contains(t, conflist, "9007199254740993")
}

// Programs have chained a plugin by replacing text in a default template, and by listing it with their own plugins.
func TestUpgradesAndRollbacksKeepOneEntryAndThoseOfOthers(t *testing.T) {
	edited, err := install.ParseTemplate(strings.NewReplacer(
		"cnikit-ptp", "agent-ptp",
		"{{- range .Chained}}", `, {"type": "agent-extra"} {{- range .Chained}}`,
	).Replace(install.PTPTemplate))
	require.NoError(t, err)

	extra := ChainedPlugin{Type: "agent-extra", Handler: loopback.Plugin().Handler(), Capabilities: []string{"bandwidth"}}
	releases := map[string]func(*Settings){
		"template": func(s *Settings) { s.Template, s.Builtin[extra.Type] = edited, extra.Handler },
		"chain":    func(s *Settings) { s.Chain = []ChainedPlugin{extra} },
		"both":     func(s *Settings) { s.Template, s.Chain = edited, []ChainedPlugin{extra} },
		"neither":  func(*Settings) {},
	}
	keeperOf := func(release string) *Keeper {
		return newKeeper(t, "", withOwnPlugins(t), releases[release], func(s *Settings) { s.Plugin = "ptp" })
	}
	mesh := foreignPlugin{config: []byte(`{"type": "mesh", "capabilities": {"bandwidth": true}}`)}

	for from := range releases {
		present := install.File{Content: withForeign([]byte(madeWithPorts(t, keeperOf(from))), []foreignPlugin{mesh})}
		for to := range releases {
			want := "ptp extra portmap bandwidth mesh"
			if to == "neither" {
				want = "ptp portmap bandwidth mesh"
			}

			k := keeperOf(to)
			merged := k.merge(install.File{Content: []byte(madeWithPorts(t, k))}, present)
			assert.Equal(t, want, orderOf(string(merged.Content)), "from %s to %s", from, to)
		}
	}
}

func TestTheChainedNoticesOfAnEarlierReleaseAreNotKept(t *testing.T) {
	earlier := templateOf(`{"type": "agent-bridge"}, {"type": "agent-notices"}, {"type": "mesh"}`)
	k := newKeeper(t, "", withOwnPlugins(t))

	merged := k.merge(install.File{Content: []byte(madeWithPorts(t, k))}, install.File{Content: []byte(earlier)})
	assert.Equal(t, "bridge portmap bandwidth mesh", orderOf(string(merged.Content)))
	assert.Contains(t, k.bundled, "agent-notices", "the runtime deletes a pod with the conflist of its ADD")
}

func TestEachChainedPluginComesFromAFileThatServesIt(t *testing.T) {
	handler := loopback.Plugin().Handler()
	chain := []ChainedPlugin{{Type: "own", Handler: handler}, {Type: "small"}, {Type: "tuning"}}
	k := newKeeper(t, "", withOwnPlugins(t, chain...), func(s *Settings) {
		s.Builtin["small"] = handler
		putPlugin(t, s.From, "tuning", "1.1.0")
	})

	assert.Equal(t, self, k.source("own"))
	assert.Equal(t, k.From+"/agent-plugins", k.source("small"))
	assert.Equal(t, k.From+"/tuning", k.source("tuning"))
	assert.Subset(t, k.bundled, []string{"own", "small", "tuning"})
	assert.NotContains(t, strings.Join(k.bundled, " "), "cnikit")
	assert.Empty(t, k.PluginFindings())

	// A file of another program may stand in only for that program's plugin.
	assert.Contains(t, k.replaceable, "tuning")
	assert.NotContains(t, k.replaceable, "own")
	assert.NotContains(t, k.replaceable, "small")
}

func TestAChainedPluginMayHaveItsIPAMBuiltIn(t *testing.T) {
	second := ChainedPlugin{
		Type: "second", Handler: loopback.Plugin().Handler(), Config: json.RawMessage(`{"ipam": {"type": "own-ipam"}}`),
	}
	assert.Empty(t, newKeeper(t, "", withOwnPlugins(t, second)).PluginFindings())
}

func TestAnOlderChainedPluginLimitsTheVersions(t *testing.T) {
	chain := []ChainedPlugin{{Type: "own", Handler: loopback.Plugin().Handler()}, {Type: "tuning"}}
	for newest, lowered := range map[string]bool{"1.0.0": true, "1.1.0": false} {
		k := newKeeper(t, "", withOwnPlugins(t, chain...), func(s *Settings) { putPlugin(t, s.BinDir, "tuning", newest) })
		assert.Equal(t, lowered, !strings.Contains(madeWithPorts(t, k), "1.1.0"), newest)
		assert.Equal(t, lowered, k.lowered != nil, newest)
	}
}

func TestAMistypedPluginIsReportedBeforeThereIsAConflist(t *testing.T) {
	k := newKeeper(t, "", withOwnPlugins(t, ChainedPlugin{Type: "tunning"}))
	found := k.PluginFindings()
	require.Len(t, found, 1)
	assert.Equal(t, codes.PluginMissing, found[0].Code)
	assert.Contains(t, found[0].Message, "lacks tunning, which")
	assert.Contains(t, found[0].Fix, "Conflist.Chain[0].Type")
	assert.Equal(t, found, k.missingPlugins([]byte(madeWithPorts(t, k))))

	var log strings.Builder
	require.NoError(t, k.Install(t.Context(), nil, 0, slog.New(slog.NewTextHandler(&log, nil))))
	assert.Contains(t, log.String(), "lacks tunning")
}

func TestMistakesInTheChain(t *testing.T) {
	handler := loopback.Plugin().Handler()
	config := func(text string) ChainedPlugin { return ChainedPlugin{Type: "a", Config: json.RawMessage(text)} }

	for want, mistakes := range map[string][]ChainedPlugin{
		`Type="": is empty`:        {{}},
		"is not a plain file name": {{Type: "../a"}, {Type: ".a"}, {Type: "a b"}, {Type: strings.Repeat("a", 250)}},
		"repeats Conflist.Chain":   {{Type: "first"}},
		"is the name of a standard plugin": {
			{Type: "agent-portmap"}, {Type: "cnikit-notices"}, {Type: "cnikit-ipam"}, {Type: "portmap"},
			{Type: "loopback"}, {Type: "a-loopback", Handler: handler},
		},
		"both here and in Config.Plugins": {{Type: "listed", Handler: handler}},
		"Capabilities[1]=": {
			{Type: "a", Capabilities: []string{"dns", ""}}, {Type: "a", Capabilities: []string{"dns", " mac"}},
		},
		"write io.kubernetes.cri.pod-annotations": {
			{Type: "a", Capabilities: []string{"io.kubernetes.cri.pod-annotation"}},
			{Type: "a", Capabilities: []string{"io.kubernetes.cri.podAnnotations"}},
		},
		"cannot be written as JSON": {{Type: "a", Config: func() {}}, config(`{`)},
		"is not a JSON object":      {{Type: "a", Config: `{}`}, {Type: "a", Config: []byte(`{}`)}, config(`[]`)},
		"is a key that the agent or the runtime sets": {
			config(`{"type": "b"}`), config(`{"Name": "b"}`), config(`{"cniVersion": ""}`), config(`{"capabilities": {}}`),
			config(`{"prevResult": null}`), config(`{"runtimeConfig": {}}`), config(`{"cni.dev/a": 1}`),
		},
		"runtimes would reject": {config(`{"ipam": {"type": "../a"}}`)},
	} {
		for _, mistake := range mistakes {
			s := Settings{
				Program: "agent", Network: "net", Plugin: "ptp", DataDir: "/leases", Builtin: cni.Builtin{"listed": handler},
				Chain: []ChainedPlugin{{Type: "first", Config: map[string]any(nil)}, mistake},
			}
			s.Load(t.Context(), slog.New(slog.DiscardHandler))

			err := s.Validate(nil, 0)
			assert.ErrorContains(t, err, "Conflist.Chain[1].", "%+v", mistake)
			assert.ErrorContains(t, err, want, "%+v", mistake)
		}
	}
}
