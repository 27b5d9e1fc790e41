package overlaytest

import (
	"testing"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
)

// A Host is a node on which a backend is about to run.
type Host struct {
	Name   string // of the node
	NetNS  string // path of its network namespace
	Uplink string // interface with its addresses; all nodes are on one link
	Inside string // interface that leads to its pod

	// Dir is a directory for the backend's files, such as a private key. A restart keeps it; a reinstalled node gets an
	// empty one.
	Dir string
}

// BackendOptions configure [Backend]. The zero value runs every case.
type BackendOptions struct {
	OnlyIPv4 bool // nodes and pods do not have IPv6 addresses, and the cases for IPv6 are skipped
}

// Backend checks that a backend meets the contract of [overlay.Backend], in a subtest for each rule. Each subtest
// builds a network of up to three nodes with one pod each.
//
// fresh returns a new backend for a host, as a new agent process would: it is called again for each restart.
// It may stop the test and register cleanups. If the backend is an [io.Closer], the kit closes it when its agent stops.
//
// The kit calls fresh, the methods of the backend and of its stores, and the functions of its description on threads
// in the host's namespace. Goroutines that the backend starts run in the test's namespace; see the package comment.
func Backend(t *testing.T, o BackendOptions, fresh func(t *testing.T, h Host) overlay.Backend) {
	t.Helper()
	cnitest.Need(t, "bridge", "veth")
	runBackendRules(t, o, fresh)
}
