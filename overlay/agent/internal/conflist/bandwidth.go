package conflist

import (
	"encoding/json"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// withBandwidth appends the plugin for bandwidth limits if the settings ask for it, unless a plugin of the conflist
// already takes the limits: two plugins would compete for the root qdisc.
func (s Settings) withBandwidth(conflist []byte) ([]byte, error) {
	if !s.Bandwidth || s.ignoredLimits() != nil {
		return conflist, nil
	}
	return editList(conflist, func(plugins []json.RawMessage) ([]json.RawMessage, bool) {
		ours := []byte(`{"type":"` + bandwidthType + `","capabilities":{"bandwidth":true}}`)
		return append(plugins, ours), !slices.ContainsFunc(plugins, limitsBandwidth)
	})
}

func limitsBandwidth(plugin json.RawMessage) bool {
	var keys struct {
		Type         string
		Capabilities struct{ Bandwidth bool }
	}
	_ = json.Unmarshal(plugin, &keys) // a key of another form belongs to another plugin
	return keys.Capabilities.Bandwidth || keys.Type == bandwidthType || keys.Type == "bandwidth"
}

// ignoredLimits returns a warning if other means install the plugins, and have omitted the one for bandwidth: it would
// fail every pod. An agent that does not see the runtime's plugins trusts the flag.
func (s Settings) ignoredLimits() reconcile.Findings {
	if !s.Bandwidth || s.BinDir != "" {
		return nil
	}
	dirs := s.pluginDirs()
	if !host.HasPlugin("/", dirs, s.defaultType()) || host.HasPlugin("/", dirs, bandwidthType) {
		return nil
	}
	return reconcile.Findings{{
		Code: codeBandwidthIgnored, Subject: bandwidthType,
		Message: fmt.Sprintf("the bandwidth annotations of pods are ignored: %s lacks %s", text.Cell(dirs), bandwidthType),
		Fix:     "put it there",
	}}
}
