package overlay_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
)

// able replaces the description of a backend.
type able struct {
	overlay.Backend
	description overlay.Description
}

func (a able) Describe() overlay.Description { return a.description }

func tunnelAt(port, vni int) overlay.Description {
	return overlay.Description{Packets: overlay.Packets{Port: port, VNI: vni}}
}

func TestDescribeAcceptsNoBackend(t *testing.T) {
	d, ok := overlay.Describe(able{description: tunnelAt(1, 2)})
	require.True(t, ok)
	require.Equal(t, tunnelAt(1, 2), d)

	d, ok = overlay.Describe(nil)
	require.False(t, ok)
	require.Zero(t, d)
}

func TestAWrappedBackendIsStillCompared(t *testing.T) {
	contradictsB := overlay.Description{
		Contradicted: func(context.Context, overlay.Topology) ([]string, error) { return []string{"b"}, nil },
	}

	withCache(t, func(t *testing.T, c *cached) {
		c.wrap = func(b overlay.Backend) overlay.Backend {
			return struct{ overlay.Backend }{able{Backend: b, description: contradictsB}}
		}
		require.Equal(t, "c", names(c.run()))
	})
}

func TestATunnelThatContradictsTheBackendIsRefused(t *testing.T) {
	for tunnel, want := range map[overlay.Parameters]string{
		{}:                                 "",
		{Port: 4789}:                       "",
		{Port: 4789, VNI: 5000, MTU: 1450}: "",
		{Port: 8472}:                       `Tunnel "port=8472": backend hosts has "port=4789,vni=5000"`,
		{Port: 4789, VNI: 1}:               `Tunnel "port=4789,vni=1": backend hosts has "port=4789,vni=5000"`,
	} {
		options := overlay.RunOptions{Cache: overlay.CacheOptions{Tunnel: tunnel}}
		_, err := overlay.NewAgent(nil, able{newHosts(), tunnelAt(4789, 5000)}, options)
		if want == "" {
			require.NoError(t, err)
		} else {
			require.ErrorContains(t, err, want)
		}
		_, err = overlay.NewAgent(nil, newHosts(), options)
		require.NoError(t, err, "without a tunnel")
	}
}

func TestTheGraceFollowsTheDescription(t *testing.T) {
	withCache(t, func(t *testing.T, c *cached) {
		require.NoError(t, overlay.RemoveCache(c.Path))
		c.Tunnel = overlay.Parameters{}
		c.run(list(good()...))
		assumed := func(port, vni int) overlay.Parameters {
			c.wrap = func(b overlay.Backend) overlay.Backend {
				return able{Backend: b, description: tunnelAt(port, vni)}
			}
			return c.run(list(good()...)).Peers[0].Tunnel
		}
		require.Zero(t, assumed(1, 2), "a file without a tunnel")
		require.Equal(t, overlay.Parameters{Port: 1, VNI: 2}, assumed(3, 4))
		require.Equal(t, overlay.Parameters{Port: 1, VNI: 2}, assumed(5, 0), "other nodes still receive VXLAN")
		require.Zero(t, assumed(3, 4), "port 5 was not a port of VXLAN")
	})
}

func TestAnAgentHasTheProblemsOfItsBackend(t *testing.T) {
	noKey := overlay.Problem{Node: "b", Kind: "no-key"}
	described := overlay.Description{Problems: func() []overlay.Problem { return []overlay.Problem{noKey} }}
	options := overlay.RunOptions{Tracker: overlay.TrackerOptions{Local: onA}}
	a, err := overlay.NewAgent(nil, able{newHosts(), described}, options)
	require.NoError(t, err)
	nodes := good()
	nodes[2].Tunnel = "port=0"
	a.Tracker.Replace(nodes)
	planned, _ := a.Tracker.Summary()
	require.Equal(t, []string{overlay.BadTunnel}, kinds(planned))
	require.Equal(t, []overlay.Problem{noKey, planned.Problems[0]}, a.Problems())

	a, err = overlay.NewAgent(nil, newHosts(), options)
	require.NoError(t, err)
	require.Empty(t, a.Problems())
}
