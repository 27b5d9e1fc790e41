package overlay_test

import (
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
)

func TestDataReachPeerAndSelf(t *testing.T) {
	nodes := good()
	nodes[0].Data = map[string]string{"publicKey": "own"}
	nodes[1].Data = map[string]string{"A-b_c.0": "", strings.Repeat("k", 63): strings.Repeat("é", 512)}
	nodes[2].Data = map[string]string{}
	got := overlay.Plan(nodes, onA, overlay.Policy{})
	require.Empty(t, got.Problems)
	require.Equal(t, nodes[1].Data, got.Peers[0].Data)
	require.Nil(t, got.Peers[1].Data)
	clear(nodes[0].Data)
	require.Equal(t, map[string]string{"publicKey": "own"}, got.Self.Data)
}

func TestBadDataCostOnlyTheirValue(t *testing.T) {
	sixteen := map[string]string{}
	for i := range 16 {
		sixteen[fmt.Sprintf("k%02d", i)] = "valid"
	}
	huge := strings.Repeat("x", 1<<20)
	for _, tc := range []struct {
		bad  map[string]string
		want string
	}{
		{map[string]string{"": "v"}, `data "": is not a valid key; write up to 63 letters`},
		{map[string]string{"a/b": "v"}, `data "a/b": is not a valid key`},
		{map[string]string{"a.": "v"}, `data "a.": is not a valid key`},
		{map[string]string{"é": "v"}, `data "é": is not a valid key`},
		{map[string]string{huge[:64]: "v"}, `…": is not a valid key`},
		{map[string]string{huge: huge}, `…": is not a valid key`},
		{map[string]string{"a": huge[:1025]}, `data "a": its value has 1025 bytes; use at most 1024`},
		{map[string]string{"a": "\xff"}, `data "a": its value is not UTF-8`},
		{map[string]string{"z": "v"}, `data "z": the node has 17 values; publish at most 16`},
		{map[string]string{"a": huge, "-": "", "z": ""}, `between them; 2 more values are not used`},
	} {
		nodes := good()
		nodes[1].Data = maps.Clone(sixteen)
		maps.Copy(nodes[1].Data, tc.bad)
		got := overlay.Plan(nodes, onA, overlay.Policy{})
		require.Equal(t, sixteen, got.Peers[0].Data)
		require.Equal(t, []string{overlay.BadData}, kinds(got))
		require.Contains(t, got.Problems[0].Message, tc.want)
		require.Less(t, len(got.Problems[0].Message), 250)

		valid, err := overlay.ValidData(nodes[1].Data)
		require.Equal(t, sixteen, valid)
		require.Equal(t, `node "b": `+err.Error(), got.Problems[0].Message)
	}
}
