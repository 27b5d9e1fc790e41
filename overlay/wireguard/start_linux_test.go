package wireguard_test

import (
	"context"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/wireguard"
	"github.com/cnikit/cnikit/reconcile"
)

const guardTable = "inet cnikit_wireguard_cnikit"

// stopWithDevice stops the agent and deletes its device.
func (n *node) stopWithDevice() {
	n.stop()
	require.NoError(n.T, n.Conn.DelLink(n.Link(n.config.Device)))
}

// startAndStall starts an agent, and stalls the round that writes the device, after the peers and before the routes.
func (n *node) startAndStall(records []overlay.Node) {
	t := n.T
	backend, err := wireguard.New(n.config)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, backend.Close()) })

	stalled := make(chan struct{})
	store := batch.Store[string, string]{
		Read: func(context.Context) (map[string]string, error) { return nil, nil },
		Write: func(ctx context.Context, _ []reconcile.Write[string, string]) error {
			close(stalled)
			<-ctx.Done()
			return nil
		},
	}
	device := backend.Describe().Essential[:1]
	stall := batch.Table("stall", store, reconcile.TableOptions[string, string]{Phase: 3, After: device})
	stall.Replace(map[string]string{"key": "value"})

	agent, err := overlay.NewAgent(silent{}, backend, overlay.RunOptions{
		Tracker: overlay.TrackerOptions{Local: overlay.Local{NodeName: n.record.Name, Addresses: n.has}},
		Engine:  reconcile.Options{Targets: []reconcile.Target{stall}},
	})
	require.NoError(t, err)

	agent.Tracker.Replace(records)
	rig.Background(t, agent.Run)
	<-stalled
}

// After a reboot, the other nodes still send packets for the pods that the node had, and it has no route to these. If
// it has joined again as a new Node, those IPs may no longer be its own.
func TestPacketsForFormerPodsStayOnTheNodeAfterAReboot(t *testing.T) {
	otherCIDRs := []string{"10.1.9.0/24", "fd00:1:9::/64"}

	for name, rejoin := range map[string]func(*cluster, *node){
		"with the same Pod CIDRs": func(*cluster, *node) {},

		"with other Pod CIDRs in the pod ranges": func(_ *cluster, n *node) {
			n.record.PodCIDRs = otherCIDRs
		},

		"with its Pod CIDRs at another node": func(c *cluster, n *node) {
			c.add().record.PodCIDRs = n.record.PodCIDRs
			n.record.PodCIDRs = otherCIDRs
		},
	} {
		t.Run(name, func(t *testing.T) {
			c, a, b := pair(t)
			b.stopWithDevice()
			require.NoError(t, b.Conn.DelLink(b.Link("pod0")))
			require.NoError(t, nft.Flush(b.Conn.NS()))
			rejoin(c, b) // the agent of a does not learn of it

			w := &wiretap{t: t}
			w.listen(b, "eth0", &w.clear)
			w.send(a, b)

			b.startAndStall(c.records())
			w.listen(b, b.config.Device, &w.offered)
			w.linger()
			assert.Zero(t, w.clear.Load())
		})
	}
}

// Another backend carries the packets until the routes are written, even if a node joins at that moment.
func TestADeviceWithPeersTakesOverBeforeItsGuardDrops(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.base.ReceiveOnly = true
	a, b, late := c.add(), c.add(), c.add()
	c.start(a, b)
	b.stop()
	c.start(late)

	b.config.ReceiveOnly = false
	b.startAndStall(c.records())
	require.Len(t, b.device().Peers, 2)
	require.NotContains(t, b.Run("nft list table "+guardTable), "never in clear")
}

func TestANewAgentKeepsTheGuardWhenItAddsPeers(t *testing.T) {
	t.Parallel()
	c, _, b := pair(t)
	b.stopWithDevice()
	before := b.Run("nft list table " + guardTable)
	require.Contains(t, before, "never in clear")

	b.startAndStall(c.records())
	require.Len(t, b.device().Peers, 1)
	require.Equal(t, before, b.Run("nft list table "+guardTable))
}

func TestPeersWaitWhileTheGuardCannotBeWritten(t *testing.T) {
	t.Parallel()
	testenv.Since(t, 5, 13, "tables with an owner")
	c, a, b := pair(t)
	b.stopWithDevice()
	require.NoError(t, nft.Flush(b.Conn.NS()))

	// Only this process can change the table, which goes when the process ends.
	owner := b.Command(t.Context(), testenv.Tool(t, "nft"), "--interactive")
	input, err := owner.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, owner.Start())
	_, err = io.WriteString(input, "add table "+guardTable+" { flags owner; }\n")
	require.NoError(t, err)
	rig.Await(t, "the table exists", func() bool { return strings.Contains(b.Run("nft list tables"), guardTable) })

	b.run(reconcile.Options{})
	b.agent.Tracker.Replace(c.records())
	rig.Await(t, "the peers fail", func() bool {
		for _, target := range b.agent.Engine.Status().Targets {
			if target.Name == "wireguard peers" {
				return len(target.Failing) > 0
			}
		}
		return false
	})
	require.Empty(t, b.device().Peers)

	require.NoError(t, input.Close())
	require.NoError(t, owner.Wait())
	a.reaches(b)
}

func TestReceiveOnlyAddsPeersWithoutAGuard(t *testing.T) {
	t.Parallel()
	c, _, b := pair(t)
	b.stopWithDevice()
	require.NoError(t, nft.Flush(b.Conn.NS()))

	b.config.ReceiveOnly = true
	b.startAndStall(c.records())
	require.Len(t, b.device().Peers, 1)
	require.NotContains(t, b.Run("nft list tables"), guardTable)
}
