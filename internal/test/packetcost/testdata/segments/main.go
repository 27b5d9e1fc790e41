// Command segments is a secondary agent with one segment.
package main

import (
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/segments"
)

func main() {
	tenants := segments.New(segments.Options{})
	tenants.Replace(map[string]segments.Segment{"blue": {VNI: 100}})
	agent.Main(agent.Config{Program: "tenants", Secondary: true, Features: []agent.Feature{tenants.Feature()}})
}
