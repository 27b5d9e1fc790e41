package kube

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
)

// realNode returns a Node of realistic size, most of which is the list of images.
func realNode(i int) *corev1.Node {
	n := apiNode(fmt.Sprintf("node-%05d.example", i), i)
	n.Annotations = map[string]string{
		"node.alpha.kubernetes.io/ttl":                           "0",
		"volumes.kubernetes.io/controller-managed-attach-detach": "true",
	}
	fields := &metav1.FieldsV1{} // their field has another name since Kubernetes 1.38
	if err := fields.UnmarshalJSON([]byte(`{"f:status":{` +
		strings.Repeat(`"f:conditions":{},`, 100) + `"f:images":{}}}`)); err != nil {
		panic(err)
	}
	n.ManagedFields = []metav1.ManagedFieldsEntry{{Manager: "kubelet", FieldsV1: fields}}
	for j := range 60 {
		n.Status.Images = append(n.Status.Images, corev1.ContainerImage{
			Names: []string{
				fmt.Sprintf("registry.example/team-%02d/service-%04d@sha256:%064x", j, i, i*100+j),
				fmt.Sprintf("registry.example/team-%02d/service-%04d:v1.%d.%d-production-with-a-long-tag", j, i, i, j),
			},
			SizeBytes: int64(i*100 + j),
		})
	}
	for _, kind := range []corev1.NodeConditionType{
		corev1.NodeReady, corev1.NodeMemoryPressure, corev1.NodeDiskPressure, corev1.NodePIDPressure,
	} {
		n.Status.Conditions = append(n.Status.Conditions, corev1.NodeCondition{
			Type: kind, Status: corev1.ConditionFalse, Reason: "KubeletHasSufficient", Message: "kubelet has sufficient of it",
			LastHeartbeatTime: metav1.NewTime(created), LastTransitionTime: metav1.NewTime(created),
		})
	}
	n.Status.Capacity = corev1.ResourceList{
		"cpu": resource.MustParse("8"), "memory": resource.MustParse("32Gi"), "pods": resource.MustParse("110"),
	}
	return n
}

// keeper is a sink that does not keep Nodes.
type keeper struct{ synced chan int }

func (k keeper) Replace(nodes []overlay.Node) { k.synced <- len(nodes) }
func (k keeper) Upsert(overlay.Node)          { k.synced <- 1 }
func (k keeper) Delete(string)                {}

// TestMemoryPerNode measures the memory that the source uses for Nodes of 13 to 16 KB each.
func TestMemoryPerNode(t *testing.T) {
	testenv.Long(t)
	const bound = int64(1500)
	for name, b := range kinds() {
		count := 5000
		if b.JSON || b.NoStream {
			count = 1000 // the other ways do not store Nodes, either
		}
		t.Run(name, func(t *testing.T) {
			a := newAPIServer(t, b)
			for i := range count {
				a.Put(realNode(i))
			}
			a.Compact()
			size := realNode(1).Size()
			require.Greater(t, size, 13_000)
			require.Less(t, size, 16_000)

			source, err := New(a.config(), Options{})
			require.NoError(t, err)
			before := heap()
			ctx, cancel := context.WithCancel(context.Background())
			ended := make(chan error, 1)
			sink := keeper{make(chan int, 1)}
			began := time.Now()
			go func() { ended <- source.Run(ctx, sink) }()
			require.Equal(t, count, <-sink.synced)
			took := time.Since(began)
			a.Put(realNode(count)) // the list is complete when its watch delivers
			require.Equal(t, 1, <-sink.synced)
			var kept int64
			require.Eventually(t, func() bool { // the server has sent the whole list, but may still hold it in memory
				kept = (int64(heap()) - int64(before)) / int64(count)
				return kept < bound
			}, time.Minute, 10*time.Millisecond, "more than %d B are kept of each", bound)
			cancel()
			require.NoError(t, <-ended)
			t.Logf("%d Nodes of %d B: %d B kept of each, synced in %v", count, size, kept, took)
		})
	}
}

func heap() uint64 {
	var m runtime.MemStats
	for range 3 {
		runtime.GC()
	}
	runtime.ReadMemStats(&m)
	return m.HeapAlloc
}

// BenchmarkHeartbeat measures the two steps of a heartbeat.
func BenchmarkHeartbeat(b *testing.B) {
	m := newMirror(Options{})
	n := realNode(1)
	m.replaceNodes("1", n)
	data, err := n.Marshal()
	require.NoError(b, err)
	b.Run("decode", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			if err := new(corev1.Node).Unmarshal(data); err != nil {
				b.Fatal(err)
			}
		}
	})
	b.Run("compare", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			m.setNode(n)
		}
	})
}
