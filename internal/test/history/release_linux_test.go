package history

import (
	"testing"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// A releaseFault is a fault that this tree has fixed. Histories roll nodes back, so they have to excuse it there.
type releaseFault string

const (
	acceptsFormerConflist releaseFault = "an ADD with the conflist of the former Node succeeds"
	guardsTooLate         releaseFault = "after a rejoin, WireGuard gets its peers before it guards the former Pod CIDRs"
	isolatesFormerIPs     releaseFault = "a terminating Pod keeps its IPs after its node has rejoined with other Pod CIDRs"
	keepsSavedPods        releaseFault = "policy-pods.json keeps the pods that were deleted while the disk failed"
)

// faultyReleases names the release that has each fault.
var faultyReleases = map[releaseFault]string{
	acceptsFormerConflist: "f2c4f93722",
	guardsTooLate:         "f2c4f93722",
	isolatesFormerIPs:     "f2c4f93722",
	keepsSavedPods:        "f2c4f93722",
}

// An excuse that outlived its release would hide the same fault in the next one. This test needs no root and no soak.
func TestExcusesAreForTheLastRelease(t *testing.T) {
	last := testenv.LastRelease(t)

	for fault, release := range faultyReleases {
		if release != last {
			t.Errorf("%q is a fault of %s, but histories now roll back to %s; delete its excuse", fault, release, last)
		}
	}
}

// mayHave reports whether a fault of the last release is excused on the node. It needs history.mu.
func (n *node) mayHave(fault releaseFault) bool {
	return n.ranLastRelease && faultyReleases[fault] == n.h.images[1].release
}
