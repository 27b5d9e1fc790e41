package bridge

import (
	"bytes"
	"encoding/json"
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/internal/pair"
)

func TestValidate(t *testing.T) {
	for _, test := range []struct {
		rule, config string
		key          string // of the error; empty: valid
	}{
		{rule: "empty", config: `{}`},
		{rule: "full", config: `{"bridge":"br.1-2_3","isDefaultGateway":true,"mtu":9000,"hairpinMode":true,"forceAddress":true,"ipMasq":false,"ipam":{"type":"x"}}`},
		{rule: "unknown keys", config: `{"future":{"a":1},"capabilities":{"x":true},"runtimeConfig":{}}`},
		{
			rule:   "keys of the reference plugin at rest",
			config: `{"vlan":0,"vlanTrunk":[],"macspoofchk":false,"preserveDefaultVlan":true,"promiscMode":false}`,
		},
		{rule: "mtu least", config: `{"mtu":68}`},
		{rule: "mtu most", config: `{"mtu":65535}`},
		{rule: "mtu too small", config: `{"mtu":67}`, key: "mtu"},
		{rule: "mtu too large", config: `{"mtu":65536}`, key: "mtu"},
		{rule: "mtu negative", config: `{"mtu":-1}`, key: "mtu"},
		{rule: "bridge too long", config: `{"bridge":"abcdefghijklmnop"}`, key: "bridge"},
		{rule: "bridge with a blank", config: `{"bridge":"a b"}`, key: "bridge"},
		{rule: "bridge reserved", config: `{"bridge":"all"}`, key: "bridge"},
		{rule: "ready file", config: `{"readyFile":"/run/cnikit/status.json","tunnelDevice":"cnikit.5000"}`},
		{rule: "ready file empty", config: `{"readyFile":"","tunnelDevice":""}`},
		{rule: "ready file elsewhere", config: `{"readyFile":"/var/lib/cnikit/status.json"}`, key: "readyFile"},
		{rule: "ready file beside /run", config: `{"readyFile":"/runner/status.json"}`, key: "readyFile"},
		{rule: "ready file relative", config: `{"readyFile":"run/cnikit/status.json"}`, key: "readyFile"},
		{rule: "ready file leaves /run", config: `{"readyFile":"/run/../etc/status.json"}`, key: "readyFile"},
		{rule: "ready file is /run", config: `{"readyFile":"/run"}`, key: "readyFile"},
		{rule: "ready file is a directory", config: `{"readyFile":"/run/cnikit/"}`, key: "readyFile"},
		{rule: "tunnel device too long", config: `{"tunnelDevice":"abcdefghijklmnop"}`, key: "tunnelDevice"},
		{rule: "tunnel device with a slash", config: `{"tunnelDevice":"a/b"}`, key: "tunnelDevice"},
		{rule: "tunnel device is the bridge", config: `{"bridge":"br0","tunnelDevice":"br0"}`, key: "tunnelDevice"},
		{rule: "tunnel device is the default bridge", config: `{"tunnelDevice":"cni0"}`, key: "tunnelDevice"},
		{rule: "gateway without IPAM", config: `{"isGateway":true}`},
		{rule: "default gateway without IPAM", config: `{"isDefaultGateway":true,"ipam":{}}`},
		{rule: "ipam empty", config: `{"ipam":{}}`},
		{rule: "ipam null", config: `{"ipam":null}`},
		{rule: "ipam without type", config: `{"ipam":{"subnet":"10.1.0.0/24"}}`, key: "ipam.type"},
		{rule: "ipam with empty values", config: `{"ipam":{"type":"","Name":"","ranges":null,"routes":[]}}`},
		{rule: "ipam with an empty type", config: `{"ipam":{"type":"","subnet":"10.1.0.0/24"}}`, key: "ipam.type"},
		{
			rule:   "default gateway, ipam without type",
			config: `{"isDefaultGateway":true,"ipam":{"subnet":"10.1.0.0/24"}}`, key: "ipam.type",
		},
		{rule: "masquerading", config: `{"ipMasq":true,"ipMasqBackend":"iptables"}`},
		{rule: "masquerading by something else", config: `{"ipMasq":true,"ipMasqBackend":"pf"}`, key: "ipMasqBackend"},
		{rule: "modes", config: `{"promiscMode":true,"portIsolation":true,"macspoofchk":true,"enabledad":true}`},
		{rule: "promiscuous and hairpin", config: `{"promiscMode":true,"hairpinMode":true}`, key: "promiscMode"},
		{rule: "interface off", config: `{"disableContainerInterface":true,"ipam":{}}`},
		{
			rule: "interface off with addresses", config: `{"disableContainerInterface":true,"ipam":{"type":"x"}}`,
			key: "disableContainerInterface",
		},
		{rule: "vlan", config: `{"vlan":4094,"isGateway":true}`},
		{rule: "vlan too large", config: `{"vlan":4095}`, key: "vlan"},
		{rule: "vlan negative", config: `{"vlan":-1}`, key: "vlan"},
		{
			rule: "vlan whose gateway has no name", config: `{"vlan":4094,"isGateway":true,"bridge":"eleven-long"}`, key: "vlan",
		},
		{rule: "trunk", config: `{"vlanTrunk":[{"id":5},{"minID":7,"maxID":9},{"id":11,"minID":20,"maxID":20}]}`},
		{rule: "trunk of a text", config: `{"vlanTrunk":["5"]}`, key: "vlanTrunk[0]"},
		{rule: "trunk with vlan 0", config: `{"vlanTrunk":[{"id":5},{"id":0}]}`, key: "vlanTrunk[1]"},
		{rule: "trunk without its end", config: `{"vlanTrunk":[{"minID":5}]}`, key: "vlanTrunk[0]"},
		{rule: "trunk backwards", config: `{"vlanTrunk":[{"minID":5,"maxID":4}]}`, key: "vlanTrunk[0]"},
	} {
		t.Run(test.rule, func(t *testing.T) {
			var c Config
			require.NoError(t, json.Unmarshal([]byte(test.config), &c))
			err := c.Validate()
			if test.key == "" {
				require.NoError(t, err)
				return
			}
			var field *cni.FieldError
			require.ErrorAs(t, err, &field)
			require.Equal(t, test.key, field.Key)
			require.NotEmpty(t, field.Reason)
			require.NotEmpty(t, field.Fix)
		})
	}
}

// An error for a wrong type inside an object names its whole path, also for types with
// their own decoder.
func TestIPAMType(t *testing.T) {
	for config, words := range map[string]string{
		`{"ipam":{"subnet":"10.1.0.0/24"}}`: `ipam.type="": is missing`,
		`{"ipam":{"type":5}}`:               `ipam.type=5: has the wrong type: want a string`,
		`{"ipam":"x"}`:                      `ipam="x": has the wrong type: want an object`,
	} {
		document := `{"cniVersion":"1.1.0","name":"pods","type":"cnikit-bridge",` + config[1:]
		_, err := Plugin().Handler().Handle(t.Context(), cni.Invocation{Command: cni.CommandStatus, Config: []byte(document)})
		require.ErrorContains(t, err, words)
		require.Equal(t, cni.CodeInvalidConfig, cni.AsError(err).Code)
	}
}

func TestOwner(t *testing.T) {
	network, a, ok := Owner("cnikit:pods:4f1d2a:eth0")
	require.True(t, ok)
	require.Equal(t, "pods", network)
	require.Equal(t, cni.Attachment{ContainerID: "4f1d2a", IfName: "eth0"}, a)
	for _, other := range []string{"", "cnikit:bridge", "other:pods:4f1d2a:eth0", "cnikit:a:b", "cnikit:a:b:c:d"} {
		_, _, ok := Owner(other)
		require.False(t, ok, other)
	}
}

func TestWarnTypos(t *testing.T) {
	for config, warning := range map[string]string{
		`{"brigde":"br0"}`:           `key=brigde similar=bridge`,
		`{"bridg":"br0"}`:            `key=bridg similar=bridge`,
		`{"isGateways":true}`:        `key=isGateways similar=isGateway`,
		`{"isDefaultgatewax":true}`:  ``,
		`{"hairpinmode":true}`:       ``, // known: case does not matter
		`{"mtx":1400}`:               `key=mtx similar=mtu`,
		`{"vlam":5}`:                 `key=vlam similar=vlan`,
		`{"ip":1}`:                   ``,
		`{"":1,"x":1,"future":true}`: ``,
		`{"cniVersion":"1.1.0","name":"a","type":"b","args":{},"capabilities":{},"runtimeConfig":{},"prevResult":{},"mtu":1,"ipam":{},"dns":{}}`: ``,
	} {
		t.Run(config, func(t *testing.T) {
			var out bytes.Buffer
			pair.WarnTypos[Config](slog.New(slog.NewTextHandler(&out, nil)), []byte(config))
			require.Contains(t, out.String(), warning)
			require.Equal(t, warning == "", out.Len() == 0, out.String())
		})
	}
}
