package metrics_test

import (
	"fmt"
	"net/http/httptest"
	"strings"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/metrics"
)

func Example() {
	var tracker *overlay.Tracker
	collector := metrics.NewTopology(func() (overlay.Topology, bool) { return tracker.Topology() })
	tracker = overlay.NewTracker(nil,
		overlay.TrackerOptions{Local: overlay.Local{NodeName: "a"}, OnChange: collector.OnChange})
	handler, err := metrics.Handler(collector)
	if err != nil {
		panic(err)
	}

	tracker.Replace([]overlay.Node{
		{Name: "a", UID: "1", Addresses: []string{"192.0.2.1"}, PodCIDRs: []string{"10.1.1.0/24"}},
		{Name: "b", UID: "2", Addresses: []string{"192.0.2.2"}, PodCIDRs: []string{"10.1.2.0/24"}},
		{Name: "c", UID: "3", Addresses: []string{"192.0.2.3"}},
	})

	page := httptest.NewRecorder()
	handler.ServeHTTP(page, httptest.NewRequest("GET", "/metrics", nil))
	for line := range strings.Lines(page.Body.String()) {
		if strings.HasPrefix(line, "cnikit_") && !strings.HasSuffix(line, " 0\n") {
			fmt.Print(line)
		}
	}
	// Output:
	// cnikit_overlay_peers{path="tunnel"} 1
	// cnikit_overlay_problems{kind="no-pod-cidr"} 1
	// cnikit_overlay_source_up 1
	// cnikit_overlay_topology_changes_total 1
}
