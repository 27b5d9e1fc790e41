package deploy

import (
	"encoding/json"
	"io/fs"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
)

// internal/tools/release compares the Dockerfile with the image that it writes, and internal/test/e2e applies the
// manifests to a real API server.

func manifest(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(name)
	require.NoError(t, err)
	return string(text)
}

// matches returns the first group of each match of a pattern; it requires at least one match.
func matches(t *testing.T, text, pattern string) (found []string) {
	t.Helper()
	for _, m := range regexp.MustCompile("(?m)"+pattern).FindAllStringSubmatch(text, -1) {
		found = append(found, m[1])
	}
	require.NotEmpty(t, found, pattern)
	return found
}

// commands returns the commands of containers and probes.
func commands(t *testing.T, text string) (found [][]string) {
	t.Helper()
	for _, list := range matches(t, text, `^ +command: \[(.*)\]$`) {
		found = append(found, strings.Split(list, ", "))
	}
	return found
}

func TestManifestsNameTheImage(t *testing.T) {
	dockerfile := manifest(t, "Dockerfile")
	ref := matches(t, dockerfile, `docker build .* -t (\S+)`)[0]
	entrypoint := matches(t, dockerfile, `^ENTRYPOINT \["(.*)"\]$`)[0]

	for _, name := range []string{"cnikit.yaml", "uninstall.yaml"} {
		text := manifest(t, name)
		for _, image := range matches(t, text, `^ +image: (.*)$`) {
			require.Equal(t, ref, image)
		}
		for _, command := range commands(t, text) {
			require.Equal(t, entrypoint, command[0])
		}
	}
}

// The instructions name containers and labels of the manifests.
func TestInstructionsFitTheManifests(t *testing.T) {
	text := manifest(t, "../../../docs/run/install.md") + manifest(t, "../../../docs/run/upgrade.md")
	for _, image := range matches(t, text, `^sed "s\|(localhost/[^|]+)\|`) {
		require.Contains(t, matches(t, manifest(t, "cnikit.yaml"), `^ +image: (.*)$`), image)
	}
	uninstall := manifest(t, "uninstall.yaml")
	for _, container := range matches(t, text, `logs -l app.kubernetes.io/name=cnikit-uninstall -c ([a-z]+) `) {
		require.Contains(t, matches(t, uninstall, `^ +- name: ([a-z]+)$`), container)
	}
	require.Contains(t, uninstall, "\n        app.kubernetes.io/name: cnikit-uninstall\n")
	for _, file := range matches(t, text, `-f "\$DEPLOY/([a-z.-]+)`) {
		require.FileExists(t, file)
	}
}

// The image has no shell, so kubectl describe must show the error of a failed pod.
func TestContainersLeaveTheirLastWords(t *testing.T) {
	for _, name := range []string{"cnikit.yaml", "uninstall.yaml"} {
		text := manifest(t, name)
		require.Len(t, matches(t, text, `^ +terminationMessagePolicy: (FallbackToLogsOnError)$`),
			len(matches(t, text, `^ +image: (.*)$`)), name)
	}
}

// The Dockerfile names each plugin, and "make image" takes their names from the folders.
func TestImagesHaveEveryPlugin(t *testing.T) {
	all := slices.AppendSeq([]string{"cnikit-portmap-bridge", "cnikit-portmap-ptp"}, maps.Keys(plugins.All()))
	links := matches(t, manifest(t, "Dockerfile"), `^RUN ln -s cnikit-bridge /out/(.*)$`)
	require.ElementsMatch(t, all, append(links, "cnikit-bridge"))

	folders, err := fs.Glob(os.DirFS(".."), "cnikit-*")
	require.NoError(t, err)
	require.ElementsMatch(t, append(all, "cnikit-agent", "cnikit-lab"), folders)
}

// template parses the template in the ConfigMap of a manifest, as the agent does.
func template(t *testing.T, name string) *install.Template {
	t.Helper()
	_, block, found := strings.Cut(manifest(t, name), "  conflist.template: |\n")
	require.True(t, found)
	parsed, err := install.ParseTemplate(strings.ReplaceAll("\n"+block, "\n    ", "\n"))
	require.NoError(t, err)
	return parsed
}

// TestPortmap: the template gives the default conflist plus one plugin, also after a change of the
// default.
func TestPortmap(t *testing.T) {
	network := install.Network{
		Name: "cnikit", Bridge: "cni0", MTU: 1450, DataDir: "/var/lib/cni/networks",
		ReadyFile: "/run/cnikit/status.json", TunnelDevice: "cnikit.5000", AddNeedsReady: true,
		Subnets: []install.Subnet{
			{Prefix: netip.MustParsePrefix("10.244.1.0/24")}, {Prefix: netip.MustParsePrefix("fd00:244:0:1::/64")},
		},
	}
	got, err := template(t, "portmap.yaml").Render(network)
	require.NoError(t, err)
	network.Chained = []json.RawMessage{[]byte(`{"type":"portmap","capabilities":{"portMappings":true}}`)}
	want, err := install.Conflist(network)
	require.NoError(t, err)
	require.JSONEq(t, string(want), string(got))
}

func TestReferenceBridge(t *testing.T) {
	template := template(t, "reference-bridge.yaml")
	conflist, err := template.Render(install.Network{
		Name: "cnikit", Bridge: "cni0", MTU: 1450, DataDir: "/var/lib/cni/networks",
		ReadyFile: "/run/cnikit/status.json", TunnelDevice: "cnikit.5000",
		Subnets: []install.Subnet{
			{Prefix: netip.MustParsePrefix("10.244.1.0/24")}, {Prefix: netip.MustParsePrefix("fd00:244:0:1::/64")},
		},
	})
	require.NoError(t, err)
	require.JSONEq(t, `{
		"cniVersion": "1.0.0", "cniVersions": ["1.0.0", "1.1.0"], "name": "cnikit",
		"plugins": [{
			"type": "bridge", "bridge": "cni0", "isGateway": true, "isDefaultGateway": true,
			"forceAddress": true, "hairpinMode": true, "mtu": 1450,
			"ipam": {"type": "host-local", "dataDir": "/var/lib/cni/networks", "ranges": [
				[{"subnet": "10.244.1.0/24", "gateway": "10.244.1.1"}],
				[{"subnet": "fd00:244:0:1::/64", "gateway": "fd00:244:0:1::1"}]
			]}
		}, {"type": "cnikit-notices"}]
	}`, string(conflist))
	_, err = template.Render(install.Network{
		Name: "cnikit", Bridge: "cni0", Subnets: []install.Subnet{{Prefix: netip.MustParsePrefix("10.244.1.0/24")}},
	})
	require.NoError(t, err, "before the MTU is known")
}

// A runtime refuses a container with mount propagation unless the node's mount is shared, and cannot create a missing
// directory in /sys or /proc. An upgrade would replace a working agent by a pod that does not start.
func TestManifestsStartOnEveryNode(t *testing.T) {
	base, err := filepath.Glob("*.yaml")
	require.NoError(t, err)
	components, err := filepath.Glob("components/*/*.yaml")
	require.NoError(t, err)
	require.NotEmpty(t, components)
	for _, path := range append(base, components...) {
		name := filepath.ToSlash(path)
		require.Equal(t, name == "components/namespaces/kustomization.yaml",
			strings.Contains(strings.ReplaceAll(manifest(t, name), "mountPropagation: None", ""), "mountPropagation"), name)
	}
	for _, name := range []string{"cnikit.yaml", "uninstall.yaml"} {
		for _, volume := range matches(t, manifest(t, name), `hostPath:\s+path: (.*\s+.*)$`) {
			require.Regexp(t,
				`^(/(sys/fs|proc/sys/net)\s+type: Directory|/(opt|etc|run|var)/\S+\s+type: DirectoryOrCreate)$`, volume, name)
		}
	}
}
