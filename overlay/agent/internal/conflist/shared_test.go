package conflist

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/install"
)

const (
	bridgeEntry = `{"type":"cnikit-bridge","mtu":1450}`
	portsEntry  = `{"type":"cnikit-portmap","capabilities":{"portMappings":true}}`
	meshEntry   = `{"type":"mesh","uid":9007199254740993}`
	tuningEntry = `{"type":"tuning"}`

	combinedEntry = `{"type":"cnikit-portmap-bridge","mtu":1450,"capabilities":{"portMappings":true}}`
)

func listOf(plugins ...string) string {
	return `{"cniVersion":"1.0.0","name":"pods","plugins":[` + strings.Join(plugins, ",") + `]}`
}

func podSettings(t *testing.T) Settings {
	return Settings{Network: "pods", Dir: t.TempDir(), Name: "10-pods.conflist", keys: []Keys{{Type: BridgeType}}}
}

func TestMerge(t *testing.T) {
	ours := listOf(bridgeEntry, portsEntry)
	meshed := listOf(bridgeEntry, portsEntry, meshEntry)
	marked := func(list string) string { return `{"templatePlugins":["tuning"],` + list[1:] }
	renamed := func(list string) string { return strings.Replace(list, "pods", "other", 1) }

	for name, c := range map[string]struct{ wanted, present, result string }{
		"appended":            {ours, meshed, meshed},
		"inserted":            {ours, listOf(bridgeEntry, meshEntry, portsEntry), listOf(bridgeEntry, meshEntry, portsEntry)},
		"our key damaged":     {ours, strings.Replace(meshed, "1450", "1300", 1), meshed},
		"our type damaged":    {ours, strings.Replace(meshed, BridgeType, "bridge", 1), meshed},
		"our name damaged":    {ours, renamed(meshed), meshed},
		"our entry doubled":   {ours, listOf(bridgeEntry, portsEntry, meshEntry, portsEntry), meshed},
		"our entry withdrawn": {listOf(bridgeEntry), meshed, listOf(bridgeEntry, meshEntry)},
		"invalid entries":     {ours, listOf(bridgeEntry, `{}`, `7`, `{"type":"a/b"}`, meshEntry), meshed},
		"torn":                {ours, meshed[:len(meshed)-1], ours},
		"another network":     {ours, renamed(listOf(tuningEntry, meshEntry)), ours},
		"left the template":   {ours, marked(listOf(bridgeEntry, tuningEntry, meshEntry)), meshed},
		"an earlier portmap":  {ours, strings.Replace(meshed, portmapType, "portmap", 1), meshed},
		"joined the template": {meshed, listOf(bridgeEntry, `{"type":"mesh"}`), meshed},
		"now combined":        {listOf(combinedEntry), renamed(meshed), listOf(combinedEntry, meshEntry)},
		"no longer combined":  {ours, renamed(listOf(combinedEntry, meshEntry)), meshed},
		"a second of its type": {
			marked(listOf(bridgeEntry, tuningEntry)), listOf(bridgeEntry, tuningEntry, tuningEntry),
			marked(listOf(bridgeEntry, tuningEntry, tuningEntry)),
		},
	} {
		t.Run(name, func(t *testing.T) {
			s, wanted := podSettings(t), install.File{Content: []byte(c.wanted)}
			merged := s.merge(wanted, install.File{Content: []byte(c.present)})
			assert.Equal(t, c.result, strings.Join(strings.Fields(string(merged.Content)), ""))
			assert.Equal(t, merged, s.merge(wanted, merged), "a second repair")
		})
	}
}

func TestPrecedenceOfDelegatingFiles(t *testing.T) {
	ours := listOf(bridgeEntry, portsEntry)
	multus := func(keys string) string { return `{"cniVersion":"0.3.1","name":"multus","type":"multus",` + keys + `}` }
	thin := func(list string) string { return multus(`"delegates":[` + list + `]`) }

	for name, c := range map[string]struct{ earlier, warning string }{
		"thin Multus":       {thin(ours), ""},
		"Multus in a list":  {`{"cniVersion":"1.0.0","name":"multus","plugins":[` + thin(ours) + `]}`, ""},
		"thick Multus":      {multus(`"clusterNetwork":"/host/etc/cni/net.d/10-pods.conflist"`), ""},
		"by name":           {multus(`"clusterNetwork":"pods"`), ""},
		"a mesh's own list": {listOf(bridgeEntry, portsEntry, meshEntry), ""},
		"a combined copy":   {thin(listOf(combinedEntry)), ""},
		"an outdated copy":  {thin(listOf(bridgeEntry)), "outdated copy"},
		"another delegate":  {multus(`"clusterNetwork":"/host/etc/cni/net.d/10-flannel.conflist"`), "cluster network"},
		"another network":   {`{"cniVersion":"1.0.0","name":"podman","type":"bridge"}`, "remove it"},
		"invalid":           {"{", "remove it"},
	} {
		t.Run(name, func(t *testing.T) {
			s := podSettings(t)
			for file, text := range map[string]string{s.Name: ours, "00-first.conf": c.earlier, "05-unused.conf": "{}"} {
				require.NoError(t, os.WriteFile(filepath.Join(s.Dir, file), []byte(text), 0o600))
			}

			if c.warning == "" {
				require.Empty(t, s.Precedence())
				s.BinDir, c.warning = t.TempDir(), "no pod can start" // an uninstall leaves the file behind
			}
			found := s.Precedence()
			require.Len(t, found, 1)
			assert.ErrorContains(t, found[0], c.warning)
		})
	}
}

func TestAnUpgradeDoesNotOutdateTheCopyOfMultus(t *testing.T) {
	s := podSettings(t)
	require.NoError(t, os.WriteFile(s.Path(), []byte(listOf(combinedEntry)), 0o600))

	copied := listOf(bridgeEntry, portsEntry)
	assert.False(t, s.isOutdated([]byte(copied), nil))
	assert.True(t, s.isOutdated([]byte(strings.Replace(copied, "1450", "1400", 1)), nil))
}

func TestAMeshBehindThinMultus(t *testing.T) {
	s := podSettings(t)
	s.BinDir, s.bundled = t.TempDir(), []string{"multus", BridgeType}
	plain, meshed := listOf(bridgeEntry), listOf(bridgeEntry, meshEntry)

	for warning, c := range map[string]struct{ ours, copied string }{
		"outdated copy": {meshed, plain},
		"lacks mesh":    {plain, meshed},
	} {
		multus := `{"cniVersion":"0.3.1","name":"multus","type":"multus","delegates":[` + c.copied + `]}`
		require.NoError(t, os.WriteFile(s.Path(), []byte(c.ours), 0o600))
		require.NoError(t, os.WriteFile(filepath.Join(s.Dir, "00-multus.conf"), []byte(multus), 0o600))
		assert.Contains(t, strings.Join(s.Precedence().Strings(), ""), warning)
	}
}
