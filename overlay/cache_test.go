package overlay_test

import (
	"bytes"
	"context"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

// cached is a node whose agents share a cache and a data path. The test is their source.
type cached struct {
	overlay.CacheOptions
	t      *testing.T
	routes *reconciletest.Fake[string, string]
	errs   []error
	policy overlay.Policy
	wrap   func(overlay.Backend) overlay.Backend // may be nil
}

func withCache(t *testing.T, test func(*testing.T, *cached)) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(day(20)))
		c := &cached{t: t, routes: reconciletest.NewFake[string, string](nil)}
		c.Path, c.Tunnel, c.Grace = filepath.Join(t.TempDir(), "new", "topology"), overlay.Parameters{Port: 1}, time.Minute
		c.OnError = func(err error) { c.errs = append(c.errs, err) }
		c.run(list(good()...))
		test(t, c)
	})
}

// run runs an agent for a second, and for a second after each step. It returns the last topology.
func (c *cached) run(steps ...func(*overlay.Tracker)) overlay.Topology {
	var backend overlay.Backend = hosts{reconcile.NewTable("routes", c.routes, reconcile.TableOptions[string, string]{})}
	if c.wrap != nil {
		backend = c.wrap(backend)
	}
	a, err := overlay.NewAgent(nil, backend,
		overlay.RunOptions{Tracker: overlay.TrackerOptions{Local: onA, Policy: c.policy}, Cache: c.CacheOptions})
	require.NoError(c.t, err)
	ctx, cancel := context.WithCancel(c.t.Context())
	ended := make(chan error)
	go func() { ended <- a.Run(ctx) }()
	defer func() {
		cancel()
		require.NoError(c.t, <-ended)
	}()
	time.Sleep(time.Second)
	for _, step := range steps {
		step(a.Tracker)
		time.Sleep(time.Second)
	}
	top, _ := a.Tracker.Topology()
	return top
}

func (c *cached) file() []byte {
	data, err := os.ReadFile(c.Path)
	require.NoError(c.t, err)
	return data
}

func list(nodes ...overlay.Node) func(*overlay.Tracker) {
	return func(tr *overlay.Tracker) { tr.Replace(nodes) }
}

func pause(d time.Duration) func(*overlay.Tracker) { return func(*overlay.Tracker) { time.Sleep(d) } }

func TestCacheIsProgrammedWithoutDeletes(t *testing.T) {
	withCache(t, func(t *testing.T, c *cached) {
		info, err := os.Stat(c.Path)
		require.NoError(t, err)
		require.True(t, info.Mode() == 0o600 || runtime.GOOS == "windows", info.Mode())
		stored := c.file()
		c.routes.Remove("10.1.2.0/24")
		c.routes.Put("newer", "than the cache")
		require.Equal(t, []string{overlay.Stale}, kinds(c.run(pause(time.Hour))))
		require.Len(t, c.routes.Vals(), 5)
		require.Equal(t, []string{overlay.NotHere, overlay.Stale}, kinds(c.run(list())), "an empty list is deferred")
		require.Equal(t, stored, c.file(), "stale nodes do not become younger")

		require.Empty(t, c.run(list(good()...)).Problems)
		require.Len(t, c.routes.Vals(), 4)
		require.Empty(t, c.errs)
		require.NoError(t, overlay.RemoveCache(c.Path))
		require.Nil(t, c.run().Self)
	})
}

func TestCacheClosesGapsOfTheFirstList(t *testing.T) {
	withCache(t, func(t *testing.T, c *cached) {
		require.Equal(t, "b", names(c.run(list(good()[0], at(good()[1])))))
		ipv6 := list(at(good()[0], "2001:db8::1"), at(good()[1], "2001:db8::2"))
		require.True(t, c.run(ipv6).Self.Underlay.Is4(), "a restart does not change the family of the tunnel")
		c.policy.Address = &overlay.AddressPolicy{Family: overlay.PreferIPv6}
		moved := c.run(ipv6)
		require.True(t, moved.Self.Underlay.Is6())
		require.Empty(t, moved.Problems)
	})
}

func TestStoredAddressesYieldToHostAndSource(t *testing.T) {
	withCache(t, func(t *testing.T, c *cached) {
		host := func(tr *overlay.Tracker) {
			tr.SetLocal(overlay.Local{NodeName: "a", Underlay: prefixes("2001:db8::1/64")})
		}
		moved := c.run(host, list(at(good()[0], "2001:db8::1"), at(good()[1], "2001:db8::2")))
		require.Equal(t, "b", names(moved))
		require.Empty(t, moved.Problems)
		require.Equal(t, peersOf(moved), peersOf(c.run()), "the file has the new addresses")
	})
}

func TestCacheAges(t *testing.T) {
	withCache(t, func(t *testing.T, c *cached) {
		c.MaxAge = 2 * time.Minute
		c.run(list(good()...), pause(3*time.Minute))
		require.NotNil(t, c.run().Self, "unchanged nodes do not age while the source works")
		c.SourceDown = func() bool { return true }
		c.run(list(good()...), pause(3*time.Minute))
		require.Nil(t, c.run().Self)
		require.ErrorContains(t, c.errs[0], "old, more than 2m0s")
	})
}

func TestCacheFormat(t *testing.T) {
	const first = `{"version":1,"node":"a","time":"2025-01-01T00:00:00Z","nodes":{` +
		`"a":[{"uid":"a","podCIDRs":["10.1.1.0/24"],"addresses":["192.0.2.1"]}],` +
		`"b":[{"uid":"b","podCIDRs":["10.1.2.0/24"],"addresses":["192.0.2.2"],"tunnel":"vni=7"}]}}`
	line := func(text string) string { return fmt.Sprintf("%08x %s\n", crc32.ChecksumIEEE([]byte(text)), text) }
	second := line(`{"version":1,"node":"a","time":"2025-01-02T00:00:00Z","nodes":{"b":null}}`)
	withCache(t, func(t *testing.T, c *cached) {
		for _, tc := range []struct{ content, peers, err string }{
			{line(first), "b", ""},
			{line(strings.Replace(first, `"uid":"b"`, `"uid":"b","later":{"a":"1"}`, 1)), "b", ""},
			{line(first) + second, "", ""},
			{line(first) + second[:30], "b", ""},
			{line(first) + second[1:] + second, "", "line 2: the checksum is wrong"},
			{strings.Replace(line(first), "2.2", "2.3", 1), "", "line 1: the checksum is wrong"},
			{"", "", "line 1"},
			{line(`{"version":2,"nodes":[]}`), "", "version 2 is not known"},
			{line(`{"version":1,"node":"x"}`), "", `belongs to node "x"`},
		} {
			c.errs = nil
			require.NoError(t, os.WriteFile(c.Path, []byte(tc.content), 0o600))
			got := c.run()
			require.Equal(t, tc.peers, names(got))
			require.Equal(t, tc.err == "", got.Self != nil)
			require.Contains(t, fmt.Sprint(c.errs), tc.err)
		}
		c.run(list(good()...))
		require.NoError(t, c.errs[len(c.errs)-1])
		require.Equal(t, "b c", names(c.run()))
	})
}

func TestCacheKeepsValidData(t *testing.T) {
	withCache(t, func(t *testing.T, c *cached) {
		require.NotContains(t, string(c.file()), `"data"`)
		nodes := good()
		nodes[0].Data = map[string]string{"key": "own"}
		nodes[1].Data = map[string]string{"key": "b", "binary": "\xff", "long": strings.Repeat("x", 100_000)}
		nodes[2].Data = map[string]string{"key": "c", "removed": "soon"}
		c.run(list(nodes...), func(tr *overlay.Tracker) {
			delete(nodes[2].Data, "removed")
			tr.Upsert(nodes[2])
		})
		require.Contains(t, string(c.file()), `"removed"`, "the change is a further line")
		require.Less(t, len(c.file()), 2000)

		stored := c.run()
		require.Equal(t, []string{overlay.Stale}, kinds(stored))
		require.Equal(t, map[string]string{"key": "own"}, stored.Self.Data)
		require.Equal(t, map[string]string{"key": "b"}, stored.Peers[0].Data)
		require.Equal(t, map[string]string{"key": "c"}, stored.Peers[1].Data)
		require.Nil(t, c.run(list(good()...)).Peers[0].Data, "stored data do not return after their removal")
	})
}

func TestCacheAppendsChangesAndStaysSmall(t *testing.T) {
	withCache(t, func(t *testing.T, c *cached) {
		c.run(list(good()...), func(tr *overlay.Tracker) { tr.Delete("c") }, func(tr *overlay.Tracker) {
			require.True(t, bytes.HasSuffix(c.file(), []byte(`"nodes":{"c":null}}`+"\n")), "%s", c.file())
			for i := range 10 {
				tr.Upsert(at(good()[1], "192.0.2.2", strings.Repeat("x", 20_000+i)))
				time.Sleep(time.Second)
			}
			require.Less(t, len(c.file()), 150_000)
			require.NoError(t, os.RemoveAll(filepath.Dir(c.Path)))
		})
		require.Equal(t, "b", names(c.run()), "a removed file is written again")
	})
}

func TestCacheCatchesUpWithoutAChange(t *testing.T) {
	withCache(t, func(t *testing.T, c *cached) {
		c.run(list(good()...), func(tr *overlay.Tracker) {
			require.NoError(t, os.Rename(c.Path, c.Path+".outdated"))
			require.NoError(t, os.Mkdir(c.Path, 0o700)) // fails each write
			tr.Delete("c")
		}, func(*overlay.Tracker) {
			require.NoError(t, os.Remove(c.Path))
			require.NoError(t, os.Rename(c.Path+".outdated", c.Path))
		}, pause(time.Minute))

		require.Len(t, c.errs, 2)
		require.NoError(t, c.errs[1])
		require.Equal(t, "b", names(c.run()))
	})
}

func TestCacheGathersChangesAfterAWrite(t *testing.T) {
	withCache(t, func(t *testing.T, c *cached) {
		linesAfter := func(d time.Duration) int {
			time.Sleep(d)
			synctest.Wait()
			return bytes.Count(c.file(), []byte("\n"))
		}
		c.run(list(good()...), func(tr *overlay.Tracker) {
			tr.Delete("c")
			require.Equal(t, 2, linesAfter(0), "a single change is written at once")
			tr.Upsert(good()[2])
			require.Equal(t, 2, linesAfter(100*time.Millisecond))
			tr.Delete("b")
			require.Equal(t, 2, linesAfter(99*time.Millisecond))
			require.Equal(t, 3, linesAfter(time.Millisecond))
			require.Equal(t, 3, linesAfter(time.Second))
		})
		require.Equal(t, "c", names(c.run()))
	})
}

func TestSilentNodesKeepTheFormerParametersForTheGrace(t *testing.T) {
	withCache(t, func(t *testing.T, c *cached) {
		nodes := append(good(), node("new", 25, "192.0.2.9", "10.1.9.0/24"))
		nodes[2].Tunnel = "port=7"
		ports := func(own int, wait time.Duration) (ports []int) {
			c.Tunnel.Port = own
			top := c.run(list(nodes...), pause(wait))
			for _, p := range append([]overlay.Peer{*top.Self}, top.Peers...) {
				ports = append(ports, p.Tunnel.Port)
			}
			return ports
		}
		require.Equal(t, []int{1, 1, 7, 0}, ports(2, 0))
		require.Equal(t, []int{1, 1, 7, 0}, ports(2, 0), "after a restart")
		require.Equal(t, []int{2, 0, 7, 0}, ports(1, 0), "after a rollback")
		require.Equal(t, []int{1, 0, 7, 0}, ports(2, c.Grace), "after the grace")
		require.Equal(t, []int{1, 0, 7, 0}, ports(2, 0), "after another restart")
		require.Equal(t, []int{0, 0, 7, 0}, ports(2, c.Grace), "after twice the grace")
		time.Sleep(2 * c.Grace)
		require.Equal(t, []int{0, 0, 7, 0}, ports(3, 0), "on a node that was off during the change")
	})
}

func TestSkippedPodCIDRsAreNeitherMissedNorRestored(t *testing.T) {
	withCache(t, func(t *testing.T, c *cached) {
		c.policy.SkipPodCIDRs = true
		requireWhole := func(top overlay.Topology) {
			require.NotNil(t, top.Self)
			require.Len(t, top.Peers, len(good())-1)
			for _, p := range append(top.Peers, *top.Self) {
				require.Empty(t, p.PodCIDRs)
			}
		}
		requireWhole(c.run())

		nodes := good()
		for i := range nodes {
			nodes[i].PodCIDRs = nil
		}
		top := c.run(list(nodes...))
		requireWhole(top)
		require.Empty(t, top.Problems, "losing them is no gap")

		requireWhole(c.run())
	})
}
