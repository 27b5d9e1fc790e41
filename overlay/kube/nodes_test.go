package kube

import (
	"fmt"
	"io"
	"log/slog"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/overlay"
)

// The reflector tries to resume a watch that has lasted a second, as on a busy machine. If the server refuses that
// attempt, it does not cause a call of OnGood, so the order of the calls does not depend on the time.
func TestRelist(t *testing.T) {
	t.Parallel()
	for name, b := range map[string]behavior{"streamed list": {}, "list": {NoStream: true}} {
		t.Run("missed changes arrive/"+name, func(t *testing.T) {
			t.Parallel()
			a := newAPIServer(t, b, apiNode("a", 1), apiNode("b", 2), apiNode("c", 3))
			r := start(t, a.config(), Options{})
			r.requireReplace(overlayNode("a", 1), overlayNode("b", 2), overlayNode("c", 3))

			a.Down()
			// After an interruption client-go may first watch or list, depending on its version and the moment.
			r.requireError(codes.APIUnreachable, "last known nodes")
			a.Delete("nodes", "a", "b")
			again := apiNode("b", 2)
			again.UID = "uid-new"
			a.Put(again, apiNode("d", 4), heartbeat(apiNode("c", 3), 1))
			a.Compact() // 410: requires a new list
			if !b.NoStream {
				a.compactAndRefuse()
			}
			a.Up()
			want := overlayNode("b", 2)
			want.UID = "uid-new"
			// Without a refusal the watch may work for a moment before the server reports that its version is gone.
			got := []call{r.next(), r.next()}
			good := slices.IndexFunc(got, func(c call) bool { return c.op == "good" })
			require.True(t, good == 1 || good == 0 && b.NoStream, "%+v", got)
			require.Equal(t, []call{{op: "Replace", nodes: []overlay.Node{want, overlayNode("c", 3), overlayNode("d", 4)}}},
				slices.Delete(got, good, good+1), "a is gone, and a list reports it")
			require.NoError(t, r.stop())
			require.Empty(t, r.calls, "c had a heartbeat only")
		})
	}
	t.Run("much at once is one Replace", func(t *testing.T) {
		t.Parallel()
		a := newAPIServer(t, behavior{}, apiNode("a", 1))
		r := start(t, a.config(), Options{})
		r.requireReplace(overlayNode("a", 1))
		a.Down()
		r.requireError(codes.APIUnreachable, "last known nodes")
		for i := range burst + 1 {
			a.Put(apiNode(fmt.Sprintf("n%02d", i), 10+i))
		}
		a.compactAndRefuse()
		a.Up()
		c := r.next()
		require.Equal(t, "Replace", c.op)
		require.Len(t, c.nodes, burst+2)
		r.requireGood()
	})
}

// An API server that was restored from a backup lacks the Nodes that joined later, although they still run.
func TestRestoredAPIServer(t *testing.T) {
	t.Parallel()
	restored := func(t *testing.T) (*fakeapi.Server, *running) {
		a := fakeapi.New(t, apiNode("a", 1))
		restore := a.Backup()
		a.Put(apiNode("b", 2), apiNode("c", 3))
		r := start(t, a.Config(), Options{})
		r.requireReplace(overlayNode("a", 1), overlayNode("b", 2), overlayNode("c", 3))
		a.Intercept(func(fakeapi.Request) *fakeapi.Reply { return &fakeapi.Reply{Err: io.EOF} })
		a.EndWatches(io.ErrUnexpectedEOF)
		r.requireError(codes.APIUnreachable, "last known nodes")
		restore()
		a.Intercept(nil)
		r.requireError(codes.APIRestored, `lacks Node "b" and 1 more`, "last known nodes")
		return a, r
	}
	runInFakeTime(t, "Nodes that come back", func(t *testing.T) {
		a, r := restored(t)
		a.Put(apiNode("b", 2), apiNode("c", 3))
		r.requireGood()
		a.Delete("nodes", "b")
		require.Equal(t, call{op: "Delete", name: "b"}, r.next(), "which is believed")
	})
	runInFakeTime(t, "Nodes that others have taken the place of", func(t *testing.T) {
		a, r := restored(t)
		a.Put(apiNode("d", 2))
		require.Equal(t, call{op: "Delete", name: "b"}, r.next())
		r.requireUpsert(overlayNode("d", 2))
		a.Put(apiNode("e", 3))
		require.Equal(t, call{op: "Delete", name: "c"}, r.next())
		r.requireUpsert(overlayNode("e", 3))
		r.requireGood()
	})
}

// upsertHook is a sink that calls a function after each Upsert.
type upsertHook struct {
	overlay.Sink
	after func()
}

func (h upsertHook) Upsert(n overlay.Node) {
	h.Sink.Upsert(n)
	h.after()
}

func TestOnGoodFollowsTheDeleteOfTheLastLostNode(t *testing.T) {
	m, good := newMirror(Options{}), false
	r := run{
		Source: &Source{opts: Options{Log: slog.New(slog.DiscardHandler), OnGood: func() { good = true }}},
		sink:   upsertHook{overlay.NewTracker(nil, overlay.TrackerOptions{}), func() { m.setNode(apiNode("new b", 2)) }},
		mirror: m,
	}
	m.replaceNodes("9", apiNode("a", 1), apiNode("b", 2))
	m.replaceNodes("5", apiNode("a", 1))
	r.deliver(kubewatch.Failure{})
	m.setNode(apiNode("c", 3))
	r.deliver(kubewatch.Failure{})
	require.False(t, good, "b was replaced during the delivery, and the sink still has it")
	r.deliver(kubewatch.Failure{})
	require.True(t, good)
}

func TestRead(t *testing.T) {
	tests := map[string]struct {
		change func(*corev1.Node)
		want   func(*overlay.Node)
	}{
		"all of it": {},
		"annotation/before the status": {
			func(n *corev1.Node) { n.Annotations = map[string]string{AddressAnnotation: "198.51.100.7"} },
			func(n *overlay.Node) { n.Addresses = []string{"198.51.100.7"} },
		},
		"annotation/several, in their order": {
			func(n *corev1.Node) {
				n.Annotations = map[string]string{AddressAnnotation: " 2001:db8::7, 198.51.100.7,,bad "}
			},
			func(n *overlay.Node) { n.Addresses = []string{"2001:db8::7", "198.51.100.7", "bad"} },
		},
		"annotation/an empty value is ignored": {
			func(n *corev1.Node) { n.Annotations = map[string]string{AddressAnnotation: " , "} }, nil,
		},
		"annotation/another is not ours": {
			func(n *corev1.Node) { n.Annotations = map[string]string{"x": "198.51.100.7"} }, nil,
		},
		"status/all InternalIPs, in their order": {
			func(n *corev1.Node) {
				n.Status.Addresses = []corev1.NodeAddress{
					{Type: corev1.NodeExternalIP, Address: "203.0.113.1"}, {Type: corev1.NodeInternalIP, Address: "2001:db8::1"},
					{Type: corev1.NodeInternalDNS, Address: "a.internal"}, {Type: corev1.NodeInternalIP, Address: "192.0.2.1"},
				}
			},
			func(n *overlay.Node) { n.Addresses = []string{"2001:db8::1", "192.0.2.1"} },
		},
		"status/none": {
			func(n *corev1.Node) { n.Status.Addresses = nil },
			func(n *overlay.Node) { n.Addresses = nil },
		},
		"pod CIDR/singular": {
			func(n *corev1.Node) { n.Spec.PodCIDRs = nil },
			func(n *overlay.Node) { n.PodCIDRs = n.PodCIDRs[:1] },
		},
		"pod CIDR/none": {
			func(n *corev1.Node) { n.Spec = corev1.NodeSpec{} },
			func(n *overlay.Node) { n.PodCIDRs = nil },
		},
		"health/not ready, cordoned, tainted, being deleted": {
			func(n *corev1.Node) {
				n.Spec.Unschedulable = true
				n.Spec.Taints = []corev1.Taint{{Key: corev1.TaintNodeNotReady, Effect: corev1.TaintEffectNoExecute}}
				n.Status.Conditions = []corev1.NodeCondition{{Type: corev1.NodeReady, Status: corev1.ConditionFalse}}
				n.DeletionTimestamp = &metav1.Time{Time: created}
			}, nil,
		},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			n, want := apiNode("a", 1), overlayNode("a", 1)
			if tt.change != nil {
				tt.change(n)
			}
			if tt.want != nil {
				tt.want(&want)
			}
			r := newReader(Options{})
			got := r.read(n, overlay.Node{})
			require.Equal(t, want, got)
			require.Empty(t, got.PodCIDRs[len(got.PodCIDRs):cap(got.PodCIDRs)])
			require.Equal(t, want, r.read(n, got))
		})
	}
}

func TestReadCopies(t *testing.T) {
	n := apiNode("a", 1)
	r := newReader(Options{})
	a := r.read(n, overlay.Node{})
	r.read(apiNode("b", 2), overlay.Node{})
	n.Spec.PodCIDRs[0] = "changed"
	require.Equal(t, overlayNode("a", 1), a)
}

func TestHeartbeatAllocatesOnlyItsEvent(t *testing.T) {
	m := newMirror(Options{})
	n := realNode(1)
	n.Annotations[AddressAnnotation] = "198.51.100.7,2001:db8::7"
	m.replaceNodes("1", n)
	require.LessOrEqual(t, testing.AllocsPerRun(100, func() { m.setNode(n) }), 1.0)
}

func TestReadAddressTypesAndTunnel(t *testing.T) {
	n := apiNode("a", 1)
	n.Annotations = map[string]string{TunnelAnnotation: "port=8472"}
	n.Status.Addresses = []corev1.NodeAddress{
		{Type: corev1.NodeInternalIP, Address: "192.0.2.1"}, {Type: corev1.NodeExternalIP, Address: "2001:db8::1"},
	}
	r := newReader(Options{AddressTypes: []string{"ExternalIP", "InternalIP"}})
	got := r.read(n, overlay.Node{})
	require.Equal(t, []string{"2001:db8::1", "192.0.2.1"}, got.Addresses)
	require.Equal(t, "port=8472", got.Tunnel)
}

func TestATrackerGetsABurstAsOneChange(t *testing.T) {
	var changes []int
	tracker := overlay.NewTracker(nil, overlay.TrackerOptions{OnChange: func(c overlay.Change) {
		changes = append(changes, len(c.Removed), len(c.Added))
	}})
	m := newMirror(Options{})
	m.replaceNodes("1", apiNode("gone", 1))
	m.deliver(tracker)
	m.deleteNode(apiNode("gone", 1))
	for i := range burst {
		m.setNode(apiNode(string(rune('a'+i)), i+1))
	}
	m.deliver(tracker)
	require.Equal(t, []int{0, 1, 1, burst}, changes)
}
