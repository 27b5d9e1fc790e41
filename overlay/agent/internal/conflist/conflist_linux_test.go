package conflist

import (
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/portmap"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

var podCIDRs = []netip.Prefix{netip.MustParsePrefix("10.244.1.0/30")}

// newKeeper returns a keeper in new directories, with a template unless it is empty.
func newKeeper(t *testing.T, template string, change ...func(*Settings)) *Keeper {
	dir, log := t.TempDir(), slog.New(slog.DiscardHandler)
	s := Settings{
		Program: "agent", Network: "cnikit", Plugin: "bridge", Bridge: "cni0", Device: "cnikit.5000",
		Dir: dir, Name: "10.conflist",
		DataDir: filepath.Join(dir, "leases"), StatusFile: "/run/cnikit/status.json", RunDir: "/run/cnikit",
		TemplateFile: filepath.Join(dir, "template"),
	}
	if template != "" {
		require.NoError(t, os.WriteFile(s.TemplateFile, []byte(template), 0o600))
	}
	for _, apply := range change {
		apply(&s)
	}
	s.Load(t.Context(), log)
	k, err := NewKeeper(t.Context(), s, log, nil)
	require.NoError(t, err)
	return k
}

func made(t *testing.T, k *Keeper, serve Services) string {
	content, err := k.Make(t.Context(), podCIDRs, 1450, serve)
	require.NoError(t, err)
	return string(content)
}

func templateOf(plugins string) string {
	return `{"cniVersion":"1.0.0","name":"cnikit","plugins":[` + plugins + `]}`
}

func TestPodsWaitForTheAgentAfterAReboot(t *testing.T) {
	const key = `"addNeedsReady": true`
	for _, plugin := range []string{"bridge", "ptp"} {
		k := newKeeper(t, "", func(s *Settings) { s.Plugin = plugin })
		assert.Contains(t, made(t, k, Services{}), key, plugin)
	}
	const older = `{"type":"cnikit-bridge","readyFile":{{json .ReadyFile}}`
	assert.Contains(t, made(t, newKeeper(t, templateOf(older+"}")), Services{}), key)
	assert.NotContains(t, made(t, newKeeper(t, templateOf(older+`,"addNeedsReady":false}`)), Services{}), key)
}

// The plugins refuse a configuration without the Pod CIDRs, so the agent asks for that only if its conflist has them.
func TestOnlyAConflistWithThePodCIDRsIsHeldToThem(t *testing.T) {
	const subnet, ranges = `"subnet": "10.244.1.0/30"`, `"ranges": [[{"subnet": "10.244.1.0/30"}]]`
	k := newKeeper(t, "")

	k.Set([]byte(made(t, k, Services{})), podCIDRs)
	require.Equal(t, "cnikit", k.PodCIDRsFor)

	for plugins, want := range map[string]string{
		`{"type": "cnikit-ptp", "ipam": {` + subnet + `}}`:                   "cnikit",
		`{"type": "cnikit-bridge", "ipam": {` + ranges + `}}`:                "cnikit",
		`{"type": "cnikit-bridge", "ipam": {"subnet": "10.244.0.0/16"}}`:     "",
		`{"type": "cnikit-bridge", "ipam": {"type": "whereabouts"}}`:         "",
		`{"type": "cnikit-bridge"}, {"type": "x", "ipam": {` + subnet + `}}`: "",
		`{"type": "wrapper", "ipam": {` + subnet + `}}`:                      "",
	} {
		k.Set([]byte(`{"name": "cnikit", "plugins": [`+plugins+`]}`), podCIDRs)
		assert.Equal(t, want, k.PodCIDRsFor, plugins)
		assert.Equal(t, want == "", k.Subnets == nil, plugins)
	}

	const withOwnRange = `{"type": "cnikit-ptp", "ipam": {"subnet": "fd00:7::/64", ` + ranges + `}}`
	k.Set([]byte(`{"name": "cnikit", "plugins": [`+withOwnRange+`]}`), podCIDRs)
	require.Equal(t, []netip.Prefix{podCIDRs[0], netip.MustParsePrefix("fd00:7::/64")}, k.Subnets)
}

func TestTheProgramsNamesForOurPluginsGetTheSameKeys(t *testing.T) {
	const plugins = `{"type":"NAME-bridge","ipMasq":true,"readyFile":{{json .ReadyFile}}},{"type":"NAME-bandwidth"}`
	handler := portmap.Plugin().Handler()
	for name, ours := range map[string]bool{"cnikit": true, "agent": true, "acme": false} {
		k := newKeeper(t, templateOf(strings.ReplaceAll(plugins, "NAME", name)), func(s *Settings) {
			s.Builtin, s.Bandwidth = cni.Builtin{"agent-bridge": handler, "agent-bandwidth": handler}, true
		})
		content := made(t, k, Services{})
		assert.Equal(t, ours, strings.Contains(content, "rulesDir"), content)
		assert.Equal(t, ours, strings.Contains(content, "addNeedsReady"), content)
		assert.Equal(t, ours, strings.Count(content, `-bandwidth"`) == 1, content)
	}
}

func TestATemplateReplacesTheDefault(t *testing.T) {
	require.Contains(t, made(t, newKeeper(t, ""), Services{}), BridgeType, "a ConfigMap may be optional")

	k := newKeeper(t, templateOf(`{"type":"mine","dev":{{json .TunnelDevice}},"file":{{json .ReadyFile}}}`))
	require.JSONEq(t, templateOf(`{"type":"mine","dev":"cnikit.5000","file":"/run/cnikit/status.json"}`),
		made(t, k, Services{}))

	for template, want := range map[string]string{
		"{\n{{.Nme}}":   "execute template: line 2",
		"{{":            "parse template: line 1",
		`{"name":"no"}`: `result of template: parse network configuration: plugins="": is missing`,
	} {
		k := newKeeper(t, template)
		_, err := k.Make(t.Context(), podCIDRs, 1450, Services{})
		require.ErrorContains(t, err, `-conflist-template="`+k.TemplateFile+`": `+want)
	}
}

func TestOnlyAgentOrPluginMasquerades(t *testing.T) {
	masquerading := templateOf(`{"type":"bridge","ipMasq":%t},{"type":"portmap","snat":true}`)
	for _, byAgent := range []bool{true, false} {
		k := newKeeper(t, fmt.Sprintf(masquerading, true), func(s *Settings) { s.Masqueraded = byAgent })
		want := withKey(fmt.Appendf(nil, masquerading, !byAgent), templateKey, []string{"portmap"})
		require.JSONEq(t, string(want), made(t, k, Services{}))
	}
}

func TestServicesInTheConflist(t *testing.T) {
	keys := regexp.MustCompile(`"(gate|skipMTU|socket|remote|notify)"`)
	for serve, want := range map[Services]string{
		{}:                          "",
		{IPAM: true}:                `"socket" "remote"`,
		{Notices: true}:             `"socket" "notify"`,
		{Gate: true}:                `"gate" "skipMTU" "socket" "notify"`,
		{Gate: true, IPAM: true}:    `"gate" "socket" "remote" "notify"`,
		{Gate: true, Notices: true}: `"socket" "notify"`,
	} {
		for _, plugin := range []string{"bridge", "ptp"} {
			k := newKeeper(t, "", func(s *Settings) { s.Plugin = plugin })
			content := made(t, k, serve)
			assert.Equal(t, want, strings.Join(keys.FindAllString(content, -1), " "), "%s with %+v", plugin, serve)
			assert.Equal(t, want != "", strings.Contains(content, k.DataDir+"/.cnikit-agent/cnikit/agent.sock"))
		}
	}
}

func TestServicesNeedPluginsThatUseThem(t *testing.T) {
	k := newKeeper(t, templateOf(`{"type":"bridge","ipam":{"type":"host-local","subnet":"10.1.2.0/24"}}`))
	for name, serve := range map[string]Services{"ipam": {IPAM: true}, "notices": {Notices: true}} {
		_, err := k.Make(t.Context(), podCIDRs, 1450, serve)
		require.ErrorContains(t, err, "-serve="+name+": ")
	}
	require.NotContains(t, made(t, k, Services{Gate: true}), "agent")

	k = newKeeper(t, templateOf(`{"type":"mine","notify":"cnikit-notices"}`))
	require.Contains(t, made(t, k, Services{Notices: true}), "agent.sock")
}

func TestTheChainedPluginForNoticesIsKnownUnderAnyType(t *testing.T) {
	for plugin, known := range map[string]bool{
		`{"type":"cnikit-notices"}`:                          true,
		`{"type":"agent-notices"}`:                           true,
		`{"type":"report","notify":"cnikit-notices"}`:        true,
		`{"type":"other-notices","agent":{"socket":"/its"}}`: false,
	} {
		k := newKeeper(t, templateOf(`{"type":"bridge"},`+plugin))
		assert.Equal(t, known, k.SendsNotices(), plugin)
		content := made(t, k, Services{Gate: true})
		for _, text := range []string{`"gate"`, "agent.sock", `"cnikit-notices"`} {
			assert.Equal(t, known, strings.Contains(content, text), "%s in %s", text, content)
		}
		assert.NotContains(t, made(t, k, Services{}), "agent.sock")
	}
}

func TestTheNamedPluginsAreBrought(t *testing.T) {
	from := t.TempDir()
	for _, name := range []string{"cnikit-ipam", PTPType, "mine", "unnamed"} {
		require.NoError(t, os.WriteFile(filepath.Join(from, name), nil, 0o700))
	}
	brought := func(template, plugin string) []string {
		return newKeeper(t, template, func(s *Settings) { s.BinDir, s.From, s.Plugin = t.TempDir(), from, plugin }).bundled
	}
	assert.Equal(t, []string{"cnikit-ipam", PTPType}, brought("", "ptp"))
	assert.Equal(t, []string{BridgeType, "cnikit-ipam", PTPType}, brought("", "bridge"), "a missing one fails later")
	assert.Equal(t, []string{"cnikit-ipam", "mine", PTPType},
		brought(templateOf(`{"type":"mine"},{"type":"tuning"}`), "bridge"))
	dualStack := templateOf(`{"type":"mine","six":{{json (index .Subnets 1).Prefix}}}`)
	assert.Equal(t, []string{"cnikit-ipam", "mine", PTPType}, brought(dualStack, "bridge"))
}

// withOwn declares plugins with the name of the program.
func withOwn(t *testing.T, kinds ...string) func(*Settings) {
	return func(s *Settings) {
		s.BinDir, s.From, s.Builtin = t.TempDir(), t.TempDir(), cni.Builtin{}
		for _, kind := range kinds {
			s.Builtin["agent-"+kind] = portmap.Plugin().Handler() // only VERSION is called
		}
	}
}

func TestTheProgramsOwnPluginsReplaceOurs(t *testing.T) {
	for _, kind := range []string{"bridge", "ptp"} {
		k := newKeeper(t, "", withOwn(t, kind, "portmap", "bandwidth"), func(s *Settings) {
			s.Plugin, s.Bandwidth = kind, true
			require.NoError(t, os.WriteFile(filepath.Join(s.BinDir, "cnikit-ipam"), nil, 0o700)) // of another network
		})
		k.portsRefused = func() error { return nil }
		own := []string{"agent-" + kind, "agent-portmap", "agent-bandwidth"}
		require.NoError(t, k.CheckExecutables())
		assert.ElementsMatch(t, own, k.bundled)

		content := made(t, k, Services{})
		assert.Equal(t, own, typesOf(content))
		assert.Contains(t, content, `"rulesDir"`, "the agent restores host ports")
		assert.Contains(t, content, `"1.1.0"`)
	}
}

func TestTheProgramsPluginForNoticesIsChainedOnce(t *testing.T) {
	for plugins, want := range map[string]string{
		`{"type":"mine"},{"type":"tuning"}`:                          "mine agent-notices tuning",
		`{"type":"mine"},{"type":"tuning"},{"type":"agent-notices"}`: "mine tuning agent-notices",
		`{"type":"cnikit-ptp"}`:                                      "cnikit-ptp",
	} {
		k := newKeeper(t, templateOf(plugins), withOwn(t, "notices"))
		assert.True(t, k.SendsNotices())
		assert.JSONEq(t, "["+plugins+"]", string(objectOf([]byte(made(t, k, Services{}))).Get("plugins")))
		for _, serve := range []Services{{Gate: true}, {Notices: true}} {
			content := made(t, k, serve)
			assert.Equal(t, want, strings.Join(typesOf(content), " "))
			assert.Equal(t, 1, strings.Count(content, `"socket"`))
		}
	}
}

func typesOf(conflist string) (types []string) {
	for _, plugin := range KeysOf([]byte(conflist)) {
		types = append(types, plugin.Type)
	}
	return types
}

func TestOurPluginsServeWhereTheProgramHasNone(t *testing.T) {
	k := newKeeper(t, "", withOwn(t, "ptp"))
	assert.Equal(t, []string{BridgeType, "cnikit-ipam", "agent-ptp"}, k.bundled)
}

func TestTheWaitForLockedLeasesIsLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := newKeeper(t, "")
		leases := filepath.Join(k.DataDir, "cnikit")
		require.NoError(t, os.MkdirAll(leases, 0o700))
		require.NoError(t, os.WriteFile(k.Path(), []byte(made(t, k, Services{})), 0o600))
		require.NoError(t, os.WriteFile(filepath.Join(leases, "10.244.1.2"), []byte("pod\r\neth0"), 0o600))
		present, err := Read(k.Path())
		require.NoError(t, err)
		full := k.fullRanges(t.Context(), present)
		require.Len(t, full, 1)

		lock, err := os.Create(filepath.Join(leases, "lock"))
		require.NoError(t, err)
		require.NoError(t, unix.Flock(int(lock.Fd()), unix.LOCK_EX))
		began := time.Now()
		require.NoError(t, os.Remove(filepath.Join(leases, "10.244.1.2")))
		require.Equal(t, full, k.fullRanges(t.Context(), present), "the last warning stays")
		require.Less(t, time.Since(began), time.Second)

		require.NoError(t, lock.Close())
		require.Empty(t, k.fullRanges(t.Context(), present))
	})
}

func TestThePresentConflistCountsBesideABadTemplate(t *testing.T) {
	k := newKeeper(t, "{{", func(s *Settings) {
		s.BinDir, s.From = t.TempDir(), t.TempDir()
		require.NoError(t, os.WriteFile(s.Path(), []byte(templateOf(`{"type":"my-ptp"}`)), 0o600))
	})
	require.NoError(t, k.CheckExecutables())
	require.Empty(t, k.UsedBridge())
}

// An observation makes the agent render the conflist and inspect the whole host.
func TestANewPeerCausesNoObservation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		peers := reconciletest.NewFake(map[string]int{})
		addresses := reconcile.NewTable(tunnels.FilterAddresses, peers, reconcile.TableOptions[string, int]{})
		rules := reconcile.NewTable(tunnels.FilterRules, reconciletest.NewFake(map[string]int{}),
			reconcile.TableOptions[string, int]{After: []reconcile.Target{addresses}, Unaffected: true})
		filter := []reconcile.Target{addresses, rules}

		k, err := NewKeeper(t.Context(), newKeeper(t, "").Settings, slog.New(slog.DiscardHandler), filter)
		require.NoError(t, err)
		engine, err := reconcile.New(reconcile.Options{Targets: append(filter, k.Targets()...), Resync: -1})
		require.NoError(t, err)
		go func() { _ = engine.Run(t.Context()) }()
		settle := func() {
			time.Sleep(time.Minute)
			synctest.Wait()
		}

		peers.Fail("b", errors.New("refused"))
		addresses.Replace(map[string]int{"b": 1})
		rules.Replace(map[string]int{})
		k.Set([]byte(made(t, k, Services{})), podCIDRs)
		settle()
		require.NoFileExists(t, k.Path(), "the conflist waits for the addresses")

		peers.Fail("b", nil)
		settle()
		require.FileExists(t, k.Path())

		addresses.Set("c", 1)
		settle()
		round := engine.Status().Round
		require.Equal(t, 1, round.Applied)
		require.Zero(t, round.Looks)
	})
}
