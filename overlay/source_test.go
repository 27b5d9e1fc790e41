package overlay_test

import (
	"context"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
)

// hidingTracker inherits Amend, which would bypass its filter.
type hidingTracker struct {
	*overlay.Tracker
	name string
}

func (h hidingTracker) Replace(nodes []overlay.Node) { hiding{h.Tracker, h.name}.Replace(nodes) }
func (h hidingTracker) Upsert(n overlay.Node)        { hiding{h.Tracker, h.name}.Upsert(n) }

// sinkFunc is a Source that wraps the sink of another one.
type sinkFunc struct {
	overlay.Source
	wrap func(*overlay.Tracker) overlay.Sink
}

func (s sinkFunc) Run(ctx context.Context, sink overlay.Sink) error {
	return s.Source.Run(ctx, s.wrap(sink.(*overlay.Tracker)))
}

func TestATrackerGetsOnlyTheDifference(t *testing.T) {
	tracker := overlay.NewTracker(nil, overlay.TrackerOptions{Local: onA})
	tracker.Replace(good()[:2])
	overlay.Amend(tracker, good()[2:], []string{"b"}, func() []overlay.Node { panic("the whole list") })
	got, _ := tracker.Topology()
	require.Equal(t, "c", names(got))
}

func TestAWrappedSinkLosesNothing(t *testing.T) {
	for name, wrap := range map[string]func(*overlay.Tracker) overlay.Sink{
		"embedded Sink":    func(tr *overlay.Tracker) overlay.Sink { return hiding{tr, "c"} },
		"embedded Tracker": func(tr *overlay.Tracker) overlay.Sink { return hidingTracker{tr, "c"} },
		"twice":            func(tr *overlay.Tracker) overlay.Sink { return hiding{&hidingTracker{tr, "c"}, "x"} },
		"without Unwrap":   func(tr *overlay.Tracker) overlay.Sink { return struct{ overlay.Sink }{hiding{tr, "c"}} },
	} {
		t.Run(name, func(t *testing.T) {
			var changes []overlay.Change
			record := func(c overlay.Change) { changes = append(changes, c) }
			tracker := overlay.NewTracker(nil, overlay.TrackerOptions{Local: onA, OnChange: record})
			sink, nodes := wrap(tracker), good()
			sink.Replace(nodes[:2])

			nodes[1].Name, changes = "renamed", nil
			overlay.Amend(sink, nodes[1:], []string{"b"}, func() []overlay.Node { return nodes })
			overlay.Flush(sink)
			got, _ := tracker.Topology()
			require.Equal(t, "renamed", names(got), "the filter sees all nodes")
			require.Len(t, changes, 1, "all changes take effect at once")

			overlay.Amend(sink, nil, []string{"a", "renamed"}, func() []overlay.Node { return nodes[2:] })
			got, _ = tracker.Topology()
			require.Equal(t, "renamed", names(got), "a list without the own node is deferred")
			require.Equal(t, []string{overlay.NotHere}, kinds(got))
		})
	}
}

func TestAWrappedFileSourceIsFilteredAndFlushed(t *testing.T) {
	for name, wrap := range map[string]func(overlay.Source) overlay.Source{
		"embedded Sink": func(s overlay.Source) overlay.Source { return without{s, "c"} },
		"embedded Tracker": func(s overlay.Source) overlay.Source {
			return sinkFunc{s, func(tr *overlay.Tracker) overlay.Sink { return hidingTracker{tr, "c"} }}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				path, nodes := filepath.Join(t.TempDir(), "nodes.json"), good()
				require.NoError(t, file.Write(path, nodes))
				source := file.New(path, file.Options{Unwatched: true})
				tracker, routes := runHosts(t, wrap(source))
				change := func() overlay.Topology {
					require.NoError(t, file.Write(path, nodes))
					source.Look()
					time.Sleep(6 * time.Millisecond) // the source gathers events for 5 ms
					got, _ := tracker.Topology()
					return got
				}

				nodes[1], nodes[2] = at(nodes[1], "192.0.2.22"), at(nodes[2], "192.0.2.33")
				require.Equal(t, "b", names(change()))
				require.Equal(t, "192.0.2.22", routes.Vals()["10.1.2.0/24"], "the round did not wait")

				nodes[0].Name = "other"
				require.Equal(t, []string{overlay.NotHere}, kinds(change()))
				require.Equal(t, "192.0.2.22", routes.Vals()["10.1.2.0/24"])
			})
		})
	}
}
