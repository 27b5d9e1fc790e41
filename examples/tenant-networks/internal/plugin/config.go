package plugin

import (
	"encoding/json"
	"strings"

	"github.com/cnikit/cnikit/cni"
)

// maxVNI is the largest number that fits into a VXLAN header.
const maxVNI = 1<<24 - 1

// Config has the keys that a NetworkAttachmentDefinition may set. The plugin ignores all others.
type Config struct {
	// VNI identifies the network between nodes, so it must be unique in the cluster.
	VNI int `json:"vni"`

	addressing
}

// addressing has the keys that go on to the bridge plugin and its IPAM plugin. Whoever sets ipam can run any
// installed plugin and name files on the node, so don't fill it from a tenant's own resource.
type addressing struct {
	IPAM          json.RawMessage `json:"ipam,omitempty"`
	DNS           json.RawMessage `json:"dns,omitempty"`
	Args          json.RawMessage `json:"args,omitempty"`
	RuntimeConfig json.RawMessage `json:"runtimeConfig,omitempty"` // It has the capabilities, such as mac and ips.
}

// Validate runs before ADD, CHECK and STATUS.
func (c Config) Validate() error {
	if c.VNI < 1 || c.VNI > maxVNI {
		return &cni.FieldError{
			Key: "vni", Value: c.VNI, Reason: "is missing or out of range",
			Fix: "use a number from 1 to 16777215 that no other network has",
		}
	}
	return nil
}

// Find returns this plugin's part of a network's configuration, which is a conflist or a single plugin. It reports
// whether the network uses the plugin. A key that doesn't decode stays zero.
func Find(network string) (_ Config, found bool) {
	type entry struct {
		Type string `json:"type"`
		Config
	}
	var list struct {
		entry
		Plugins []entry `json:"plugins"`
	}

	// The manifest's admission policy looks for this text too, and must not miss a name that has JSON escapes.
	if !strings.Contains(network, `"`+Name+`"`) {
		return Config{}, false
	}
	if !json.Valid([]byte(network)) { // Our network has a typo, which the agent should report.
		return Config{}, true
	}

	_ = json.Unmarshal([]byte(network), &list) // Other plugins may use our keys with other types.
	for _, e := range append(list.Plugins, list.entry) {
		if e.Type == Name {
			return e.Config, true
		}
	}
	return Config{}, false
}
