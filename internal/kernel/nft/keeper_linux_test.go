package nft

import (
	"context"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Each keeper repairs its table after each report, as an agent does.
func TestKeepersRepairWithAndWithoutASharedPoller(t *testing.T) {
	testenv.NetAdmin(t)
	path := filepath.Join(t.TempDir(), "ns")
	ns, err := netns.Create(path)
	require.NoError(t, err)
	t.Cleanup(func() {
		_ = ns.Close()
		_ = netns.Remove(path)
	})
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	var shared context.Context
	var poller *Poller
	require.NoError(t, ns.Do(func() error {
		shared, poller = SharePoller(t.Context())
		return nil
	}))
	running.Go(func() { _ = poller.Run(shared) })

	want := Table{Active: true, Sets: map[string]Set{"s": addresses(3)}}
	var keepers []*Keeper
	for name, ctx := range map[string]context.Context{"one": shared, "two": shared, "alone": t.Context()} {
		k := NewKeeper(path, unix.NFPROTO_INET, name)
		keepers = append(keepers, k)
		outdated := Table{Active: true, Sets: map[string]Set{"s": addresses(2)}}
		repair := func() { _ = k.Do(func(c *Conn) error { return c.Repair(outdated, want) }) }
		running.Go(func() { _ = k.Watch(ctx, repair) })
	}
	for range 3 {
		for _, k := range keepers {
			require.Eventually(t, func() bool {
				var have Table
				_ = k.Do(func(c *Conn) (err error) {
					have, err = c.Read()
					return err
				})
				return have.Equal(want)
			}, time.Minute, 10*time.Millisecond, k.name)
		}
		require.NoError(t, Flush(ns))
	}
	poller.mu.Lock()
	defer poller.mu.Unlock()
	require.Len(t, poller.watchers, 2)
}
