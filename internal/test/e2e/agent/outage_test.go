package agent

import (
	"fmt"
	"strings"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

const unreachable = "check that the API server runs"

// during runs a fault while two pods talk. The fault calls change, which the agents must have
// applied in the end.
func (s *scene) during(fault func(a, b *host), flags ...string) {
	s.join(1, 2, 3, 4)
	a, b := s.pair(flags...)
	defer a.talk(b)()
	fault(a, b)
	a.awaitPeers(2, 4, 5)
	b.awaitPeers(1, 4, 5)
	both(a, b, well)
}

// change deletes Node 3, re-creates Node 4 and adds Node 5.
func (s *scene) change() {
	s.leave(3)
	s.join(5)
	s.leave(4)
	s.join(4)
}

func both(a, b *host, wanted func(status) bool) {
	a.Helper()
	a.awaitStatus(wanted)
	b.awaitStatus(wanted)
}

func (s *scene) testStartDuringOutage() {
	s.join(1, 2, 3)
	a, b := s.pair()
	a.awaitPeers(2, 3)
	a.relay.disconnect()
	s.leave(3)
	s.join(4, 5)
	s.leave(5)
	restart := func(between func()) {
		a.stop()
		between()
		a.start()
		a.awaitStatus(stale)
		a.awaitPeers(2, 3)
		a.addPod()
		a.reach(b)
	}
	end := a.talk(b)
	defer end()
	restart(func() {})
	end()
	restart(a.boot)

	defer a.talk(b)()
	monitor, err := a.ns.Monitor()
	require.NoError(s, err)
	defer monitor.Close()
	a.relay.down.Store(false)
	a.awaitStatus(well)
	a.awaitPeers(2, 4)
	a.stop()
	changes, err := monitor.Changes()
	require.NoError(s, err)
	text := fmt.Sprint(changes)
	require.Equal(s, 4, strings.Count(text, " via "), "two routes of each of the Nodes 3 and 4: %s", text)
	for node, entries := range map[int]int{1: 0, 2: 0, 4: 3, 5: 0} {
		require.Equal(s, entries, strings.Count(text, s.macs[node].String()),
			"neighbours and forwarding entry of Node %d: %s", node, text)
	}
}

// At full scale the back-off of the agents reaches its limit.
func (s *scene) testLongDisconnect() {
	s.during(func(a, b *host) {
		a.relay.disconnect()
		b.relay.disconnect()
		both(a, b, readyDespite(unreachable))
		time.Sleep(time.Duration(testenv.Scale(s, 5)) * time.Second)
		a.awaitPeers(2, 3, 4)
		s.change()
		a.relay.down.Store(false)
		b.relay.down.Store(false)
	})
}

// A new API server lacks the history. Agent b sleeps through the outage, so it resumes its watch and
// gets 410.
func (s *scene) testKilled() {
	s.env = []string{noPings}
	s.during(func(a, b *host) {
		wake := b.sleep()
		s.change()
		require.NoError(s, s.cluster.KillAPIServer(s.Context()))
		a.awaitStatus(readyDespite(unreachable))
		a.addPod()
		a.reach(b)
		require.NoError(s, s.cluster.StartAPIServer(s.Context()))
		s.connect()
		wake()
		b.awaitPeers(1, 4, 5)
		require.Contains(s, b.log(), "too old resource version")
	}, "-log-level=debug")
}

// noPings keeps an agent from noticing a frozen connection.
const noPings = "HTTP2_READ_IDLE_TIMEOUT_SECONDS=0"

// sleep freezes the watch of the agent. The watch first gets an event, without which client-go
// may not resume it.
func (h *host) sleep() (wake func()) {
	h.join(9)
	h.awaitPeers(1, 3, 4, 9)
	h.leave(9)
	h.awaitPeers(1, 3, 4)
	return h.relay.freeze()
}

// The connections stay open, so only pings show the outage.
func (s *scene) testPaused() {
	s.env = []string{"HTTP2_READ_IDLE_TIMEOUT_SECONDS=1", "HTTP2_PING_TIMEOUT_SECONDS=2"} // instead of 30 and 15
	s.during(func(a, b *host) {
		require.NoError(s, s.cluster.SignalAPIServer(syscall.SIGSTOP))
		both(a, b, readyDespite(unreachable))
		require.NoError(s, s.cluster.SignalAPIServer(syscall.SIGCONT))
		s.change()
	})
}

func (s *scene) testSlow() {
	s.during(func(a, b *host) {
		for _, h := range []*host{a, b} {
			h.relay.delay.Store(int64(400 * time.Millisecond))
			h.stop()
			h.start()
		}
		s.change()
	})
}

func (s *scene) testRightsWithdrawn() {
	s.during(func(a, b *host) {
		s.kubectl("delete", "clusterrolebinding", "cnikit")
		for _, h := range []*host{a, b} {
			next := time.Now()
			h.awaitStatus(func(st status) bool {
				if time.Now().After(next) { // the API server checks rights only at the start of a watch, by a cache
					h.relay.cut()
					next = next.Add(10 * time.Second)
				}
				return readyDespite("a ClusterRole with the verbs get, list and watch")(st)
			})
		}
		s.change()
		s.apply("cnikit.yaml")
	})
}

// The backup lacks Node 3. Agent b sleeps through the outage, so only the version shows the restore.
func (s *scene) testRestore() {
	s.env = []string{noPings}
	s.join(1, 2, 4)
	a, b := s.pair()
	defer a.talk(b)()
	backup := s.TempDir()
	require.NoError(s, s.cluster.BackUpStore(backup))
	for i := range 200 { // more versions than the API server makes by itself until the agents are back
		s.patch(of(i, `{"metadata": {"labels": {"round": "N"}}}`)[0])
	}
	s.join(3)
	wake := b.sleep()
	a.awaitPeers(2, 3, 4)

	require.NoError(s, s.cluster.RestoreStore(s.Context(), s.TempDir()))
	a.awaitStatus(readyDespite("rejects these credentials"))
	require.NoError(s, s.cluster.RestoreStore(s.Context(), backup))
	s.connect()
	wake()
	both(a, b, readyDespite(`lacks Node "node3"`))
	s.join(5)
	a.awaitPeers(2, 3, 4, 5)
	b.awaitPeers(1, 3, 4, 5)
	s.join(3)
	both(a, b, well)
	a.awaitPeers(2, 3, 4, 5)
}

func (s *scene) testCertificate() {
	s.during(func(a, b *host) {
		require.NoError(s, s.cluster.ChangeCertificate(s.Context()))
		s.connect()
		a.relay.cut()
		b.relay.cut()
		both(a, b, readyDespite("check that the CA belongs to this cluster"))
		s.change()
		a.write("ca.crt", s.cluster.Config().CAData)
		b.write("ca.crt", s.cluster.Config().CAData)
	})
}
