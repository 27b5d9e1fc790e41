package kube

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
)

// These tests have answers that a real API server cannot be made to give.

// track runs a source for node a, and returns a function that waits for a topology with a peer.
func track(t *testing.T, a *apiServer) (await func(peer string) overlay.Topology) {
	tracker := overlay.NewTracker(nil, overlay.TrackerOptions{Local: overlay.Local{NodeName: "a"}})
	source, err := New(a.config(), Options{})
	require.NoError(t, err)
	(&running{t: t}).run(source, tracker)
	return func(peer string) (top overlay.Topology) {
		require.Eventually(t, func() bool {
			top, _ = tracker.Topology()
			return slices.ContainsFunc(top.Peers, func(p overlay.Peer) bool { return p.Name == peer })
		}, time.Minute, time.Millisecond)
		return top
	}
}

func TestAClonedUIDDoesNotDisplaceItsOriginal(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{}, apiNode("a", 1), apiNode("original", 2))
	await := track(t, a)
	original := await("original").Peers[0]
	clone := apiNode("clone", 3)
	clone.UID, clone.CreationTimestamp.Time = "uid-2", created.Add(time.Second)
	a.Put(clone, apiNode("z", 4))
	top := await("z")
	require.Equal(t, original, top.Peers[0])
	require.Len(t, top.Problems, 1)
	p := top.Problems[0]
	require.Equal(t, []string{"clone", overlay.BadUID, "original"}, []string{p.Node, p.Kind, p.Other})
	a.Delete("nodes", "original")
	require.Empty(t, await("clone").Problems)
}

func TestAReorderedWatchEndsInTheNewestState(t *testing.T) {
	t.Parallel()
	for seed := range uint64(testenv.Scale(t, 3)) {
		random := rand.New(rand.NewPCG(seed, 0))
		a := newAPIServer(t, behavior{}, apiNode("a", 1), apiNode("b", 2))
		await := track(t, a)
		await("b")
		a.Hold(func(r fakeapi.Request) bool { return r.Verb == "watch" || r.Query.Has("limit") })
		var events []string
		for i := range 60 {
			name, kind := fmt.Sprint("n", random.IntN(8)), "MODIFIED"
			a.Put(apiNode(name, 10+i))
			n := a.Get("nodes", name).(*corev1.Node)
			if random.IntN(3) == 0 {
				a.Delete("nodes", name)
				kind = "DELETED"
			}
			events = append(events, event(kind, n))
		}
		random.Shuffle(len(events), func(i, j int) { events[i], events[j] = events[j], events[i] })
		a.Put(apiNode("z", 3))
		events = append(events, event("ADDED", a.Get("nodes", "z").(*corev1.Node)))
		a.Intercept(answering(isWatch, fakeapi.Reply{Body: strings.Join(events, ""), Open: true}))
		a.EndWatches(nil)
		reordered := await("z") // a new list would be held
		a.Hold(nil)
		require.Equal(t, track(t, a)("z").String(), reordered.String(), "seed %d: a new list has another result", seed)
	}
}

func TestAStormOfExpiredWatchesDeliversOnlyChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := fakeapi.New(t, apiNode("a", 1))
		a.Behave(behavior{NoStream: true})
		a.Intercept(answering(isWatch, fakeapi.Reply{Body: `{"type": "ERROR",
			"object": {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "Expired", "code": 410}}`}))
		r := start(t, a.Config(), Options{})
		r.requireReplace(overlayNode("a", 1))
		for i := 2; i < 4; i++ {
			a.Put(heartbeat(apiNode("a", 1), i), apiNode("b", i))
			r.requireUpsert(overlayNode("b", i))
		}
		time.Sleep(time.Second) // a client without a back-off would send requests without end
		require.NoError(t, r.stop())
		require.Empty(t, r.calls)
		require.Less(t, len(a.Requests()), 30)
	})
}

func TestHeartbeatsOfManyNodesAreNotDelivered(t *testing.T) {
	t.Parallel()
	count := 50
	if testenv.Everything(t) {
		count = 5000
	}
	a := newAPIServer(t, behavior{})
	for i := range count {
		a.Put(apiNode(fmt.Sprint("n", i), i))
	}
	r := start(t, a.config(), Options{})
	require.Len(t, r.next().nodes, count)
	for i := range count {
		a.Put(heartbeat(apiNode(fmt.Sprint("n", i), i), i))
	}
	a.Put(apiNode("z", count))
	r.requireUpsert(overlayNode("z", count))
}

// Behind a load balancer a request need not fail during a restore.
func TestARestoreBetweenTwoWatchesIsNoticed(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{}, apiNode("a", 1))
	restore := a.Backup()
	r := start(t, a.config(), Options{})
	r.requireReplace(overlayNode("a", 1))
	a.Put(apiNode("b", 2))
	r.requireUpsert(overlayNode("b", 2))
	restore()
	a.EndWatches(nil)
	r.requireError(codes.APIRestored, `lacks Node "b"`)
	a.Put(apiNode("c", 3))
	r.requireUpsert(overlayNode("c", 3))
}
