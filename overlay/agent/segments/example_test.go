package segments_test

import (
	"fmt"
	"time"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/segments"
)

// This agent runs beside the cluster's pod network, and keeps two fixed segments.
func Example() {
	set := segments.New(segments.Options{})
	set.Replace(map[string]segments.Segment{
		"lab":     {VNI: 100},
		"storage": {VNI: 200, Nodes: []string{"node-a", "node-b"}},
	})

	agent.Main(agent.Config{Program: "labnet", Secondary: true, Features: []agent.Feature{set.Feature()}})
}

func ExampleSet_NameOf() {
	monday := time.Date(2025, 3, 3, 12, 0, 0, 0, time.UTC)
	set := segments.New(segments.Options{})
	set.Replace(map[string]segments.Segment{
		"shop/blue": {VNI: 100, Created: monday},
		"blog/blue": {VNI: 100, Created: monday.Add(time.Hour)},
	})
	fmt.Println(set.NameOf(100))

	set.Amend(nil, []string{"shop/blue"})
	fmt.Println(set.NameOf(100))
	// Output:
	// shop/blue <nil>
	// blog/blue <nil>
}
