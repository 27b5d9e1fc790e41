package remote_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/ipam/plugin"
)

const inFlight = 16

// soak is a node with real links and leases. Plugins and agent run in this process, so that the measured
// memory includes both, across restarts of the agent.
type soak struct {
	t      *testing.T
	client remote.Client
	agent  server.Server
	node   *cnitest.Namespace
	pods   [inFlight]*cnitest.Namespace
	uses   cni.Executor
	leases string

	hooks, addresses sync.Map // that are in use
	started, added   atomic.Int64

	mu     sync.Mutex
	random *rand.Rand
	faults map[string]int
}

func newSoak(t *testing.T) *soak {
	seed := rand.Uint64()
	t.Log("seed", seed)
	s := &soak{
		t: t, client: newClient(t), node: newNamespace(t), leases: t.TempDir(),
		random: rand.New(rand.NewPCG(seed, 0)), faults: map[string]int{},
	}
	for i := range s.pods {
		s.pods[i] = newNamespace(t)
	}
	inAgent, inPlugin := bridge.Plugin(), bridge.Plugin()
	inAgent.Delegates = cni.Builtin{plugin.Type: plugin.Plugin().Handler()}
	inPlugin.Delegates = cni.Builtin{plugin.Type: s.client.IPAM(), "notices": s.client.Notices()}
	s.uses = s.node.Executor(cni.Builtin{
		"in-agent": inAgent.Handler(), "thick": s.client.Handler(), "thin": inPlugin.Handler(),
	})
	s.agent = server.Server{
		Plugin: s.faulty(func(ctx context.Context, inv cni.Invocation) ([]byte, error) {
			return s.uses.Execute(ctx, "in-agent", inv)
		}),
		IPAM: s.faulty(plugin.Plugin().Handler().Handle),
		Notices: &server.Notices{
			Dir:     t.TempDir(),
			Added:   func(_ context.Context, a server.Attachment) error { s.hooks.Store(a.Link, true); return s.fault() },
			Removed: func(_ context.Context, a server.Attachment) error { s.hooks.Delete(a.Link); return s.fault() },
		},
	}
	return s
}

// happens reports true once in n calls.
func (s *soak) happens(fault string, n int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.random.IntN(n) != 0 {
		return false
	}
	s.faults[fault]++
	return true
}

var errInjected = errors.New("injected fault")

func (s *soak) fault() error {
	switch {
	case s.happens("panic", 100):
		panic(errInjected)
	case s.happens("error", 100):
		return errInjected
	case s.happens("slow", 100):
		time.Sleep(3 * brief)
	}
	return nil
}

// faulty injects faults before and after the work of a handler.
func (s *soak) faulty(h handlerFunc) handlerFunc {
	return func(ctx context.Context, inv cni.Invocation) ([]byte, error) {
		if err := s.fault(); err != nil {
			return nil, err
		}
		out, err := h(ctx, inv)
		return out, errors.Join(err, s.fault())
	}
}

// execute runs a command, and sometimes ends it early. Other errors than the injected ones fail the test.
func (s *soak) execute(command cni.Command, n int64, pod *cnitest.Namespace) (out []byte, ok bool) {
	use, notify := "thick", ""
	if n%2 == 0 {
		use, notify = "thin", "notices"
	}
	inv := invocation(command, fmt.Sprint("c", n),
		fmt.Sprintf(`"notify":%q,"ipam":{"type":"cnikit-ipam","subnet":"10.1.0.0/20","dataDir":%q}`, notify, s.leases))
	inv.NetNS, inv.IfName = pod.Path(), fmt.Sprint("eth", n) // the DEL of the last interface may still be queued
	ctx, cut := s.t.Context(), s.happens("plugin ends", 25)
	if cut {
		var cancel func()
		ctx, cancel = context.WithTimeout(ctx, time.Duration(n%23)*time.Millisecond)
		defer cancel()
	}
	out, err := s.uses.Execute(ctx, use, inv)
	if err != nil && !cut && cni.AsError(err).Code != cni.CodeTryAgain {
		assert.ErrorContains(s.t, err, errInjected.Error())
	}
	return out, err == nil
}

// live is the life of a container. Like a runtime, it repeats a DEL until it succeeds, and never afterwards.
func (s *soak) live(n int64, pod *cnitest.Namespace) {
	if out, ok := s.execute(add, n, pod); ok {
		s.added.Add(1)
		if r, err := cni.ParseResult(out, "1.1.0"); assert.NoError(s.t, err) {
			other, taken := s.addresses.LoadOrStore(r.IPs[0].Address, n)
			assert.False(s.t, taken, "containers %d and %d have %s", n, other, r.IPs[0].Address)
			time.Sleep(brief)
			s.addresses.Delete(r.IPs[0].Address)
		}
	}
	for deleted := false; !deleted && !s.t.Failed(); {
		_, deleted = s.execute(del, n, pod)
	}
}

// usage has the resources of the process while the agent is idle.
type usage struct{ heap, descriptors, goroutines int }

// phase runs the containers, restarts the agent in its first half, and requires that nothing is left.
func (s *soak) phase(containers int) usage {
	stop := start(s.t, s.client, s.agent)
	var running sync.WaitGroup
	work := make(chan int64)
	for _, pod := range s.pods {
		running.Go(func() {
			for n := range work {
				s.live(n, pod)
			}
		})
	}
	for i := range containers {
		work <- s.started.Add(1)
		if i%100 == inFlight && i <= containers/2 && s.happens("restart", 1) {
			stop()
			time.Sleep(3 * brief)
			stop = start(s.t, s.client, s.agent)
		}
	}
	close(work)
	running.Wait()
	defer stop()
	await(s.t, func() bool { return queued(s.client) == nil })
	s.requireEmpty()
	runtime.GC()
	runtime.GC() // empties the pools of package sync
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return usage{int(m.HeapAlloc), len(files("/proc/self/fd")), runtime.NumGoroutine()}
}

func (s *soak) requireEmpty() {
	state, err := s.node.State()
	require.NoError(s.t, err)
	require.NotContains(s.t, state.String(), "veth")
	require.NotContains(s.t, fmt.Sprint(files(filepath.Join(s.leases, "pods"))), "/10.1.")
	require.Empty(s.t, files(s.agent.Notices.Dir))
	for link := range s.hooks.Range {
		require.Fail(s.t, "a hook is left", link)
	}
}

// TestSoak attaches 20,000 containers in "make soak", without any GC.
func TestSoak(t *testing.T) {
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	s := newSoak(t)
	if !testenv.Everything(t) {
		s.phase(2 * inFlight)
		return
	}
	first, last := s.phase(testenv.Scale(t, 200)), s.phase(testenv.Scale(t, 800))
	t.Logf("%d of %d ADDs succeeded, faults %v; after a fifth %+v, at the end %+v",
		s.added.Load(), s.started.Load(), s.faults, first, last)
	require.Greater(t, s.added.Load(), s.started.Load()/2)
	require.Less(t, last.heap, first.heap+512<<10)
	require.Less(t, last.descriptors, first.descriptors+inFlight/2) // the agent may be looking at its queue
	require.Less(t, last.goroutines, first.goroutines+inFlight/2)
}
