package overlaytest_test

import (
	"path/filepath"
	"testing"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/overlay/overlaytest"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// The author of a backend writes one test.
func ExampleBackend() {
	_ = func(t *testing.T) {
		overlaytest.Backend(t, overlaytest.BackendOptions{}, func(t *testing.T, h overlaytest.Host) overlay.Backend {
			backend, err := vxlan.New(vxlan.Config{NetNS: h.NetNS})
			if err != nil {
				t.Fatal(err)
			}
			return backend
		})
	}
	// "go test" then has a subtest for each rule:
	//
	//	TestBackend/peer/is_reached_after_it_joins
	//	TestBackend/restart/does_not_write
	//	...

	// Output:
}

// The author of a source also provides a way to change its nodes.
func ExampleSource() {
	_ = func(t *testing.T) {
		overlaytest.Source(t, func(t *testing.T) (overlay.Source, func([]overlay.Node)) {
			path := filepath.Join(t.TempDir(), "nodes.json")
			return file.New(path, file.Options{}), func(nodes []overlay.Node) {
				if err := file.Write(path, nodes); err != nil {
					t.Fatal(err)
				}
			}
		})
	}
	// Output:
}

// The author of an agent checks that pods on two nodes talk, also after a crash.
func ExampleNodes() {
	_ = func(t *testing.T) {
		nodes := overlaytest.Nodes(t, 2, cnitest.Build(t, "."))
		flags := []string{"-topology", overlaytest.TopologyFile}
		for _, n := range nodes {
			n.Start(flags...)
		}
		client, server := nodes[0].AddPod("shop/client"), nodes[1].AddPod("shop/server")
		client.Reach(server)

		nodes[1].Kill()
		nodes[1].Start(flags...)
		client.Reach(server)
		client.Reach(nodes[1].AddPod("shop/new"))
	}
	// Output:
}
