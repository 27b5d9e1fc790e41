package metrics

import (
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/cnikit/cnikit/overlay"
)

// Topology is the [Collector] of an [overlay.Tracker] and its source. It is safe for concurrent use.
type Topology struct {
	group
	read            func() (overlay.Topology, bool)
	changes, errors prometheus.Counter
	downSince       atomic.Pointer[time.Time] // nil: the source works

	mu    sync.Mutex
	kinds map[string]float64 // every kind of problem known so far, mapped to 0
}

// NewTopology returns a collector that calls read, usually [overlay.Tracker.Topology], during scrapes.
// To count the problems of the backend, too, let read set Problems to the result of [overlay.Agent.Problems].
func NewTopology(read func() (overlay.Topology, bool)) *Topology {
	const prefix = "cnikit_overlay_"
	t := &Topology{
		read:    read,
		changes: counter(prefix+"topology_changes_total", "Changes of the topology."),
		errors:  counter(prefix+"source_errors_total", "Errors of the source of nodes; a lasting error counts once."),
		kinds: map[string]float64{
			overlay.BadName: 0, overlay.BadUID: 0, overlay.NoAddress: 0, overlay.DuplicateAddress: 0,
			overlay.AddressInPods: 0, overlay.MACCollision: 0, overlay.NoPodCIDR: 0, overlay.BadPodCIDR: 0,
			overlay.PodCIDROverlap: 0, overlay.PodCIDROnNode: 0, overlay.BadTunnel: 0, overlay.BadData: 0,
			overlay.HostOverlap: 0, overlay.NotHere: 0, overlay.NoSite: 0, overlay.Stale: 0, overlay.BadMAC: 0,
		},
	}

	t.group = group{
		t.changes, t.errors,
		Func(prefix+"peers", "Usable other nodes by path: tunnel or direct.", t.addPeers, "path"),
		Func(prefix+"problems", "Problems with nodes by kind.", t.addProblems, "kind"),
		Func(prefix+"source_up", "Whether the source has delivered the nodes and still works.", func(add Add) {
			since, known := t.outdated()
			add.If(known && since.IsZero())
		}),
		Func(prefix+"topology_age_seconds",
			"Time since the topology was last known to be current; 0 while the source works.", t.addAge),
	}
	return t
}

// OnChange counts a change; call it from [overlay.TrackerOptions].OnChange.
func (t *Topology) OnChange(overlay.Change) { t.changes.Inc() }

// OnSourceError counts an error. The source is down until [Topology.OnSourceGood].
func (t *Topology) OnSourceError(error) {
	now := time.Now()
	t.downSince.CompareAndSwap(nil, &now)
	t.errors.Inc()
}

// OnSourceGood records that the source works again.
func (t *Topology) OnSourceGood() { t.downSince.Store(nil) }

// outdated returns the last time at which the topology was current, or zero if it still is.
func (t *Topology) outdated() (since time.Time, known bool) {
	if down := t.downSince.Load(); down != nil {
		since = *down
	}

	topology, known := t.read()
	for _, p := range topology.Problems {
		if p.Kind == overlay.Stale {
			if stored, err := time.Parse(time.RFC3339, p.Value); err == nil {
				since = stored
			}
		}
	}
	return since, known
}

func (t *Topology) addAge(add Add) {
	switch since, known := t.outdated(); {
	case !known:
	case since.IsZero():
		add(0)
	default:
		add(max(time.Since(since).Seconds(), 0))
	}
}

func (t *Topology) addPeers(add Add) {
	topology, _ := t.read()
	counts := map[overlay.Path]float64{overlay.Tunnel: 0, overlay.Direct: 0}
	for _, p := range topology.Peers {
		counts[p.Path]++
	}

	for path, count := range counts {
		add(count, path.String())
	}
}

// maxKinds limits the number of problem series, even if a backend puts node names into its kinds.
const maxKinds = 64

// addProblems includes the kinds without a problem, so that graphs show zero and not a gap. A kind of a backend is
// included from its first problem on.
func (t *Topology) addProblems(add Add) {
	topology, _ := t.read()
	for kind, count := range t.countProblems(topology.Problems) {
		add(count, kind)
	}
}

// countProblems counts the problems by kind. A kind that was seen before stays at 0, so that its series doesn't
// vanish. Kinds beyond maxKinds count as "other".
func (t *Topology) countProblems(problems []overlay.Problem) map[string]float64 {
	t.mu.Lock()
	defer t.mu.Unlock()

	counts := maps.Clone(t.kinds)
	for _, p := range problems {
		kind := p.Kind
		_, known := counts[kind]
		overLimit := !known && len(counts) >= maxKinds
		if kind == "" || overLimit {
			kind = "other"
		}
		t.kinds[kind] = 0
		counts[kind]++
	}
	return counts
}
