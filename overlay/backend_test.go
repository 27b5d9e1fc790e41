package overlay_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
)

// able adds a description and a comparison to a backend.
type able struct {
	overlay.Backend
	description  overlay.Description
	contradicted []string
}

func (a able) Describe() overlay.Description { return a.description }

func (a able) Contradicted(context.Context, overlay.Topology) ([]string, error) {
	return a.contradicted, nil
}

// embedding hides the further methods of its backend.
type embedding struct{ overlay.Backend }

// unwrapping has its backend in a field of its own.
type unwrapping struct {
	hosts
	inner overlay.Backend
}

func unwraps(inner overlay.Backend) overlay.Backend { return &unwrapping{newHosts(), inner} }

func (u *unwrapping) Unwrap() overlay.Backend { return u.inner }

func tunnelAt(port, vni int) overlay.Description {
	return overlay.Description{Packets: overlay.Packets{Port: port, VNI: vni}}
}

func TestOnlyUnwrapPassesADescriptionOn(t *testing.T) {
	inner := able{description: tunnelAt(1, 2)}
	d, described := overlay.Describe(unwraps(unwraps(inner)))
	require.True(t, described)
	require.Equal(t, inner.description, d)
	for _, b := range []overlay.Backend{newHosts(), embedding{inner}, unwraps(nil)} {
		_, described = overlay.Describe(b)
		require.False(t, described, "%T", b)
	}
}

func TestAWrappedBackendIsStillCompared(t *testing.T) {
	for name, wrap := range map[string]func(overlay.Backend) overlay.Backend{
		"bare":     func(b overlay.Backend) overlay.Backend { return b },
		"Unwrap":   unwraps,
		"embedded": func(b overlay.Backend) overlay.Backend { return embedding{b} },
		"nested": func(b overlay.Backend) overlay.Backend {
			return &struct{ *embedding }{&embedding{unwraps(embedding{b})}}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCache(t, func(t *testing.T, c *cached) {
				c.wrap = func(b overlay.Backend) overlay.Backend {
					return wrap(able{Backend: b, contradicted: []string{"b"}})
				}
				require.Equal(t, "c", names(c.run()))
				got, err := overlay.Contradicted(t.Context(), c.wrap(nil), overlay.Topology{})
				require.NoError(t, err)
				require.Equal(t, []string{"b"}, got)
			})
		})
	}
	for _, b := range []overlay.Backend{newHosts(), embedding{}, (*embedding)(nil), struct{ *embedding }{}} {
		got, err := overlay.Contradicted(t.Context(), b, overlay.Topology{})
		require.NoError(t, err)
		require.Nil(t, got)
	}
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
		_, err := overlay.NewAgent(nil, unwraps(able{description: tunnelAt(4789, 5000)}), options)
		if want == "" {
			require.NoError(t, err)
		} else {
			require.ErrorContains(t, err, want)
		}
		_, err = overlay.NewAgent(nil, newHosts(), options)
		require.NoError(t, err, "without a description")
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
	a, err := overlay.NewAgent(nil, unwraps(able{description: described}), options)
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
