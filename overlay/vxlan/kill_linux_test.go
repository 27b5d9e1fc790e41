package vxlan_test

import (
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

// A transition is an apply of node 1. Node 2 is not affected by it.
type transition struct {
	name   string
	config vxlan.Config
	change func(*overlay.Topology)
}

var transitions = []transition{
	{"port", vxlan.Config{Port: 8472, MTU: 1300}, func(*overlay.Topology) {}},
	{"from nothing", vxlan.Config{}, func(*overlay.Topology) {}},
	{"peers", vxlan.Config{}, func(t *overlay.Topology) {
		t.Peers[1].MAC, t.Peers[1].Path, t.Peers[2] = overlay.TunnelMAC("recreated"), overlay.Direct, peerNumber(5)
	}},
}

func (k transition) topologies() (from, to overlay.Topology) {
	self := peerNumber(1)
	from = overlay.Topology{Self: &self, Peers: []overlay.Peer{peerNumber(2), peerNumber(3), peerNumber(4)}}
	self.Tunnel.Port, from.Peers[0].Tunnel.Port = 4789, 4789
	to = overlay.Topology{Self: &self, Peers: slices.Clone(from.Peers)}
	k.change(&to)
	return from, to
}

const victimVariable = "CNIKIT_TEST_VICTIM"

// A process is killed before its first write, then before its second, and so on until it survives.
func TestKillAtEveryOperation(t *testing.T) {
	if order := os.Getenv(victimVariable); order != "" {
		beVictim(t, order)
		return
	}
	stride := 12
	if testenv.Everything(t) {
		stride = 1
	}
	for number, k := range some(t, 1, transitions) {
		t.Run(k.name, func(t *testing.T) {
			f := newFabric(t, 2, filtered)
			f.start(vxlan.Config{})
			n := f.nodes[0]
			from, to := k.topologies()
			fresh := k.name == "from nothing"
			if !fresh && n.renamesLive() {
				defer echo(n, f.nodes[1])()
			}
			state := func() string { return n.state() + n.ports() + n.Run("nft list ruleset") }
			n.restart(k.config, to)
			want, step := state(), 0
			for killed := true; killed; {
				n.restart(vxlan.Config{}, from)
				n.stop()
				if fresh {
					require.NoError(t, n.whole.Cleanup(t.Context()))
				}
				step += stride
				killed = n.runVictim(number, step)
				n.restart(k.config, to)
				require.Equal(t, want, state(), "killed at step %d", step)
				allReach(f.nodes...)
			}
			require.Greater(t, step, 20)
			t.Logf("%d kills", step/stride-1)
		})
	}
}

func (n *node) runVictim(transition, step int) (killed bool) {
	victim := exec.CommandContext(n.T.Context(), os.Args[0], "-test.run=^TestKillAtEveryOperation$", "-test.timeout=2m")
	victim.Env = append(os.Environ(), fmt.Sprintf("%s=%d %d %s", victimVariable, transition, step, n.Path()),
		"GORACE=atexit_sleep_ms=0")
	out, err := victim.CombinedOutput()
	if err != nil {
		require.EqualError(n.T, err, "signal: killed", "%s", out)
	}
	return err != nil
}

// beVictim counts each write of the backend as a step, and each target that converges, which separates the
// filter's transactions.
func beVictim(t *testing.T, order string) {
	var number, steps int
	var path string
	_, err := fmt.Sscan(order, &number, &steps, &path)
	require.NoError(t, err)
	step := func() {
		steps--
		if steps == 0 {
			_ = unix.Kill(os.Getpid(), unix.SIGKILL)
			select {}
		}
	}
	log := slog.New(slog.NewTextHandler(onLine(step), &slog.HandlerOptions{Level: slog.LevelDebug}))
	ns, err := cnitest.OpenNamespace(path)
	require.NoError(t, err)
	n := &node{Host: rig.HostOf(t, ns), filtered: true, options: reconcile.Options{Log: log}}
	n.prepare(transitions[number].config)
	require.NoError(t, n.backend.BeforeWrites(step))
	_, to := transitions[number].topologies()
	require.NoError(t, n.whole.SetTopology(to))
	n.launch()
	n.settled()
}

type onLine func()

func (f onLine) Write(line []byte) (int, error) { f(); return len(line), nil }
