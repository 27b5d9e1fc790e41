package conflist

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestThePluginThatSendsNoticesAsksForAnnotations(t *testing.T) {
	keys := []string{"example.com/quota", "tier"}
	for name, c := range map[string]struct {
		plugin, template, sender string
	}{
		"bridge":  {plugin: "bridge", sender: "agent-bridge"},
		"ptp":     {plugin: "ptp", sender: "agent-ptp"},
		"chained": {plugin: "ptp", template: templateOf(`{"type":"macvlan"}`), sender: "agent-notices"},
		"template": {plugin: "ptp", sender: "own", template: templateOf(
			`{"type":"own","notify":"cnikit-notices","capabilities":{"ips":true},"agent":{"wait":"1s"}}`)},
	} {
		for _, serve := range []Services{{Notices: true}, {Gate: true}} {
			k := newKeeper(t, c.template, withOwnPlugins(t), func(s *Settings) {
				s.Plugin = c.plugin
				s.PodAnnotations = keys
			})
			assert.NotContains(t, made(t, k, Services{}), "annotations", name)

			var list struct {
				Plugins []struct {
					Type         string
					Capabilities map[string]bool
					Agent        struct {
						Wait        string
						Annotations []string
					}
				}
			}
			require.NoError(t, json.Unmarshal([]byte(made(t, k, serve)), &list))

			asked := map[string][]string{}
			for _, p := range list.Plugins {
				if p.Capabilities["io.kubernetes.cri.pod-annotations"] {
					asked[p.Type] = p.Agent.Annotations
				}
				if p.Type == "own" {
					assert.True(t, p.Capabilities["ips"])
					assert.Equal(t, "1s", p.Agent.Wait)
				}
			}
			assert.Equal(t, map[string][]string{c.sender: keys}, asked, name)
		}
	}

	assert.NotContains(t, made(t, newKeeper(t, ""), Services{Notices: true}), "annotations")
}

func TestOnlyKeysThatAPodCanHaveAreAccepted(t *testing.T) {
	validate := func(key string) error {
		return newKeeper(t, "", func(s *Settings) { s.PodAnnotations = []string{"a", key} }).Validate(nil, 0)
	}
	assert.NoError(t, validate("k8s.v1.cni.cncf.io/Quota_bytes-2.x"))
	for _, key := range []string{"", "example.com/", "example.com/*", "a/b/c", " a", "a,b"} {
		assert.ErrorContains(t, validate(key), "Config.PodAnnotations[1]", key)
	}
}
