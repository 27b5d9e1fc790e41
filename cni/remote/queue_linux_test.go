package remote_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestQueuedDELsRunOnceInOrderBeforeADD(t *testing.T) {
	c, r := newClient(t), &recorder{}
	for _, members := range [][]string{
		{`"n":3`}, {`"n":2`, withResult}, {`"n":1`}, {`"n":3`, withResult}, {`"n":2`}, {`"n":1`},
	} {
		require.NoError(t, call(t, c.Handler(), del, "a", members...))
	}
	require.Len(t, queued(c), 3, "one for each plugin of the list")
	added := background(func() error { return call(t, c.Handler(), add, "b") })
	start(t, c, server.Server{Plugin: r, ReplayTime: patience})
	require.NoError(t, <-added)
	require.Equal(t, []string{"DEL a", "DEL a", "DEL a", "ADD b"}, r.calls())
	for i, members := range [][]string{{`"n":3`, withResult}, {`"n":2`, withResult}, {`"n":1`}} {
		require.Equal(t, invocation(del, "a", members...).Config, r.invocations()[i].Config)
	}
	require.Empty(t, queued(c))
}

// A plugin replaces a queued DEL by one with a prevResult while the agent runs the first.
func TestDELThatIsReplacedDuringReplayRuns(t *testing.T) {
	c := newClient(t)
	r, release := hanging(t, del, "a")
	require.NoError(t, call(t, c.Handler(), del, "a"))
	start(t, c, server.Server{Plugin: r})
	r.await(t, "DEL a")
	inv := invocation(del, "a", withResult)
	ended, cancel := context.WithCancel(t.Context())
	cancel() // the plugin queues its DEL at once
	_, err := c.Handler().Handle(ended, inv)
	require.NoError(t, err)
	release()
	require.NoError(t, call(t, c.Handler(), add, "a"))
	require.Equal(t, []string{"DEL a", "DEL a", "ADD a"}, r.calls())
	require.Equal(t, inv.Config, r.invocations()[1].Config)
	require.Empty(t, queued(c))
}

func TestFullQueue(t *testing.T) {
	c := newClient(t)
	c.QueueLimit = 3
	var plugins []<-chan error
	for i := range 8 {
		plugins = append(plugins, background(func() error { return call(t, c.Handler(), del, fmt.Sprint(i)) }))
	}
	var accepted []string
	for i, plugin := range plugins {
		if err := <-plugin; err != nil {
			requireCode(t, err, 11, "is full with 3 DELs")
		} else {
			accepted = append(accepted, fmt.Sprint(i))
		}
	}
	require.Len(t, accepted, 3)
	require.NoError(t, call(t, c.Handler(), del, accepted[0], withResult), "a repetition does not need room")
	require.Len(t, queued(c), 3)
}

func TestFullDisk(t *testing.T) {
	if !testenv.OwnMounts(t) {
		return
	}
	c, dir := newClient(t), t.TempDir()
	require.NoError(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "nr_blocks=1,mode=0700"))
	defer func() { require.NoError(t, syscall.Unmount(dir, syscall.MNT_DETACH)) }()
	c.Socket = filepath.Join(dir, "agent.sock")
	require.NoError(t, call(t, c.Handler(), del, "a"))
	requireCode(t, call(t, c.Handler(), del, "b"), 5, "no space left")
	require.Len(t, queued(c), 1)
}

func TestReplayTimeIsBounded(t *testing.T) {
	c := newClient(t)
	r, release := hanging(t, del, "slow")
	require.NoError(t, call(t, c.Handler(), del, "slow"))
	require.NoError(t, call(t, c.Handler(), del, "a"))
	start(t, c, server.Server{Plugin: r, ReplayTime: brief})
	r.await(t, "DEL a")
	r.await(t, "DEL slow")
	require.NoError(t, call(t, c.Handler(), add, "b"))
	requireCode(t, call(t, hasty(c).Handler(), add, "slow"), 11, "the node agent")
	require.NotContains(t, r.calls(), "ADD slow")
	release()
	require.NoError(t, call(t, c.Handler(), add, "slow"))
	require.Len(t, r.calls(), 4)
}

func TestFailedReplayIsRepeatedAndPrecedesADD(t *testing.T) {
	t.Parallel()
	var repaired atomic.Bool
	c, r := newClient(t), &recorder{then: func(_ context.Context, inv cni.Invocation) error {
		if inv.ContainerID == "unknown" {
			return cni.Errorf(cni.CodeUnknownContainer, "nothing to do")
		}
		if !repaired.Load() {
			return errors.New("the database is down")
		}
		return nil
	}}
	for _, container := range []string{"a", "b", "unknown"} {
		require.NoError(t, call(t, c.Handler(), del, container))
	}
	start(t, c, server.Server{Plugin: r, ReplayTime: patience})
	requireCode(t, call(t, c.Handler(), add, "a"), 11, "the database is down; to stop retrying, remove "+c.Socket)
	require.Len(t, queued(c), 2)
	repaired.Store(true)
	require.NoError(t, call(t, c.Handler(), add, "a"))
	added := len(r.calls())
	await(t, func() bool { return queued(c) == nil })
	require.NotContains(t, r.calls()[added:], "DEL a")
}

func TestDamagedAndForeignFilesInQueue(t *testing.T) {
	c, r := newClient(t), &recorder{}
	require.NoError(t, call(t, c.Handler(), del, "a"))
	damaged := queued(c)[0]
	require.NoError(t, os.Truncate(damaged, 20))
	foreign, staged := filepath.Join(filepath.Dir(damaged), "z.future"), filepath.Join(filepath.Dir(damaged), "1.tmp")
	require.NoError(t, errors.Join(os.WriteFile(foreign, nil, 0o600), os.WriteFile(staged, nil, 0o600)))
	start(t, c, server.Server{Plugin: r})
	require.NoError(t, call(t, c.Handler(), add, "a"))
	require.Equal(t, []string{damaged + ".damaged", foreign}, queued(c))
	require.Equal(t, []string{"ADD a"}, r.calls())
}

func TestDELWaitsForAgentWithItsService(t *testing.T) {
	c, r := newClient(t), &recorder{}
	stop := start(t, c, server.Server{Plugin: &recorder{}})
	requireCode(t, call(t, c.IPAM(), add, "a"), 7, "does not provide the service /v1/ipam")
	requireCode(t, call(t, c.IPAM(), status, ""), 50, "does not provide the service")
	require.NoError(t, call(t, c.IPAM(), del, "a"))
	require.NoError(t, call(t, c.Handler(), add, "a"))
	stop()
	start(t, c, server.Server{IPAM: r})
	r.await(t, "DEL a")
}

func TestQueuedDELSparesNewNamespaceAtItsPath(t *testing.T) {
	testenv.Root(t)
	c, r, dir := newClient(t), &recorder{}, t.TempDir()
	create := func(name string) *cnitest.Namespace {
		ns, err := cnitest.CreateNamespace(dir, name)
		require.NoError(t, err)
		t.Cleanup(func() { _ = ns.Remove() })
		return ns
	}
	kept, recycled := create("kept"), create("recycled")
	for _, ns := range []*cnitest.Namespace{kept, recycled} {
		inv := invocation(del, ns.Name())
		inv.NetNS = ns.Path()
		_, err := c.Handler().Handle(t.Context(), inv)
		require.NoError(t, err)
	}
	require.NoError(t, recycled.Remove())
	time.Sleep(brief) // lets the kernel free the inode number, which is the harder case
	create("recycled")
	start(t, c, server.Server{Plugin: r})
	await(t, func() bool { return queued(c) == nil })
	got := map[string]string{}
	for _, inv := range r.invocations() {
		got[inv.ContainerID] = inv.NetNS
	}
	require.Equal(t, map[string]string{"kept": kept.Path(), "recycled": ""}, got)
}
