package conflist

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
)

// withImage makes the settings those of a program whose directory has the reference network's plugins, except some.
func withImage(t *testing.T, program string, except ...string) func(*Settings) {
	return func(s *Settings) {
		s.Program, s.BinDir, s.From = program, t.TempDir(), t.TempDir()
		for _, name := range []string{"bridge", "ptp", "ipam", "portmap", "portmap-bridge", "portmap-ptp"} {
			if !slices.Contains(except, name) {
				putPlugin(t, s.From, "cnikit-"+name, "1.1.0")
			}
		}
		putPlugin(t, s.From, program+"-plugins", "1.1.0") // without it, the search for loopback would run the test
	}
}

// combining adds the combined plugins to those of a program.
func combining(prefix string) func(*Settings) {
	return func(s *Settings) {
		for _, main := range []string{"-bridge", "-ptp"} {
			s.Builtin[prefix+"-portmap"+main] = cni.Chain(s.Builtin[prefix+main], s.Builtin[prefix+"-portmap"])
		}
	}
}

func TestWhoGetsTheCombinedPlugin(t *testing.T) {
	type changes = []func(*Settings)
	const separate, combined = "cnikit-bridge cnikit-portmap", "cnikit-portmap-bridge"
	reference, other := withImage(t, referenceAgent), withImage(t, "agent")
	ptp := func(s *Settings) { s.Plugin = "ptp" }
	all := func(s *Settings) { s.Builtin = plugins.All() }
	own := func(s *Settings) { s.Builtin = plugins.For("agent") }
	chained := func(s *Settings) { s.Chain = []ChainedPlugin{{Type: "tuning"}} }
	plainBridge := func(s *Settings) { s.Builtin["agent-bridge"] = bridge.Plugin().Handler() }
	template := func(s *Settings) {
		var err error
		s.Template, err = install.ParseTemplate(install.BridgeTemplate)
		require.NoError(t, err)
	}

	for name, c := range map[string]struct {
		template string
		changes  changes
		want     string
	}{
		"the reference agent":        {"", changes{reference}, combined},
		"with ptp":                   {"", changes{reference, ptp}, "cnikit-portmap-ptp"},
		"without the executable":     {"", changes{withImage(t, referenceAgent, "portmap-bridge")}, separate},
		"an operator's template":     {install.BridgeTemplate, changes{reference}, separate},
		"its name, with own plugins": {"", changes{reference, all}, separate},
		"another program":            {"", changes{other}, separate},
		"with All":                   {"", changes{other, all}, separate},
		"with For":                   {"", changes{other, own}, "bridge portmap"},
		"All, combined":              {"", changes{other, all, combining("cnikit")}, combined},
		"For, combined":              {"", changes{other, own, combining("agent")}, "portmap-bridge"},
		"a program's template":       {"", changes{other, own, combining("agent"), template}, "bridge portmap"},
		"a chained plugin":           {"", changes{other, own, combining("agent"), chained}, "bridge tuning portmap"},
		"chained notices":            {"", changes{other, own, plainBridge, combining("agent")}, "bridge notices portmap"},
	} {
		assert.Equal(t, c.want, orderOf(madeWithPorts(t, newKeeper(t, c.template, c.changes...))), name)
	}
}

func TestATemplateCanNameTheCombinedPlugin(t *testing.T) {
	for name, changes := range map[string][]func(*Settings){
		"cnikit-portmap-bridge": {withImage(t, referenceAgent)},
		"agent-portmap-bridge":  {withOwnPlugins(t), combining("agent"), func(s *Settings) { s.Bandwidth = false }},
	} {
		entry := `"` + name + `", "capabilities": {"portMappings": true}`
		k := newKeeper(t, strings.Replace(install.BridgeTemplate, "{{json .BridgeType}}", entry, 1), changes...)
		require.NoError(t, k.CheckExecutables())

		content := madeWithPorts(t, k)
		require.JSONEq(t, madeWithPorts(t, newKeeper(t, "", append(changes, func(s *Settings) {
			s.DataDir = k.DataDir
		})...)), content)
		assert.Equal(t, []string{name}, typesOf(content))
		assert.Equal(t, "cni0", k.UsedBridge())
		assert.Empty(t, k.missingPlugins([]byte(content)))

		k.Set([]byte(content), podCIDRs)
		assert.Equal(t, "cnikit", k.PodCIDRsFor)
	}
}

func TestTheCombinedEntryHasTheKeysOfBoth(t *testing.T) {
	k := newKeeper(t, "", withImage(t, referenceAgent), func(s *Settings) { s.PodAnnotations = []string{"a.io/b"} })
	content := []byte(madeWithPorts(t, k))

	keys := KeysOf(content)[0]
	assert.Equal(t, map[string]bool{"portMappings": true, annotationsCapability: true}, keys.Capabilities)
	assert.Equal(t, k.RulesDir(), keys.RulesDir)
	assert.Equal(t, NoticesType, keys.Notify)
	assert.Equal(t, BridgeType, keys.Main())

	isRulesDir := func(dir writtenDir) bool { return dir.path == k.RulesDir() }
	assert.False(t, slices.ContainsFunc(k.writtenDirs(content), isRulesDir), "pods without host ports don't need it")
}

func TestAnUpgradeKeepsThePluginsOfOthersInPlace(t *testing.T) {
	const otherPorts = `{"type":"ports","capabilities":{"portMappings":true}}`

	for name, c := range map[string]struct {
		present []string
		want    string
	}{
		"appended":             {[]string{bridgeEntry, portsEntry, meshEntry}, "cnikit-portmap-bridge mesh"},
		"inserted":             {[]string{bridgeEntry, meshEntry, portsEntry}, "cnikit-bridge mesh cnikit-portmap"},
		"with ports":           {[]string{bridgeEntry, portsEntry, otherPorts}, "cnikit-bridge cnikit-portmap ports"},
		"with ports, later":    {[]string{combinedEntry, otherPorts}, "cnikit-bridge cnikit-portmap ports"},
		"an earlier portmap":   {[]string{bridgeEntry, otherPorts}, "cnikit-portmap-bridge"},
		"our entries, doubled": {[]string{combinedEntry, portsEntry, combinedEntry}, "cnikit-portmap-bridge"},
	} {
		k := newKeeper(t, "", withImage(t, referenceAgent))
		k.portsRefused = func() error { return nil }
		putPlugin(t, k.BinDir, "mesh", "1.1.0")
		putPlugin(t, k.BinDir, "ports", "1.1.0")

		// Apart from the entries of others, the file is as the agent would write it with two entries.
		separate, err := k.Render(podCIDRs, 1450)
		require.NoError(t, err)
		separate, err = k.withAgentKeys(separate)
		require.NoError(t, err)
		ours := pluginsOf(separate)
		rendered := strings.NewReplacer(bridgeEntry, string(ours[0]), portsEntry, string(ours[1]))
		present := withPlugins(separate, pluginsOf([]byte(rendered.Replace(listOf(c.present...)))))

		for range 2 { // the result must be stable
			require.NoError(t, os.WriteFile(k.Path(), present, 0o600))
			k.made = nil
			present = k.withAppended([]byte(made(t, k, Services{}))).Content
			assert.Equal(t, c.want, orderOf(string(present)), name)
		}
	}
}
