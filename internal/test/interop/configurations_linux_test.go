package interop_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/containernetworking/cni/libcni"
	types100 "github.com/containernetworking/cni/pkg/types/100"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestConfigurations runs typical configurations of other projects, with the reference
// plugins and with this project's plugins in the places of bridge and host-local: both have
// the same effect. Keys in the table of docs/reference/plugins.md use other rules of the firewall.
func TestConfigurations(t *testing.T) {
	if !onNode(t) {
		return
	}
	reference, ours := executables(t)
	filtering := filteringKeys(t)
	files, err := filepath.Glob("testdata/configurations/*")
	require.NoError(t, err)
	require.NotEmpty(t, files)
	for _, file := range files {
		t.Run(filepath.Base(file), func(t *testing.T) {
			c := readConfiguration(t, file)
			want, wantErr := newAttachment(t, reference).effects(t, c.without(filtering))
			got, err := newAttachment(t, ours).effects(t, c.without(filtering))
			if wantErr != nil && len(c.uses([]string{"vlan"})) > 0 {
				require.Error(t, err, "the reference plugin fails: %v", wantErr)
				t.Logf("the kernel may lack VLAN filtering: reference: %v; ours: %v", wantErr, err)
				return
			}
			require.NoError(t, wantErr)
			require.NoError(t, err)
			assert.Equal(t, want, got)

			all, err := newAttachment(t, ours).effects(t, c)
			require.NoError(t, err)
			if len(c.uses(filtering)) > 0 {
				require.Contains(t, all, "cnikit_")
			}
		})
	}
}

// filteringKeys returns the keys in the table of docs/reference/plugins.md.
func filteringKeys(t *testing.T) []string {
	t.Helper()
	table, _ := testenv.Section(t, "../../../docs/reference/plugins.md", "<!-- rules: begin -->", "<!-- rules: end -->")
	var keys []string
	for _, row := range regexp.MustCompile("(?m)^\\| `[^|]*").FindAllString(table, -1) {
		keys = append(keys, regexp.MustCompile(`\w+`).FindAllString(row, -1)...)
	}
	require.NotEmpty(t, keys)
	return keys
}

// configuration is a list of plugins.
type configuration map[string]any

func readConfiguration(t *testing.T, file string) configuration {
	t.Helper()
	data, err := os.ReadFile(file)
	require.NoError(t, err)
	var c configuration
	require.NoError(t, json.Unmarshal(data, &c))
	if filepath.Ext(file) == ".conf" { // runtimes convert the single plugin to a list
		plugin := map[string]any(c)
		c = configuration{"name": c["name"], "plugins": []any{plugin}}
		if version, ok := plugin["cniVersion"]; ok {
			c["cniVersion"] = version
		}
	}
	return c
}

// bridges returns the configurations of type bridge.
func (c configuration) bridges() []map[string]any {
	var bridges []map[string]any
	for _, p := range c["plugins"].([]any) {
		if p := p.(map[string]any); p["type"] == "bridge" {
			bridges = append(bridges, p)
		}
	}
	return bridges
}

// uses returns the keys that have a value.
func (c configuration) uses(keys []string) []string {
	var used []string
	for _, p := range c.bridges() {
		for _, key := range keys {
			if v, ok := p[key]; ok && v != false && v != 0.0 {
				used = append(used, key)
			}
		}
	}
	return used
}

// without returns the configuration without these keys of bridge.
func (c configuration) without(keys []string) configuration {
	c = maps.Clone(c)
	var plugins []any
	for _, p := range c["plugins"].([]any) {
		p := maps.Clone(p.(map[string]any))
		if p["type"] == "bridge" {
			maps.DeleteFunc(p, func(key string, _ any) bool { return slices.Contains(keys, key) })
		}
		plugins = append(plugins, p)
	}
	c["plugins"] = plugins
	return c
}

func (c configuration) list(t *testing.T) *libcni.NetworkConfigList {
	t.Helper()
	data, err := json.Marshal(c)
	require.NoError(t, err)
	list, err := libcni.NetworkConfFromBytes(data)
	require.NoError(t, err)
	return list
}

// attachment is a container on a node without other containers.
type attachment struct {
	unchecked bool
	node, pod *cnitest.Namespace
	runtime   *libcni.CNIConfig
	libcni.RuntimeConf
}

func newAttachment(t *testing.T, plugins string) *attachment {
	t.Helper()
	a := &attachment{runtime: libcni.NewCNIConfigWithCacheDir([]string{plugins}, t.TempDir(), nil)}
	for _, ns := range []**cnitest.Namespace{&a.node, &a.pod} {
		var err error
		*ns, err = cnitest.NewNamespace()
		require.NoError(t, err)
		t.Cleanup(func() { _ = (*ns).Close() })
	}
	a.RuntimeConf = libcni.RuntimeConf{ContainerID: "c1", NetNS: a.pod.Path(), IfName: "eth0", Args: [][2]string{
		{"IgnoreUnknown", "1"}, {"K8S_POD_NAMESPACE", "shop"}, {"K8S_POD_NAME", "web-0"},
	}, CapabilityArgs: map[string]any{
		"portMappings": []map[string]any{{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}},
		"bandwidth":    map[string]any{"ingressRate": 1e9, "ingressBurst": 1e9, "egressRate": 1e9, "egressBurst": 1e9},
	}}
	return a
}

func (a *attachment) add(t *testing.T, c configuration) (*types100.Result, error) {
	t.Helper()
	var result *types100.Result
	err := a.node.Do(func() error {
		r, err := a.runtime.AddNetworkList(t.Context(), c.list(t), &a.RuntimeConf)
		if err != nil {
			return err
		}
		result, err = types100.NewResultFromResult(r)
		return err
	})
	return result, err
}

func (a *attachment) check(t *testing.T, c configuration) {
	t.Helper()
	if version, _ := c["cniVersion"].(string); version < "0.4.0" {
		return // it was introduced with that version
	}
	require.NoError(t, a.node.Do(func() error {
		return a.runtime.CheckNetworkList(t.Context(), c.list(t), &a.RuntimeConf)
	}), "CHECK")
}

func (a *attachment) del(t *testing.T, c configuration) {
	t.Helper()
	require.NoError(t, a.node.Do(func() error {
		return a.runtime.DelNetworkList(t.Context(), c.list(t), &a.RuntimeConf)
	}), "DEL")
}

// effects returns the result of ADD, and the state of the node and the container afterwards
// and after DEL. The error is the error of ADD.
func (a *attachment) effects(t *testing.T, c configuration) (string, error) {
	t.Helper()
	for _, dir := range []string{"/run/cni", "/run/cni-ipam-state", "/var/lib/cni/networks"} {
		for _, network := range []string{c["name"].(string), ".cnikit/" + c["name"].(string)} {
			require.NoError(t, os.RemoveAll(filepath.Join(dir, network))) // the leases of the other plugins
		}
	}
	result, err := a.add(t, c)
	if err != nil {
		a.del(t, c)
		return "", err
	}
	if !a.unchecked {
		a.check(t, c)
	}
	added := describe(t, result) + a.look(t)
	a.del(t, c)
	return fmt.Sprintf("%s\n\nafter DEL:\n%s", added, a.look(t)), nil
}

// describe omits the numbers of interfaces, because this project's plugins keep existing
// interfaces.
func describe(t *testing.T, r *types100.Result) string {
	t.Helper()
	var text strings.Builder
	for _, ip := range r.IPs {
		on := "none" // old versions do not name an interface
		if ip.Interface != nil {
			on = r.Interfaces[*ip.Interface].Name
		}
		fmt.Fprintf(&text, "result: %s via %s on %s\n", ip.Address.String(), ip.Gateway, on)
	}
	rest, err := json.Marshal(map[string]any{"routes": r.Routes, "dns": r.DNS})
	require.NoError(t, err)
	return fmt.Sprintf("%sresult: %s\n", text.String(), rest)
}

// requestedMAC is the address that a runtime requests, if any.
const requestedMAC = "02:00:5e:10:00:01"

// look describes both namespaces, without random values and state that the kernel changes
// asynchronously.
func (a *attachment) look(t *testing.T) string {
	t.Helper()
	var text strings.Builder
	for _, ns := range []*cnitest.Namespace{a.node, a.pod} {
		state, err := ns.State()
		require.NoError(t, err)
		for _, show := range [][]string{{"bridge", "-d", "link", "show"}, {"ip", "route", "show", "table", "all"}} {
			out, err := ns.Command(t.Context(), testenv.Tool(t, show[0]), show[1:]...).Output()
			require.NoError(t, err)
			state = append(state, strings.Split(string(out), "\n")...)
		}
		state = slices.DeleteFunc(state, ephemeral.MatchString)
		for i, line := range state {
			state[i] = random.ReplaceAllString(strings.ReplaceAll(line, requestedMAC, "as requested"), "$1")
		}
		slices.Sort(state)
		fmt.Fprintln(&text, state)
	}
	return text.String()
}

var (
	ephemeral = regexp.MustCompile(`^addr fe80:|^fdb |^route ipv6 .* table 255 | table local `)
	random    = regexp.MustCompile(`\b(veth)[0-9a-z]+|( mac) [0-9a-f:]+| alias "cnikit:[^"]*"| linkdown`)
)
