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

// stateless is a backend that only describes itself.
type stateless struct {
	overhead    int
	description overlay.Description
}

func (stateless) Name() string                       { return "own" }
func (s stateless) Describe() overlay.Description    { return s.description }
func (s stateless) Overhead() int                    { return s.overhead }
func (stateless) Targets() []reconcile.Target        { return nil }
func (stateless) SetTopology(overlay.Topology) error { return nil }
func (stateless) Cleanup(context.Context) error      { return nil }

func (stateless) Watch(ctx context.Context, _ func(...reconcile.Target)) error {
	<-ctx.Done()
	return nil
}

func describe(overhead, port, vni int) stateless {
	return stateless{overhead, overlay.Description{Packets: overlay.Packets{Port: port, VNI: vni}}}
}

func TestNewProtectsOrRefusesABackend(t *testing.T) {
	other, err := vxlan.New(vxlan.Config{Port: 8472, VNI: 7})
	require.NoError(t, err)
	badSecond := describe(50, 4789, 5000)
	badSecond.description.SecondPort = 65536
	badDevice := describe(50, 4789, 5000)
	badDevice.description.Device = "a/b"

	type embedding struct{ overlay.Backend }
	type config = filter.Config
	for name, test := range map[string]struct {
		backend   overlay.Backend
		config    config
		port, vni int
		refusal   string
	}{
		"VXLAN":              {backend: other, port: 8472, vni: 7},
		"wrapped VXLAN":      {backend: embedding{other}, port: 8472, vni: 7},
		"a port":             {backend: describe(60, 51820, 0), port: 51820},
		"a bad second port":  {backend: badSecond, refusal: "secondPort=65536"},
		"no tunnel":          {backend: describe(0, 0, 0)},
		"IPIP":               {backend: describe(20, 0, 0), refusal: "set SkipSources"},
		"open IPIP":          {backend: describe(20, 0, 0), config: config{SkipSources: true}},
		"an invalid port":    {backend: describe(28, 1<<16, 0), refusal: "description: port=65536"},
		"an invalid VNI":     {backend: describe(50, 4789, 1<<24), refusal: "description: vni=16777216"},
		"an invalid device":  {backend: badDevice, refusal: `description: device="a/b"`},
		"a VNI without port": {backend: describe(50, 0, 7), refusal: "description: vni=7"},
		"nil":                {refusal: "the backend is nil"},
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

func describeProtocol(protocol int) stateless {
	return stateless{20, overlay.Description{Packets: overlay.Packets{Protocol: protocol}}}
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

func TestTheWrappedBackendKeepsItsAbilities(t *testing.T) {
	own := reconcile.NewTable[string, string]("own", nil, reconcile.TableOptions[string, string]{})
	inner := describe(60, 51820, 0)
	inner.description.Device, inner.description.MTU = "wg0", func() int { return 1420 }
	inner.description.Essential, inner.description.Local = []reconcile.Target{own}, []reconcile.Target{own}
	inner.description.Findings = func() reconcile.Findings { return reconcile.Findings{{Code: "own"}} }
	inner.description.Contradicted = func(context.Context, overlay.Topology) ([]string, error) {
		return []string{"node"}, nil
	}
	f, err := filter.New(inner, filter.Config{})
	require.NoError(t, err)

	d := f.Describe()
	require.Equal(t, "wg0", d.Device)
	require.Equal(t, 1420, d.MTU())
	require.Equal(t, reconcile.Findings{{Code: "own"}}, d.Findings())
	require.Equal(t, []reconcile.Target{own}, d.Essential)
	require.ElementsMatch(t, append(f.Targets(), own), d.Local)
	names, err := d.Contradicted(t.Context(), overlay.Topology{})
	require.NoError(t, err)
	require.Equal(t, []string{"node"}, names)
}
