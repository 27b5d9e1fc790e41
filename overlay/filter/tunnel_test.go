package filter_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

// plain is a backend without a description and without state.
type plain struct {
	name     string
	overhead int
}

func (p plain) Name() string                     { return p.name }
func (p plain) Overhead() int                    { return p.overhead }
func (plain) Targets() []reconcile.Target        { return nil }
func (plain) SetTopology(overlay.Topology) error { return nil }
func (plain) Cleanup(context.Context) error      { return nil }

func (plain) Watch(ctx context.Context, _ func(...reconcile.Target)) error {
	<-ctx.Done()
	return nil
}

type described struct {
	plain
	description overlay.Description
}

func (d described) Describe() overlay.Description { return d.description }

func describe(overhead, port, vni int) described {
	return described{plain{"own", overhead}, overlay.Description{Packets: overlay.Packets{Port: port, VNI: vni}}}
}

func TestNewProtectsOrRefusesABackend(t *testing.T) {
	other, err := vxlan.New(vxlan.Config{Port: 8472, VNI: 7})
	require.NoError(t, err)
	badSecond := describe(50, 4789, 5000)
	badSecond.description.SecondPort = 65536
	type embedding struct{ overlay.Backend }
	type config = filter.Config
	for name, test := range map[string]struct {
		backend   overlay.Backend
		config    config
		port, vni int
		refusal   string
	}{
		"VXLAN":              {backend: other, port: 8472, vni: 7},
		"the same values":    {backend: other, config: config{Port: 8472, VNI: 7}, port: 8472, vni: 7},
		"another port":       {backend: other, config: config{Port: 4789}, refusal: "port=4789 contradicts port=8472"},
		"another VNI":        {backend: other, config: config{VNI: 5000}, refusal: "vni=5000 contradicts vni=7"},
		"a port":             {backend: describe(60, 51820, 0), port: 51820},
		"a VNI for a port":   {backend: describe(60, 51820, 0), config: config{VNI: 1}, refusal: "vni=0"},
		"a bad second port":  {backend: badSecond, refusal: "secondPort=65536"},
		"no tunnel":          {backend: describe(0, 0, 0)},
		"a port for none":    {backend: describe(0, 0, 0), config: config{Port: 1}, refusal: "port=0"},
		"IPIP":               {backend: describe(20, 0, 0), refusal: "set SkipSources"},
		"open IPIP":          {backend: describe(20, 0, 0), config: config{SkipSources: true}},
		"an invalid port":    {backend: describe(28, 1<<16, 0), refusal: "description: port=65536"},
		"a VNI without port": {backend: describe(50, 0, 7), refusal: "description: vni=7"},
		"nil":                {refusal: "the backend is nil"},

		"undescribed, embedded": {backend: embedding{other}, config: config{Port: 8472, VNI: 7}, port: 8472, vni: 7},
		"undescribed, named":    {backend: plain{"myVXLAN", 54}, config: config{Port: 9}, port: 9, vni: 5000},
		"undescribed, defaults": {backend: plain{"own", 50}, port: 4789, vni: 5000},
		"undescribed, VNI":      {backend: plain{"own", 70}, config: config{Port: 9, VNI: 7}, port: 9, vni: 7},
		"undescribed, margin":   {backend: plain{"own", 100}, config: config{Port: 4789}, port: 4789, vni: 5000},
		"undescribed, port":     {backend: plain{"own", 50}, config: config{Port: 9}, port: 9},
		"undescribed, UDP":      {backend: plain{"own", 28}, config: config{Port: 4789, VNI: 5000}, port: 4789},
		"undescribed, Geneve":   {backend: plain{"geneve", 50}, refusal: "set Port"},
		"undescribed, no port":  {backend: plain{"own", 60}, refusal: "set Port"},
		"undescribed, routed":   {backend: plain{"own", 0}},
	} {
		t.Run(name, func(t *testing.T) {
			f, err := filter.New(test.backend, test.config)
			if test.refusal != "" {
				require.ErrorContains(t, err, test.refusal)
				return
			}
			require.NoError(t, err)
			require.Equal(t, overlay.Packets{Port: test.port, VNI: test.vni}, f.Describe().Packets)
		})
	}
}

func describeProtocol(protocol int) described {
	return described{plain{"own", 20}, overlay.Description{Packets: overlay.Packets{Protocol: protocol}}}
}

func TestNewChecksTheProtocol(t *testing.T) {
	for _, protocol := range []int{4, 41, 47, 50} {
		f, err := filter.New(describeProtocol(protocol), filter.Config{})
		require.NoError(t, err)
		require.Equal(t, overlay.Packets{Protocol: protocol}, f.Describe().Packets)
	}
	for _, protocol := range []int{-1, 1, 6, 17, 44, 51, 58, 255, 260} {
		_, err := filter.New(describeProtocol(protocol), filter.Config{})
		require.ErrorContains(t, err, fmt.Sprint("description: protocol=", protocol))
	}
	both := describeProtocol(4)
	both.description.Packets.Port = 9
	_, err := filter.New(both, filter.Config{})
	require.ErrorContains(t, err, "protocol=4: contradicts port=9")
}

func TestTheRefusalOfAnOpenTunnelIsAFinding(t *testing.T) {
	_, err := filter.New(describe(20, 0, 0), filter.Config{})
	var refusal reconcile.Finding
	require.ErrorAs(t, err, &refusal)
	require.Equal(t, "unprotected-tunnel", refusal.Code)
}

type comparing struct{ described }

func (comparing) Contradicted(context.Context, overlay.Topology) ([]string, error) {
	return []string{"node"}, nil
}

func TestTheWrappedBackendKeepsItsAbilities(t *testing.T) {
	own := reconcile.NewTable[string, string]("own", nil, reconcile.TableOptions[string, string]{})
	inner := comparing{describe(60, 51820, 0)}
	inner.description.Device, inner.description.MTU = "wg0", func() int { return 1420 }
	inner.description.Essential, inner.description.Local = []reconcile.Target{own}, []reconcile.Target{own}
	inner.description.Findings = func() reconcile.Findings { return reconcile.Findings{{Code: "own"}} }
	f, err := filter.New(inner, filter.Config{})
	require.NoError(t, err)

	d, ok := overlay.Describe(f)
	require.True(t, ok)
	require.Equal(t, "wg0", d.Device)
	require.Equal(t, 1420, d.MTU())
	require.Equal(t, reconcile.Findings{{Code: "own"}}, d.Findings())
	require.Equal(t, []reconcile.Target{own}, d.Essential)
	require.ElementsMatch(t, append(f.Targets(), own), d.Local)
	names, err := f.Contradicted(t.Context(), overlay.Topology{})
	require.NoError(t, err)
	require.Equal(t, []string{"node"}, names)
}
