package main

import (
	"bytes"
	"encoding/json"
	"maps"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"sigs.k8s.io/yaml"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	ipam "github.com/cnikit/cnikit/ipam/plugin"
)

const conflist = "10-point-to-point.conflist"

// pluginConfig returns the first plugin of the conflist, with its leases in dir and some keys changed.
func pluginConfig(t *testing.T, dir string, changes map[string]any) []byte {
	t.Helper()
	text, err := os.ReadFile(conflist)
	require.NoError(t, err)
	var list struct{ Plugins []map[string]any }
	require.NoError(t, json.Unmarshal(text, &list))

	keys := list.Plugins[0]
	keys["name"], keys["cniVersion"] = "test", "1.1.0"
	keys["ipam"].(map[string]any)["dataDir"] = dir
	maps.Copy(keys, changes)
	text, err = json.Marshal(keys)
	require.NoError(t, err)
	return text
}

func TestTheConflistSuitsThePlugin(t *testing.T) {
	list, err := chain.Load(conflist)
	require.NoError(t, err)
	require.Equal(t, plugin().Type, list.Plugins[0].Type)
	require.Equal(t, []string{"1.1.0", "1.0.0"}, list.CNIVersions, "STATUS and GC need 1.1.0, and older runtimes 1.0.0")

	var known struct { // a plugin ignores other keys, so a typo would go unnoticed
		config
		IPAM                   ipam.IPAM `json:"ipam"`
		CNIVersion, Name, Type string
		Capabilities           map[string]bool
	}
	decoder := json.NewDecoder(bytes.NewReader(pluginConfig(t, t.TempDir(), nil)))
	decoder.DisallowUnknownFields()
	require.NoError(t, decoder.Decode(&known))
}

func TestTheNetworkAttachmentWorks(t *testing.T) {
	cnitest.Need(t)
	text, err := os.ReadFile("network-attachment.yaml")
	require.NoError(t, err)
	var attachment struct{ Spec struct{ Config string } }
	require.NoError(t, yaml.Unmarshal(text, &attachment))

	target := cnitest.Target{Plugin: plugin().Type, Handler: plugin().Handler(), Config: []byte(attachment.Spec.Config)}
	result, err := cnitest.NewLifecycle(t, target).Run()
	require.NoError(t, err)
	require.NotEmpty(t, result.IPs)
	for _, route := range result.Routes {
		require.NotZero(t, route.Dst.Bits(), "the pod network already has the default route")
	}
}

func TestTheMTUIsValidated(t *testing.T) {
	for mtu, valid := range map[int]bool{-1: false, 0: true, 67: false, 68: true, 65535: true, 65536: false} {
		_, err := cnitest.Invoke(t, plugin().Handler(), cni.Invocation{
			Command: cni.CommandStatus, Config: pluginConfig(t, t.TempDir(), map[string]any{"mtu": mtu}),
		})
		if valid {
			require.NoError(t, err, mtu)
		} else {
			require.ErrorContains(t, err, "mtu", mtu)
		}
	}
}

func TestConformance(t *testing.T) {
	target := cnitest.Target{Handler: plugin().Handler(), Config: pluginConfig(t, cnitest.Placeholder, nil)}
	cnitest.Run(t, target, cnitest.Options{Strict: true})
}

// The executable is also killed, and called with a broken environment.
func TestExecutable(t *testing.T) {
	cnitest.Need(t) // skip before the build
	dir := t.TempDir()
	require.NoError(t, os.Symlink(cnitest.Build(t, "."), filepath.Join(dir, "point-to-point")))
	target := cnitest.Target{Path: []string{dir}, Config: pluginConfig(t, cnitest.Placeholder, nil)}
	cnitest.Run(t, target, cnitest.Options{Strict: true})
}
