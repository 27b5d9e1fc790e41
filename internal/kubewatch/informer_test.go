package kubewatch

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/tools/cache"

	"github.com/cnikit/cnikit/internal/codes"
)

// A project has an informer for Pods in fake time. Its server answers the monitor, and is the store.
type project struct {
	*testing.T
	*server
	cache.SharedInformer

	list     atomic.Pointer[corev1.PodList]
	watcher  atomic.Pointer[watch.RaceFreeFakeWatcher]
	handlers atomic.Int32
	slow     time.Duration // of each conversion
	ended    chan error
}

func inProject(t *testing.T, test func(*project)) {
	synctest.Test(t, func(t *testing.T) {
		p := &project{T: t, server: new(server).serve(t), ended: make(chan error, 1)}
		p.list.Store(podList(7, named("a", 1), named("b", 2), named("unwanted", 3)))
		p.SharedInformer = cache.NewSharedInformer(&cache.ListWatch{
			ListWithContextFunc: func(context.Context, metav1.ListOptions) (runtime.Object, error) {
				return p.list.Load().DeepCopy(), nil
			},
			WatchFuncWithContext: func(_ context.Context, o metav1.ListOptions) (watch.Interface, error) {
				if o.SendInitialEvents != nil {
					return nil, apierrors.NewBadRequest("lists are not streamed")
				}
				p.watcher.Store(watch.NewRaceFreeFake())
				return p.watcher.Load(), nil
			},
		}, &corev1.Pod{}, 10*time.Second)
		test(p)
	})
}

func named(name string, version int) *corev1.Pod {
	return &corev1.Pod{ObjectMeta: metav1.ObjectMeta{Namespace: "n", Name: name, ResourceVersion: fmt.Sprint(version)}}
}

func podList(version int, pods ...*corev1.Pod) *corev1.PodList {
	list := &corev1.PodList{ListMeta: metav1.ListMeta{ResourceVersion: fmt.Sprint(version)}}
	for _, p := range pods {
		list.Items = append(list.Items, *p)
	}
	return list
}

// sorted is a store that sorts a list, because the objects of an informer do not have an order.
type sorted struct{ Store[string] }

func (s sorted) Replace(all []string, version string) {
	s.Store.Replace(slices.Sorted(slices.Values(all)), version)
}

// counted is an informer that counts its handlers.
type counted struct {
	cache.SharedInformer
	handlers *atomic.Int32
}

func (c counted) AddEventHandler(h cache.ResourceEventHandler) (cache.ResourceEventHandlerRegistration, error) {
	c.handlers.Add(1)
	return c.SharedInformer.AddEventHandler(h)
}

func (c counted) RemoveEventHandler(r cache.ResourceEventHandlerRegistration) error {
	c.handlers.Add(-1)
	return c.SharedInformer.RemoveEventHandler(r)
}

// background runs a function until stop or the end of the test, and lets a second pass.
func (p *project) background(run func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(p.Context())
	var running sync.WaitGroup
	running.Go(func() { run(ctx) })
	p.Cleanup(running.Wait)
	p.wait(time.Second)
	return func() {
		cancel()
		running.Wait()
	}
}

func (p *project) inform() (stop func()) { return p.background(p.RunWithContext) }

func (p *project) watch() (stop func()) {
	name := func(pod *corev1.Pod) (string, bool) {
		time.Sleep(p.slow)
		return pod.Name, pod.Name != "unwanted" && pod.Status.Phase == ""
	}
	f, err := New(p.api.Config(), Resource{Version: "v1", Kind: "Pod"}, name, slog.New(slog.DiscardHandler))
	require.NoError(p, err)
	informed := Informed[*corev1.Pod, string]{
		Informer: counted{p.SharedInformer, &p.handlers}, Name: "pods", Convert: name, Monitor: f.Monitor(),
	}
	p.background(informed.Monitor.Run)
	return p.background(func(ctx context.Context) {
		p.ended <- informed.Run(ctx, sorted{p.server}, p.recordFailures())
	})
}

// relist makes the informer list again.
func (p *project) relist(list *corev1.PodList) {
	p.list.Store(list)
	p.watcher.Load().Error(&apierrors.NewResourceExpired("too old").ErrStatus)
}

// got requires the calls of the store since the last time, after some seconds.
func (p *project) got(want ...string) {
	p.Helper()
	p.wait(5 * time.Second)
	require.Equal(p, want, p.stored)
	p.stored = nil
}

func (p *project) answerProbes(a *answer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.answer = func(string) *answer { return a }
}

func TestInformerMayStartBeforeOrAfter(t *testing.T) {
	for _, before := range []bool{true, false} {
		inProject(t, func(p *project) {
			p.slow = time.Second // the informer has synced long before the handler
			if before {
				p.inform()
				p.watch()
			} else {
				p.watch()
				p.got()
				p.inform()
			}
			p.got("replace a b")
			require.Empty(p, p.failures)
		})
	}
}

func TestEventsOfAnInformer(t *testing.T) {
	inProject(t, func(p *project) {
		p.inform()
		stop := p.watch()
		p.got("replace a b")
		p.wait(time.Minute)
		p.got() // resyncs

		w, finished := p.watcher.Load(), named("a", 10)
		finished.Status.Phase = corev1.PodFailed
		w.Add(named("c", 8))
		w.Modify(named("b", 9))
		w.Modify(finished)
		w.Modify(named("unwanted", 11))
		w.Delete(named("unwanted", 12))
		w.Delete(named("c", 13))
		p.got("set c", "set b", "delete a", "delete c")

		stop()
		require.NoError(p, <-p.ended)
		require.Zero(p, p.handlers.Load())
		w.Add(named("d", 14))
		p.got()
		require.False(p, p.IsStopped())
	})
}

func TestLaterListOfAnInformerIsOneReplace(t *testing.T) {
	inProject(t, func(p *project) {
		p.slow = 100 * time.Millisecond
		p.inform()
		p.watch()
		p.got("replace a b")
		p.relist(podList(20, named("b", 2), named("successor", 15)))
		p.got("replace b successor")

		p.relist(podList(5, named("b", 1), named("successor", 4))) // etcd is restored, and nothing is missing
		p.wait(5 * time.Second)
		p.got("replace b successor")
		p.watcher.Load().Add(named("c", 6))
		p.got("set c")
	})
}

func TestLaterListEndsInABusyCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &server{}
		h := &handler[*corev1.Pod, string]{
			convert: func(p *corev1.Pod) (string, bool) { return p.Name, true },
			store:   s, known: map[cache.ObjectName]versioned[string]{},
		}
		h.OnAdd(named("a", 1), true)
		h.replace("1")
		h.OnDelete(cache.DeletedFinalStateUnknown{Key: "n/a"}) // without an object
		began := time.Now()
		for version := 2; !h.relisted(); version++ {
			time.Sleep(relistPause / 2)
			h.OnAdd(named("b", version), false)
		}
		require.Equal(t, relistLimit, time.Since(began))
		h.replace("99")
		require.Equal(t, []string{"replace a", "replace b"}, s.stored)
	})
}

func TestStoppedInformerIsAnError(t *testing.T) {
	inProject(t, func(p *project) {
		stop := p.inform()
		p.watch()
		stop()
		const want = "the informer for pods has stopped; keep it running as long as the source runs"
		require.EqualError(p, <-p.ended, want)
		p.got("replace a b")

		p.watch()
		require.EqualError(p, <-p.ended, want)
		p.got()
	})
}

func TestInformerWithAnotherTypeIsAnError(t *testing.T) {
	inProject(t, func(p *project) {
		require.NoError(p, p.SetTransform(func(object any) (any, error) {
			return &metav1.PartialObjectMetadata{ObjectMeta: object.(*corev1.Pod).ObjectMeta}, nil
		}))
		p.inform()
		p.watch()
		require.ErrorContains(p, <-p.ended, "has objects of type *v1.PartialObjectMetadata; pass an informer for *v1.Pod")
		p.got()
		require.Zero(p, p.handlers.Load())
	})
}

func TestInformerThatDoesNotStartIsLate(t *testing.T) {
	inProject(t, func(p *project) {
		p.watch()
		p.wait(Late)
		require.Equal(p, []string{codes.APIListLate}, p.causes())
		p.inform()
		p.got("replace a b")
		require.Equal(p, []string{codes.APIListLate, ""}, p.causes())
	})
}

func TestOutageOfAnInformer(t *testing.T) {
	for name, end := range map[string]func(*project){
		"event":    func(p *project) { p.watcher.Load().Add(named("c", 9)) },
		"bookmark": func(p *project) { p.watcher.Load().Action(watch.Bookmark, named("", 9)) },
		"time":     func(p *project) { p.wait(maxInformerPause / 2) },
	} {
		t.Run(name, func(t *testing.T) {
			inProject(t, func(p *project) {
				p.inform()
				p.watch()
				p.answerProbes(&answer{Err: errors.New("connection refused")})
				p.wait(silence + 3*probePause)
				require.Equal(p, []string{codes.APIUnreachable}, p.causes(), "resyncs are not news")
				require.ErrorContains(p, p.failures[0].Err,
					"the informer for pods may be outdated: reach the API server at http://127.0.0.1: connection refused; check")

				p.answerProbes(nil)
				p.wait(maxInformerPause/2 + probePause)
				require.Equal(p, []string{codes.APIUnreachable, codes.InformerOutdated}, p.causes())
				end(p)
				p.wait(4 * time.Second)
				require.Equal(p, []string{codes.APIUnreachable, codes.InformerOutdated, ""}, p.causes())
			})
		})
	}
}

func TestCacheOfAnInformerDoesNotHideAnOutage(t *testing.T) {
	inProject(t, func(p *project) {
		p.inform()
		p.answerProbes(refusal(http.StatusServiceUnavailable, "ServiceUnavailable"))
		p.watch()
		p.got("replace a b")
		p.wait(probePause)
		require.Equal(p, []string{codes.APIError + " 503 ServiceUnavailable"}, p.causes())
	})
}

func TestMonitorAsksOnlyDuringSilence(t *testing.T) {
	inProject(t, func(p *project) {
		p.inform()
		p.watch()
		for version := 8; version < 20; version++ {
			p.watcher.Load().Modify(named("a", version))
			p.wait(silence / 2)
		}
		require.Equal(p, []string{"PROBE"}, p.requests, "the first one")

		p.answerProbes(refusal(http.StatusForbidden, "Forbidden"))
		p.wait(10 * silence)
		require.Equal(p, strings.Repeat("PROBE", 11), strings.Join(p.requests, ""))
		require.Empty(p, p.failures, "a server that refuses /version runs")
	})
}

func TestOneFailedProbeIsNotAnOutage(t *testing.T) {
	inProject(t, func(p *project) {
		p.inform()
		p.answer = func(string) *answer {
			if len(p.requests)%2 == 0 {
				return nil
			}
			return &answer{Err: errors.New("connection reset")}
		}
		p.watch()
		p.wait(10 * silence)
		require.Greater(p, len(p.requests), 10)
		require.Empty(p, p.failures)
	})
}
