package kube

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

func (m *mirror) setNode(n *corev1.Node) {
	event, _ := m.convert(n)
	m.Set(event)
}

func (m *mirror) deleteNode(n *corev1.Node) {
	event, _ := m.convert(n)
	m.Delete(event)
}

func (m *mirror) replaceNodes(version string, nodes ...*corev1.Node) {
	list := make([]*nodeEvent, len(nodes))
	for i, n := range nodes {
		list[i], _ = m.convert(n)
	}
	m.Replace(list, version)
}

// owners is the part of a backend that writes the name of each peer under its Pod CIDRs.
type owners struct {
	overlay.Backend
	table *reconcile.Table[string, string]
}

func (owners) Describe() overlay.Description { return overlay.Description{} }

func (o owners) Targets() []reconcile.Target { return []reconcile.Target{o.table} }

func (o owners) SetTopology(t overlay.Topology) error {
	names := map[string]string{}
	for _, p := range t.Peers {
		names[p.PodCIDRs[0].String()] = p.Name
	}
	o.table.Replace(names)
	return nil
}

func TestADeliveryIsProgrammedAtOnceAndWhole(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := reconciletest.NewFake[string, string](nil)
		backend := owners{table: reconcile.NewTable("owners", store, reconcile.TableOptions[string, string]{})}
		a, err := overlay.NewAgent(nil, backend,
			overlay.RunOptions{Tracker: overlay.TrackerOptions{Local: overlay.Local{NodeName: "a"}}})
		require.NoError(t, err)
		ended := make(chan error)
		go func() { ended <- a.Engine.Run(t.Context()) }()
		t.Cleanup(func() { require.NoError(t, <-ended) })
		m := newMirror(Options{})
		m.replaceNodes("1", apiNode("a", 1), apiNode("b", 2))
		m.deliver(a.Tracker)
		time.Sleep(time.Second)
		store.Calls()

		m.deleteNode(apiNode("b", 2))
		m.setNode(apiNode("renamed", 2))
		m.deliver(a.Tracker)
		synctest.Wait()
		require.Equal(t, map[string]string{"10.0.2.0/24": "renamed"}, store.Vals())
		require.Len(t, store.Calls(), 1, "the key is replaced, not deleted and created")
	})
}

// hiding embeds a tracker, and so inherits Amend, which would bypass its filter.
type hiding struct{ *overlay.Tracker }

func hidden(n overlay.Node) bool { return n.Name == "n1" }

func (h hiding) Replace(nodes []overlay.Node) { h.Tracker.Replace(slices.DeleteFunc(nodes, hidden)) }

func (h hiding) Upsert(n overlay.Node) {
	if !hidden(n) {
		h.Tracker.Upsert(n)
	}
}

func TestAWrappedSinkLosesNothing(t *testing.T) {
	for name, wrap := range map[string]func(*overlay.Tracker) overlay.Sink{
		"embedded Tracker": func(tr *overlay.Tracker) overlay.Sink { return hiding{tr} },
		"embedded Sink":    func(tr *overlay.Tracker) overlay.Sink { return struct{ overlay.Sink }{hiding{tr}} },
	} {
		t.Run(name, func(t *testing.T) {
			changes := 0
			tracker := overlay.NewTracker(nil, overlay.TrackerOptions{
				Local: overlay.Local{NodeName: "a"}, OnChange: func(overlay.Change) { changes++ },
			})
			m := newMirror(Options{})
			deliver := func() overlay.Topology {
				m.deliver(wrap(tracker))
				got, _ := tracker.Topology()
				return got
			}
			m.replaceNodes("1", apiNode("a", 100))
			deliver()

			for i := range burst + 1 {
				m.setNode(apiNode(fmt.Sprint("n", i), 1+i))
			}
			require.Len(t, deliver().Peers, burst, "the filter sees a burst")
			require.Equal(t, 2, changes, "which is one change")
			m.setNode(apiNode("n1", 50))
			m.deleteNode(apiNode("n2", 3))
			require.Len(t, deliver().Peers, burst-1)

			m.Replace(nil, "2")
			unconfirmed := deliver()
			require.Len(t, unconfirmed.Peers, burst-1)
			require.Equal(t, overlay.NotHere, unconfirmed.Problems[0].Kind)
		})
	}
}
