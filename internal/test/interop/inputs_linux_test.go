package interop_test

import (
	"encoding/json"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// input is a value that the reference plugins accept.
type input struct {
	config     string            // keys of the plugin; null removes one
	capability string            // the value that the runtime passes in runtimeConfig
	args       map[string]string // of CNI_ARGS
	node       string            // commands that prepare it
	more       string            // parts of the effects that the reference plugins only report
}

// inputs has a value for each input that differs from its default.
var inputs = map[string]input{
	"bridge":           {config: `{"bridge": "br1"}`},
	"isGateway":        {config: `{"isGateway": false}`},
	"isDefaultGateway": {config: `{"isDefaultGateway": true}`},
	"forceAddress": {
		config: `{"forceAddress": true}`, node: "ip link add br0 type bridge && ip addr add 10.9.0.250/24 dev br0",
	},
	"mtu":         {config: `{"mtu": 1400}`},
	"hairpinMode": {config: `{"hairpinMode": true}`},

	"ipMasq":                    {config: `{"ipMasq": true}`},
	"promiscMode":               {config: `{"promiscMode": true}`},
	"vlan":                      {config: `{"vlan": 7}`},
	"vlanTrunk.id":              {config: `{"vlanTrunk": [{"id": 7}]}`},
	"vlanTrunk.minID":           {config: `{"vlanTrunk": [{"minID": 7, "maxID": 9}]}`},
	"vlanTrunk.maxID":           {config: `{"vlanTrunk": [{"minID": 7, "maxID": 9}]}`},
	"macspoofchk":               {config: `{"macspoofchk": true}`},
	"disableContainerInterface": {config: `{"disableContainerInterface": true}`},
	"portIsolation":             {config: `{"portIsolation": true}`},

	"args.cni.mac":      {config: `{"args": {"cni": {"mac": "` + requestedMAC + `"}}}`},
	"runtimeConfig.mac": {capability: `{"mac": "` + requestedMAC + `"}`},
	"CNI_ARGS.MAC":      {args: map[string]string{"MAC": requestedMAC}},

	"dns.nameservers": {config: `{"dns": {"nameservers": ["192.0.2.53"]}}`},
	"dns.domain":      {config: `{"dns": {"domain": "example.org"}}`},
	"dns.search":      {config: `{"dns": {"search": ["example.org"]}}`},
	"dns.options":     {config: `{"dns": {"options": ["ndots:2"]}}`},

	"ipam.subnet":        {config: `{"ipam": {"subnet": "10.9.0.0/25"}}`},
	"ipam.rangeStart":    {config: `{"ipam": {"rangeStart": "10.9.0.50"}}`},
	"ipam.rangeEnd":      {config: `{"ipam": {"rangeEnd": "10.9.0.1"}}`}, // full: it has the gateway alone
	"ipam.gateway":       {config: `{"ipam": {"gateway": "10.9.0.254"}}`},
	"ipam.ranges.subnet": {config: `{"ipam": {"subnet": null, "ranges": [[{"subnet": "10.9.7.0/24"}]]}}`},
	"ipam.ranges.rangeStart": {
		config: `{"ipam": {"subnet": null, "ranges": [[{"subnet": "10.9.0.0/24", "rangeStart": "10.9.0.50"}]]}}`,
	},
	"ipam.ranges.rangeEnd": {
		config: `{"ipam": {"subnet": null, "ranges": [[{"subnet": "10.9.0.0/24", "rangeEnd": "10.9.0.1"}]]}}`,
	},
	"ipam.ranges.gateway": {
		config: `{"ipam": {"subnet": null, "ranges": [[{"subnet": "10.9.0.0/24", "gateway": "10.9.0.254"}]]}}`,
	},
	"ipam.resolvConf": {
		config: `{"ipam": {"resolvConf": "/run/resolv.conf"}}`, node: "echo nameserver 192.0.2.53 >/run/resolv.conf",
	},
	"ipam.dataDir":    {config: `{"ipam": {"dataDir": "/run/cni"}}`},
	"ipam.routes.dst": {config: `{"ipam": {"routes": [{"Dst": "10.30.0.0/16"}]}}`}, // any letter case is accepted
	"ipam.routes.gw":  {config: `{"ipam": {"routes": [{"dst": "10.30.0.0/16", "gw": "10.9.0.3"}]}}`},
	"ipam.routes.mtu": {config: `{"ipam": {"routes": [{"dst": "10.30.0.0/16", "mtu": 1300}]}}`, more: " mtu 1300"},
	"ipam.routes.advmss": {
		config: `{"ipam": {"routes": [{"dst": "10.30.0.0/16", "advmss": 1200}]}}`, more: " advmss 1200",
	},
	"ipam.routes.priority": {config: `{"ipam": {"routes": [{"dst": "10.30.0.0/16", "priority": 50}]}}`},
	"ipam.routes.table":    {config: `{"ipam": {"routes": [{"dst": "10.30.0.0/16", "table": 100}]}}`},
	"ipam.routes.scope":    {config: `{"ipam": {"routes": [{"dst": "10.30.0.0/16", "scope": 200}]}}`},

	"args.cni.ips":      {config: `{"args": {"cni": {"ips": ["10.9.0.77"]}}}`},
	"CNI_ARGS.IP":       {args: map[string]string{"IP": "10.9.0.77"}},
	"runtimeConfig.ips": {capability: `{"ips": ["10.9.0.77/24"]}`},
	"runtimeConfig.ipRanges.subnet": {
		config: `{"ipam": {"subnet": null}}`, capability: `{"ipRanges": [[{"subnet": "10.9.7.0/24"}]]}`,
	},
	"runtimeConfig.ipRanges.rangeStart": {
		config:     `{"ipam": {"subnet": null}}`,
		capability: `{"ipRanges": [[{"subnet": "10.9.7.0/24", "rangeStart": "10.9.7.50"}]]}`,
	},
	"runtimeConfig.ipRanges.rangeEnd": {
		config:     `{"ipam": {"subnet": null}}`,
		capability: `{"ipRanges": [[{"subnet": "10.9.7.0/24", "rangeEnd": "10.9.7.1"}]]}`,
	},
	"runtimeConfig.ipRanges.gateway": {
		config:     `{"ipam": {"subnet": null}}`,
		capability: `{"ipRanges": [[{"subnet": "10.9.7.0/24", "gateway": "10.9.7.254"}]]}`,
	},
}

// otherInputs have no effect of their own on ADD.
var otherInputs = map[string]string{
	"cniVersion": "each case has it", "name": "each case has it", "type": "each case has it",
	"ipam.type":              "each case has it",
	"capabilities":           "the cases of runtimeConfig have it",
	"CNI_ARGS.IgnoreUnknown": "each case has it, and unknown keys",
	"prevResult":             "Nomad's configuration has one",
	"ipam.Name":              "host-local replaces it by the network's name",
	"ipMasqBackend":          "only beside ipMasq",
	"preserveDefaultVlan":    "only beside vlan",
	"enabledad":              "only with IPv6 addresses: TestDuplicateAddresses of cni/bridge",

	"cni.dev/valid-attachments.containerID": "for GC", "cni.dev/valid-attachments.ifname": "for GC",
}

var routeAttribute = regexp.MustCompile(`^ipam\.routes\.(mtu|advmss|priority|table|scope)$`)

// TestInputs sets each value that the reference plugins bridge and host-local accept: this
// project's plugins have the same effect, or use other rules of the firewall that
// docs/reference/plugins.md lists.
func TestInputs(t *testing.T) {
	if !onNode(t) {
		return
	}
	known := slices.Concat(slices.Collect(maps.Keys(inputs)), slices.Collect(maps.Keys(otherInputs)))
	require.ElementsMatch(t, referenceInputs(t), known, "a value that the reference takes needs a case here")
	reference, ours := executables(t)
	filtering := filteringKeys(t)
	for _, version := range []string{"0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			without := map[string]string{} // by the preparation of the node
			for _, name := range slices.Sorted(maps.Keys(inputs)) {
				t.Run(name, func(t *testing.T) {
					in := inputs[name]
					if version == "0.2.0" && routeAttribute.MatchString(name) {
						return // its results have no place for them
					}
					got, err := in.try(t, newAttachment(t, ours), version)
					if key, _, _ := strings.Cut(name, "."); slices.Contains(filtering, key) {
						require.NoError(t, err)
						return
					}
					a := newAttachment(t, reference)
					a.unchecked = true // its CHECK looks for every route in the main table
					want, wantErr := in.try(t, a, version)
					require.Equal(t, wantErr == nil, err == nil, "reference: %v; ours: %v", wantErr, err)
					assert.Contains(t, got, in.more)
					assert.Equal(t, want, strings.ReplaceAll(got, in.more, ""))
					if _, known := without[in.node]; !known {
						without[in.node], _ = input{node: in.node}.try(t, newAttachment(t, ours), version)
					}
					assert.NotEqual(t, without[in.node], got, "no effect")
				})
			}
		})
	}
}

// try attaches a container with the value.
func (in input) try(t *testing.T, a *attachment, version string) (string, error) {
	t.Helper()
	bridge := map[string]any{"type": "bridge", "bridge": "br0", "isGateway": true,
		"ipam": map[string]any{
			"type": "host-local", "subnet": "10.9.0.0/24", "routes": []any{map[string]any{"dst": "10.20.0.0/16"}},
		}}
	if in.config != "" {
		merge(bridge, decode(t, in.config))
	}
	if in.capability != "" {
		a.CapabilityArgs = decode(t, in.capability)
		bridge["capabilities"] = map[string]any{}
		for name := range a.CapabilityArgs {
			bridge["capabilities"].(map[string]any)[name] = true
		}
	}
	for key, value := range in.args {
		a.Args = append(a.Args, [2]string{key, value})
	}
	if in.node != "" {
		out, err := a.node.Command(t.Context(), testenv.Tool(t, "sh"), "-c", in.node).CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	network := "inputs-" + version
	effects, err := a.effects(t, configuration{"cniVersion": version, "name": network, "plugins": []any{bridge}})
	if _, statErr := os.Stat(filepath.Join("/run/cni", network)); statErr == nil {
		effects += "\nleases in /run/cni"
	}
	return effects, err
}

func decode(t *testing.T, object string) map[string]any {
	t.Helper()
	var m map[string]any
	require.NoError(t, json.Unmarshal([]byte(object), &m))
	return m
}

// merge puts the values of one object into another, as RFC 7396 has it.
func merge(into, from map[string]any) {
	for key, value := range from {
		inner, ok := into[key].(map[string]any)
		change, isObject := value.(map[string]any)
		switch {
		case ok && isObject:
			merge(inner, change)
		case value == nil:
			delete(into, key)
		default:
			into[key] = value
		}
	}
}
