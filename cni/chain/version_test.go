package chain

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
)

// supports returns a script with an answer to VERSION.
func supports(versions ...string) script {
	return script{cni.CommandVersion: {Print: `{"supportedVersions":["` + strings.Join(versions, `","`) + `"]}`}}
}

const negotiable = `{"cniVersion":"0.4.0","cniVersions":["1.0.0","1.1.0"],"name":"net","plugins":[{"type":"scripted-a","ipam":{"type":"scripted-i"}},{"type":"scripted-b"}]}`

func TestNegotiate(t *testing.T) {
	all := supports("0.4.0", "1.0.0", "1.1.0", "9.0.0")
	for name, test := range map[string]struct {
		plugins map[string]script
		want    string
	}{
		"the highest": {map[string]script{"a": all, "b": all, "i": all}, "1.1.0"},
		"the intersection": {
			map[string]script{"a": supports("0.4.0", "1.1.0"), "b": supports("0.4.0", "1.0.0")}, "0.4.0",
		},
		"an older delegate":           {map[string]script{"a": all, "b": all, "i": supports("1.0.0")}, "1.0.0"},
		"a delegate may be built in":  {map[string]script{"a": all, "b": all, "i": supports("0.1.0")}, "1.1.0"},
		"a missing answer is ignored": {map[string]script{"a": nil, "b": supports("1.0.0")}, "1.0.0"},
	} {
		t.Run(name, func(t *testing.T) {
			k, l := newKit(t, false, test.plugins), parsed(t, negotiable)
			version, err := k.Negotiate(t.Context(), l)
			require.NoError(t, err)
			assert.Equal(t, test.want, version)
			require.NoError(t, k.attach(t.Context(), l, "c1"))
			require.NoError(t, k.Check(t.Context(), l, pod()))
			require.NoError(t, k.Status(t.Context(), l))
			require.NoError(t, k.GC(t.Context(), l, nil))
			require.NoError(t, k.Del(t.Context(), l, pod()))
			for _, c := range k.seen() {
				if c.Inv.Command != cni.CommandVersion {
					assert.Equal(t, test.want, c.config(t).Text("cniVersion"), c)
				} else {
					assert.JSONEq(t, `{"cniVersion":"1.1.0"}`, string(c.Inv.Config))
				}
			}
			assert.Equal(t, test.want == "1.1.0", slices.Contains(k.order(), "GC a"))
		})
	}
}

func TestNoCommonVersion(t *testing.T) {
	k, l := newKit(t, false, map[string]script{"a": supports("1.1.0"), "b": supports("0.3.1", "1.0.0")}),
		parsed(t, negotiable)
	var e *PluginError
	require.ErrorAs(t, k.attach(t.Context(), l, "c1"), &e)
	assert.Equal(t, cni.CodeIncompatibleVersion, e.Code)
	require.ErrorContains(t, e, "plugin scripted-b (plugins[1]): supports CNI 0.3.1, 1.0.0, "+
		"but the configuration and the plugins before it need one of 1.1.0; update")
	assert.Equal(t, []string{"VERSION a", "VERSION b"}, k.order())
	assert.Empty(t, k.keys())
	require.EqualError(t, k.Status(t.Context(), l), e.Error())
	require.NoError(t, k.Del(t.Context(), l, pod()), "a cleanup is tried in any case")
}
