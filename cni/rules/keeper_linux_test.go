package rules_test

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/rules"
	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

func TestRulesReturn(t *testing.T) {
	forEachKind(t, func(t *testing.T, n *node) {
		n.keep()
		p := n.attach("a", 8080)
		p.serve(80)
		n.world.serve(123)
		for _, damage := range []string{
			"flush ruleset",
			"flush ruleset",
			"flush table inet cnikit_hostports",
			"flush map inet cnikit_hostports ports4",
			"flush map inet cnikit_hostports claims_ports6",
			"flush chain inet cnikit_hostports answers4",
			"flush set inet cnikit_masquerade sources4",
		} {
			n.nft(damage)
			rig.Retry(t, "CHECK passes after "+damage, func() error { return n.check(p) })
		}
		n.nft("add table inet cnikit_hostports { flags dormant; }")
		n.world.answers("192.0.2.9", 0, "192.0.2.1:8080")
		p.answers("192.0.2.1", 0, "192.0.2.9:123")
	})
}

// The tables come and go between two polls of the watchers, unless the machine is slow.
func TestFlushRightAfterTheFirstContainer(t *testing.T) {
	forEachKind(t, func(t *testing.T, n *node) {
		n.keep()
		wait.Tick(t.Context(), 200*time.Millisecond)
		time.Sleep(20 * time.Millisecond) // just after a poll
		p := n.attach("a", 8080)
		n.nft("flush ruleset")
		rig.Retry(t, "CHECK passes", func() error { return n.check(p) })
	})
}

// The firewall is reloaded while the agent is down, and containers come and go before it returns.
func TestChangesWithoutTheKeeper(t *testing.T) {
	testenv.Long(t)
	forEachKind(t, func(t *testing.T, n *node) {
		a, deleted, dead := n.attach("a", 8080), n.attach("deleted", 8081), n.attach("dead", 8082)
		a.serve(80)
		n.world.serve(123)
		n.load("table ip host { chain c { type nat hook postrouting priority 0; ct mark 1 masquerade; }; }")
		require.ErrorContains(t, n.check(a), "firewall reload")
		require.Empty(t, n.world.ask(5000, "192.0.2.1:8080"))
		require.Empty(t, a.ask(123, "192.0.2.9:123"))
		require.NoError(t, n.call("portmap", cni.CommandDel, deleted))
		n.kill(dead)
		b := n.attach("b", 8083)

		n.keep()
		require.NoError(t, n.check(a))
		require.NoError(t, n.check(b))
		require.NotRegexp(t, "8081|8082|dead", n.saved())
		n.world.answers("192.0.2.9", 5000, "192.0.2.1:8080") // both flows began without the rules
		a.answers("192.0.2.1", 123, "192.0.2.9:123")
	})
}

func TestPortsOfADeadContainerBecomeFree(t *testing.T) {
	n := newNode(t, "bridge")
	p := n.attach("a", 8080)
	n.attach("b") // keeps the bridge's carrier
	n.keep()
	n.kill(p)
	rig.Await(t, "the port is free", func() bool { return !strings.Contains(n.saved(), "8080") })
}

// The keeper looks at the worst moments: within a DEL of portmap, and between the deletion of a link and of its rules.
func TestDeletedContainersAreNotDrift(t *testing.T) {
	forEachKind(t, func(t *testing.T, n *node) {
		n.attach("stays", 8080)
		deleted, dead := n.attach("deleted", 8081), n.attach("dead", 8082)
		keeper := n.newKeeper()
		engine, _ := rig.Start(t, reconcile.Options{Targets: []reconcile.Target{keeper.Target()}}, keeper.Watch)
		repairs := func() uint64 { return rig.Repairs(t, engine) }
		require.Zero(t, repairs())

		locks := 0
		lock := func() (unlock func(), err error) {
			locks++
			if locks == 2 { // only the UDP tombstones are left
				require.Zero(t, repairs())
				require.NoFileExists(t, n.config.Dir+"/cnikit_hostports@pods:deleted:eth0")
			}
			return n.lock()
		}
		n.In(func() error {
			ports, err := nat.OpenPortMap()
			require.NoError(t, err)
			defer ports.Close()

			ports.KeepRecords(n.config.Dir)
			owner := nat.Owner{Network: "pods", ContainerID: deleted.id, IfName: "eth0"}
			return ports.Change(lock, func() error { return ports.DeleteOwn(owner) })
		})
		require.Equal(t, 2, locks)

		n.kill(dead)
		rig.Await(t, "the dead container's rules are gone", func() bool {
			return repairs() > 0 || !strings.Contains(n.saved(), "dead")
		})
		require.Zero(t, repairs())
		require.NotRegexp(t, "8081|dead", n.saved())

		n.nft("flush map inet cnikit_hostports claims_ports4")
		require.EqualValues(t, 1, repairs())
	})
}

func TestContainersOfEarlierReleasesAreRecorded(t *testing.T) {
	forEachKind(t, func(t *testing.T, n *node) {
		delete(n.keys, "rulesDir")
		p := n.attach("a", 8080)
		n.keep()()
		n.load("")
		stop := n.keep()
		require.NoError(t, n.check(p))
		stop()

		require.NoError(t, n.call("portmap", cni.CommandDel, p))
		require.NoError(t, n.call(n.kind, cni.CommandDel, p))
		n.keep()
		require.NotContains(t, n.saved(), "pods:a:")
		left, err := os.ReadDir(n.config.Dir)
		require.NoError(t, err)
		require.Empty(t, left)
	})
}

// No agent can record the rules on a full disk either, so a flush would lose them for good.
func TestAddFailsWithoutRoomForTheRecord(t *testing.T) {
	if !testenv.OwnMounts(t) {
		return
	}
	for _, kind := range []string{"bridge", "ptp"} {
		n := newNode(t, kind)
		n.attach("first", 8080)
		withoutPorts, before := n.attach("second"), n.content()

		require.NoError(t, unix.Mount("tmpfs", n.config.Dir, "tmpfs", 0, "nr_inodes=1"))
		withoutPorts.keys["runtimeConfig"] = json.RawMessage(`{"portMappings": [{"hostPort": 81, "containerPort": 80}]}`)
		require.ErrorIs(t, n.call("portmap", cni.CommandAdd, withoutPorts), unix.ENOSPC)

		third := &pod{space: newSpace(t), id: "third", keys: n.keys}
		third.netns = third.Path()
		require.ErrorIs(t, n.call(kind, cni.CommandAdd, third), unix.ENOSPC)
		require.Equal(t, before, n.content())

		require.NoError(t, unix.Mount("", n.config.Dir, "", unix.MS_REMOUNT|unix.MS_RDONLY, ""))
		require.NoError(t, n.call(kind, cni.CommandAdd, third), "a wrong rulesDir must not stop all pods")
		require.NoError(t, unix.Unmount(n.config.Dir, 0))
	}
}

// The failure keeps its text, because the agent would log each new one as a new fault.
func TestRecordsAreWrittenWhenTheDiskWorksAgain(t *testing.T) {
	if !testenv.OwnMounts(t) {
		return
	}
	n := newNode(t, "bridge")
	for i, id := range []string{"a", "b", "c"} {
		n.attach(id, 8080+i)
	}
	require.NoError(t, unix.Mount("tmpfs", n.config.Dir, "tmpfs", unix.MS_RDONLY, ""))
	t.Cleanup(func() { require.NoError(t, unix.Unmount(n.config.Dir, 0)) })

	var failedRounds atomic.Int32
	keeper := n.newKeeper()
	texts := map[string]bool{}
	engine, stop := rig.Start(t, reconcile.Options{
		Targets: []reconcile.Target{keeper.Target()}, BackoffMin: time.Millisecond, BackoffMax: time.Millisecond,
		OnRound: func(r reconcile.Round) {
			for _, e := range r.Failed {
				if e.Key == nat.PortsTable && failedRounds.Add(1) <= 10 { // later ones may overlap the remount
					texts[e.Error()] = true
				}
			}
		},
	}, keeper.Watch)
	require.Eventually(t, func() bool { return failedRounds.Load() >= 10 }, time.Minute, time.Millisecond)

	require.NoError(t, unix.Mount("", n.config.Dir, "", unix.MS_REMOUNT, ""))
	require.Eventually(t, func() bool { return engine.Status().Targets[0].Converged }, time.Minute, time.Millisecond)
	stop()

	require.Len(t, texts, 1)
	records, err := filepath.Glob(filepath.Join(n.config.Dir, nat.PortsTable+"@*"))
	require.NoError(t, err)
	require.Len(t, records, 3)
}

func TestOpenLoopbackGetsItsGuardBack(t *testing.T) {
	n := newNode(t, "bridge")
	n.kill(n.attach("a", 8080))
	n.load("")
	n.keep()
	require.Contains(t, n.nft("list chain inet cnikit_hostports input"), "127.0.0.0/8")
	require.NotContains(t, n.saved(), "8080")
}

func TestIdleKeeperCreatesNothing(t *testing.T) {
	n := newNode(t, "bridge")
	n.keep()
	require.Empty(t, n.saved())
	require.NoDirExists(t, n.config.Dir)
}

func TestRulesOfOthersStay(t *testing.T) {
	forEachKind(t, func(t *testing.T, n *node) {
		delete(n.keys, "rulesDir")
		n.keys["ipMasq"], n.keys["macspoofchk"] = false, false
		unmarked := n.attach("unmarked", 8080)
		require.NoError(t, n.Conn.SetAlias(n.Link(netif.HostName("unmarked", "eth0")), "")) // as after a reference plugin
		n.keys["name"], n.keys["bridge"] = "other", "cni0"
		n.keys["ipam"] = map[string]any{
			"type": "cnikit-ipam", "dataDir": t.TempDir(), "subnet": "10.1.0.0/24", "rangeStart": "10.1.0.9",
		}
		n.kill(n.attach("elsewhere", 8081))
		before := n.content()
		n.keep()()
		require.Equal(t, before, n.content())

		n.kill(unmarked)
		n.keep()
		require.NotContains(t, n.saved(), "8080")
		require.Contains(t, n.saved(), "8081")
	})
}

func TestDamagedRecordIsReplaced(t *testing.T) {
	n := newNode(t, "bridge")
	p := n.attach("a", 8080)
	for _, content := range []string{
		"", `{"version": 1, "elements": [{"set": "claims_ports4", "key": "AA==", "end": "AA=="}]}`,
	} {
		require.NoError(t, os.WriteFile(n.config.Dir+"/cnikit_hostports@pods:a:eth0", []byte(content), 0o600))
		n.keep()()
		n.load("")
		n.keep()()
		require.NoError(t, n.check(p))
	}
}

func TestCleanup(t *testing.T) {
	forEachKind(t, func(t *testing.T, n *node) {
		n.kill(n.attach("a", 8080))
		n.keys["name"], n.keys["rulesDir"] = "other", ""
		n.keys["ipam"] = map[string]any{
			"type": "cnikit-ipam", "dataDir": t.TempDir(), "subnet": "10.1.0.0/24", "rangeStart": "10.1.0.9",
		}
		other := n.attach("b", 8081)
		keeper := n.newKeeper()
		for range 2 {
			require.NoError(t, keeper.Cleanup(t.Context()))
		}
		require.NotContains(t, n.saved(), "pods:")
		require.NoDirExists(t, n.config.Dir)
		require.NoError(t, n.check(other))
	})
}

func TestInvalidConfig(t *testing.T) {
	for key, c := range map[string]rules.Config{"network": {Dir: "/run/rules"}, "dir": {Network: "pods", Dir: "rules"}} {
		_, err := rules.NewKeeper(c)
		require.True(t, strings.HasPrefix(err.Error(), key), err)
	}
}
