package policies

import (
	"context"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
)

const jobIP = "10.244.2.7"

func finishedJob(name string, at time.Time) corev1.Pod {
	ended := corev1.ContainerState{Terminated: &corev1.ContainerStateTerminated{FinishedAt: metav1.NewTime(at)}}
	return corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{Namespace: "backup", Name: name}, Spec: corev1.PodSpec{NodeName: "b"},
		Status: corev1.PodStatus{
			Phase: corev1.PodSucceeded, PodIP: jobIP, ContainerStatuses: []corev1.ContainerStatus{{State: ended}},
		},
	}
}

func namesFrom(pods func() []corev1.Pod) (_ *podNames, requests *atomic.Int32) {
	n, requests := newPodNames(nil), new(atomic.Int32)
	n.nodeOf = func(netip.Addr) string { return "b" }
	n.list = func(context.Context, fields.Set) []corev1.Pod {
		requests.Add(1)
		return pods()
	}
	return n, requests
}

func TestAJobThatEndsBeforeItsIPIsReportedIsNamed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		n, requests := namesFrom(func() (pods []corev1.Pod) {
			if time.Since(began) > time.Second {
				pods = append(pods, finishedJob("today", began))
			}
			return append(pods, finishedJob("yesterday", began.AddDate(0, 0, -1)))
		})

		var lines sync.WaitGroup
		for range 10 {
			lines.Go(func() { assert.Equal(t, "backup/today", n.nameOf(t.Context(), netip.MustParseAddr(jobIP))) })
			time.Sleep(reportDelay + time.Second)
		}
		lines.Wait()
		assert.EqualValues(t, 2, requests.Load())
	})
}

func TestAScanCausesFewLookups(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, requests := namesFrom(func() []corev1.Pod { return nil })

		var lines sync.WaitGroup
		for i := range byte(200) {
			lines.Go(func() { assert.Empty(t, n.nameOf(t.Context(), netip.AddrFrom4([4]byte{10, 244, 2, i}))) })
		}
		lines.Wait()
		assert.EqualValues(t, 2*lookupBurst, requests.Load())
	})
}
