package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
)

// These tests need neither root nor Linux.

func TestAddPutsItsNameServersFirst(t *testing.T) {
	config := `{"dns": {"nameservers": ["192.0.2.53"]}, "prevResult": {"dns": {"nameservers": ["192.0.2.54"]}}}`
	result, err := cnitest.Invoke(t, plugin().Handler(), cni.Invocation{Config: []byte(config)})
	require.NoError(t, err)
	require.Equal(t, []string{"192.0.2.53", "192.0.2.54"}, result.DNS.Nameservers)
}

func TestAddPassesOnAllItsSettings(t *testing.T) {
	const dns = `"dns": {"nameservers": ["192.0.2.53", "2001:db8::53"], "domain": "example.org",
		"search": ["example.com"], "options": ["ndots:2"]}`
	result, err := cnitest.Invoke(t, plugin().Handler(), cni.Invocation{Config: []byte(`{"prevResult": {}, ` + dns + `}`)})
	require.NoError(t, err)
	require.JSONEq(t, `{"cniVersion": "1.1.0", `+dns+`}`, result.String())
}

func TestAddKeepsThePreviousResult(t *testing.T) {
	const prev = `{"cniVersion": "1.1.0", "interfaces": [{"name": "eth0", "sandbox": "/n", "unknown": 1}],
		"ips": [{"interface": 0, "address": "10.0.0.5/24"}], "routes": [{"dst": "0.0.0.0/0"}],
		"dns": {"domain": "example.org"}}`
	result, err := cnitest.Invoke(t, plugin().Handler(), cni.Invocation{Config: []byte(`{"prevResult": ` + prev + `}`)})
	require.NoError(t, err)
	require.JSONEq(t, prev, result.String())
}

func TestAddNeedsAnEarlierPlugin(t *testing.T) {
	_, err := cnitest.Invoke(t, plugin().Handler(), cni.Invocation{})
	require.Error(t, err)
	require.Equal(t, cni.CodeInvalidConfig, cni.AsError(err).Code, "the code of %v", err)
}
