package history

import (
	"testing"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// A releaseBug is a bug that this tree has fixed. Histories have to tolerate it on a node that they have rolled back.
type releaseBug string

const (
	callsWorkAFight    releaseBug = "quick changes of pods or of the firewall are reported as a fight"
	warnsOfReplacedPod releaseBug = "the agent warns if a Pod is replaced while it publishes the pod's IPs"
	refusesOwnClaims   releaseBug = "a starting pod on the bridge may briefly be unable to advertise its IPv6 addresses"
	checksNoSources    releaseBug = "a pod can send from any address while the cluster has no policy"
	opensNewNamespaces releaseBug = "a pod starts unprotected if its namespace was created during an outage"
)

// buggyReleases names the release that has each bug.
var buggyReleases = map[releaseBug]string{
	callsWorkAFight:    "ab251a6772",
	warnsOfReplacedPod: "ab251a6772",
	refusesOwnClaims:   "ab251a6772",
	checksNoSources:    "ab251a6772",
	opensNewNamespaces: "ab251a6772",
}

// An excuse that outlived its release would hide the same bug in the next one. CI runs this test for each change.
func TestExcusesAreForTheLastRelease(t *testing.T) {
	testenv.Long(t) // it needs a clone, which "go test ./..." does not
	last := testenv.LastRelease(t)

	for bug, release := range buggyReleases {
		if release != last {
			t.Errorf("%q is a bug of %s, but histories now roll back to %s; "+
				"delete its constant in this file, and the excuse that uses it", bug, release, last)
		}
	}
}

func (n *node) runsLastRelease() bool { return n.release != 0 }

// mayHave reports whether a bug of the last release is excused on the node. It needs history.mu.
func (n *node) mayHave(bug releaseBug) bool {
	return n.ranLastRelease && buggyReleases[bug] == n.h.images[1].release
}
