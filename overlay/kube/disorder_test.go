package kube

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"k8s.io/apimachinery/pkg/watch"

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
	a.put(clone, apiNode("z", 4))
	top := await("z")
	require.Equal(t, original, top.Peers[0])
	require.Len(t, top.Problems, 1)
	p := top.Problems[0]
	require.Equal(t, []string{"clone", overlay.BadUID, "original"}, []string{p.Node, p.Kind, p.Other})
	a.remove("original")
	require.Empty(t, await("clone").Problems)
}

func TestAReorderedWatchEndsInTheNewestState(t *testing.T) {
	t.Parallel()
	for seed := range uint64(testenv.Scale(t, 3)) {
		random := rand.New(rand.NewPCG(seed, 0))
		a := newAPIServer(t, behavior{}, apiNode("a", 1), apiNode("b", 2))
		await := track(t, a)
		await("b")
		a.mu.Lock()
		for i := range 60 {
			n := apiNode(fmt.Sprint("n", random.IntN(8)), 10+i)
			if a.nodes[n.Name] = n; random.IntN(3) > 0 {
				a.record(watch.Modified, n)
				continue
			}
			a.record(watch.Deleted, n)
			delete(a.nodes, n.Name)
		}
		h := a.history[2:]
		random.Shuffle(len(h), func(i, j int) { h[i].Event, h[j].Event = h[j].Event, h[i].Event })
		a.mu.Unlock()
		a.put(apiNode("z", 3))
		require.Equal(t, track(t, a)("z").String(), await("z").String(), "seed %d: a new list has another result", seed)
	}
}

func TestAStormOfExpiredWatchesDeliversOnlyChanges(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{noStream: true, expires: true}, apiNode("a", 1))
	r := start(t, a.config(), Options{})
	r.requireReplace(overlayNode("a", 1))
	for i := 2; i < 4; i++ {
		a.put(heartbeat(apiNode("a", 1), i), apiNode("b", i))
		r.requireUpsert(overlayNode("b", i))
	}
	time.Sleep(time.Second) // a client without a back-off would send thousands of requests
	require.NoError(t, r.stop())
	require.Empty(t, r.calls)
	require.Less(t, len(a.seen()), 30)
}

func TestHeartbeatsOfManyNodesAreNotDelivered(t *testing.T) {
	t.Parallel()
	count := 50
	if testenv.Everything(t) {
		count = 5000
	}
	a := newAPIServer(t, behavior{})
	for i := range count {
		a.put(apiNode(fmt.Sprint("n", i), i))
	}
	r := start(t, a.config(), Options{})
	require.Len(t, r.next().nodes, count)
	for i := range count {
		a.put(heartbeat(apiNode(fmt.Sprint("n", i), i), i))
	}
	a.put(apiNode("z", count))
	r.requireUpsert(overlayNode("z", count))
}

// Behind a load balancer a request need not fail during a restore.
func TestARestoreBetweenTwoWatchesIsNoticed(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{}, apiNode("a", 1))
	restore := a.backup()
	r := start(t, a.config(), Options{})
	r.requireReplace(overlayNode("a", 1))
	a.put(apiNode("b", 2))
	r.requireUpsert(overlayNode("b", 2))
	restore()
	a.endWatches()
	r.requireError("back at an older state", `lacks Node "b"`)
	a.put(apiNode("c", 3))
	r.requireUpsert(overlayNode("c", 3))
}
